"""What tests download or compile once, in the user's cache directory, which all checkouts share."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Callable
from pathlib import Path


def cached(name: str, build: Callable[[Path], object]) -> Path:
    """Return the directory of that name, which `build` fills unless it has completed before.

    The name has to identify everything that the content depends on. `build` may find what an interrupted
    build has left.
    """
    target = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "liftbridge", name)
    target.mkdir(parents=True, exist_ok=True)
    with (target / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # other workers may want it too
        if not (target / "built").exists():
            build(target)
            (target / "built").touch()
    return target
