"""Keeps a server from starting empty while its data is in the directory that used to be the default.

The original Liftbridge server and our releases up to 0.9.0 stored their data below `/tmp` by default. The
server does not move that data itself: the move may cross file systems, and another server may be using it.

Tests: tests/broker/datadir/test_former_default.py.
"""

from __future__ import annotations

import shlex
from contextlib import suppress
from pathlib import Path

from liftbridge.broker.datadir.foreign_data import original_file
from liftbridge.broker.datadir.identity import METADATA_DIRECTORY, DataDirectoryError

FORMER_DATA_ROOT = Path("/tmp/liftbridge")  # noqa: S108  # only read


def refuse_empty_start(default: Path, former: Path) -> None:
    """Raise DataDirectoryError if the `default` directory has no data but the `former` one has. Blocks."""
    if _has_data(default):
        return
    old, new = shlex.quote(str(former)), shlex.quote(str(default))
    # The temporary folder is shared, and a directory that this user cannot read is somebody else's.
    with suppress(PermissionError):
        if not (former / METADATA_DIRECTORY).is_dir() and original_file(former):
            step = f"copy it with `liftbridge import {old} --data-dir {new}` and the original's --config"
        elif _has_data(former):
            step = f"move it with `mkdir -p {new} && mv {old}/* {new}`"
        else:
            return
        raise DataDirectoryError(
            f"the default data directory {default} is empty, but {former}, the former default, has data. "
            f"Stop any server that uses that data, and {step}. To start without it, delete it or name "
            "another directory with --data-dir"
        )


def _has_data(path: Path) -> bool:
    return any((path / name).is_dir() for name in (METADATA_DIRECTORY, "streams"))
