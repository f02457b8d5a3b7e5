"""The data directory of a server whose configuration names none.

It is in the user's XDG data directory. That place survives a reboot, and does not depend on the working
directory, so the same command always finds the same data.

Tests: tests/broker/datadir/test_former_default.py.
"""

from __future__ import annotations

import os
import pwd
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path


def default_data_dir(namespace: str, environ: Mapping[str, str]) -> Path | None:
    """Return the default data directory, or None if the user has no home directory."""
    base = Path(environ.get("XDG_DATA_HOME", ""))
    if not base.is_absolute():  # the XDG specification requires a relative path to be ignored
        base = _home(environ) / ".local" / "share"
    return base / "liftbridge" / namespace if base.is_absolute() else None


def _home(environ: Mapping[str, str]) -> Path:
    home = environ.get("HOME", "")
    if not home:  # as in a system service
        with suppress(KeyError):
            home = pwd.getpwuid(os.getuid()).pw_dir
    return Path(home)
