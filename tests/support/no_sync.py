"""Makes fsync and fdatasync return at once in the servers of tests, by preloading `no_sync.c`.

Unlike the sync policy `never`, this keeps the server on the code path of production, and it also covers the
metadata journal and the directories. A killed process leaves the page cache intact, so only tests of power
failures could see a difference, and those preload a simulated disk instead.
"""

from __future__ import annotations

import functools
import hashlib
import os
import shutil
import subprocess
import sys
from pathlib import Path

SOURCE = Path(__file__).with_suffix(".c")
SWITCH = {"TEST_NO_SYNC": "1"}


@functools.cache
def preload() -> dict[str, str]:
    """Return the variable that loads the library, which does nothing without `SWITCH`.

    It is empty where the library cannot be built or loaded; servers then use the real calls.
    """
    digest = hashlib.sha256(SOURCE.read_bytes()).hexdigest()[:12]
    library = SOURCE.resolve().parents[1] / "build" / f"no_sync-{digest}.so"
    # The loader splits LD_PRELOAD at spaces and colons.
    if sys.platform != "linux" or shutil.which("cc") is None or {" ", ":"} & set(str(library)):
        return {}
    if not library.exists():
        library.parent.mkdir(exist_ok=True)
        partial = library.with_suffix(f".{os.getpid()}")  # other workers may be building it too
        subprocess.run(["cc", "-O2", "-Wall", "-shared", "-fPIC", "-o", partial, SOURCE], check=True)
        partial.replace(library)
    return {"LD_PRELOAD": ":".join(filter(None, [os.environ.get("LD_PRELOAD"), str(library)]))}
