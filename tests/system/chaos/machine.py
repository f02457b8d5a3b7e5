"""Injects disk faults and clock errors into one server, through `machine.c`."""

from __future__ import annotations

import errno
import hashlib
import mmap
import os
import platform
import shutil
import struct
import subprocess
import sys
from pathlib import Path

import no_sync
from build_cache import cached
from harness import Server

_FAULTS = struct.Struct("qiiii")  # as in machine.c
HANGS = -1


def build() -> Path | None:
    """Return the library to preload, which is compiled once; None where that is not possible."""
    if sys.platform != "linux" or shutil.which("cc") is None:
        return None
    source = Path(__file__).with_name("machine.c")
    digest = hashlib.sha256(source.read_bytes()).hexdigest()[:12]

    def compile_into(directory: Path) -> None:
        options = ["-O2", "-Wall", "-Wextra", "-shared", "-fPIC"]
        subprocess.run(["cc", *options, "-o", directory / "machine.so", source, "-ldl"], check=True)

    return cached(f"chaos-machine/{digest}-{platform.machine()}", compile_into) / "machine.so"


class Machine:
    """The disk and clock of a server. A change takes effect at the server's next system call.

    Attributes:
        environment: for a new process. A server needs `host` instead.
        clock_error: seconds that its clock is ahead.
    """

    def __init__(self, library: Path, file: Path, root: Path) -> None:
        """`file` shares the active faults with the server. Disk faults affect the files below `root`."""
        file.write_bytes(bytes(_FAULTS.size))
        with file.open("r+b") as opened:
            self._faults = mmap.mmap(opened.fileno(), _FAULTS.size)
        self.environment = {"LD_PRELOAD": str(library), "CHAOS_MACHINE": str(file), "CHAOS_ROOT": str(root)}
        if before := os.environ.get("LD_PRELOAD"):
            self.environment["LD_PRELOAD"] += f":{before}"
        self.clock_error = 0.0
        self._library = library

    def host(self, server: Server) -> None:
        """Run a server on this machine from its next start."""
        server.environment |= self.environment
        server.prepare += "\nimport ctypes; ctypes.CDLL(None).machine_attach()"
        if server.under_pytest and not server.real_syncs and (others := no_sync.preload()):
            # The machine comes first, so that it can still make a sync fail.
            server.environment |= no_sync.SWITCH | {"LD_PRELOAD": f"{self._library}:{others['LD_PRELOAD']}"}

    def clock(self, seconds: float) -> None:
        """Set the offset of the wall clock."""
        self.clock_error = seconds
        self._set(*_FAULTS.unpack(self._faults)[1:])

    def full(self) -> None:
        """Make writes and allocations fail with ENOSPC."""
        self._set(errno.ENOSPC, 0)

    def broken(self) -> None:
        """Make syncs fail with EIO."""
        self._set(0, errno.EIO)

    def hangs(self) -> None:
        """Block syncs until the fault is removed."""
        self._set(0, HANGS)

    def slow(self, seconds: float) -> None:
        """Make each sync take this much longer."""
        self._set(0, 0, int(seconds * 1e6))

    def lacks_space(self) -> None:
        """Report no free space, and fail the writes to logs. The metadata still has its reserve."""
        self._set(0, 0, 0, 1)

    def well(self) -> None:
        """Remove the disk fault."""
        self._set(0, 0)

    def _set(self, *disk: int) -> None:
        """Set the fields that follow the clock in `struct faults`. Omitted ones are 0."""
        self._faults[:] = _FAULTS.pack(int(self.clock_error * 1e9), *disk, *[0] * (4 - len(disk)))
