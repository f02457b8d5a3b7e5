"""A small file system that a test can fill to the last byte."""

import os
import subprocess
from pathlib import Path

import pytest

MIB = 1 << 20
DISK_BYTES = 64 * MIB

_ENTER = """
import ctypes
with open("/proc/{pid}/ns/mnt") as namespace:
    if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0):
        raise OSError(ctypes.get_errno(), "setns")
"""


class Disk:
    """A tmpfs that only its own processes see under `mounted`; everybody else gets at it by `path`."""

    def __init__(self, directory):
        self.mounted = directory
        directory.mkdir()
        self._holder = subprocess.Popen(
            [
                *("unshare", "--mount", "--propagation", "private", "sh", "-c"),
                f"mount -t tmpfs -o size={DISK_BYTES} none {directory} && echo mounted && exec sleep inf",
            ],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        if self._holder.stdout.readline() != "mounted\n":
            reason = self._holder.communicate()[1].strip()
            pytest.skip(f"no file system can be mounted here: {reason}")
        self.prefix = ("nsenter", "--target", str(self._holder.pid), "--mount")
        self.prepare = _ENTER.format(pid=self._holder.pid)  # the same for `Server(prepare=...)`
        self.path = Path(f"/proc/{self._holder.pid}/root{directory}")
        self._filler = self.path / "filler"

    @property
    def free(self):
        status = os.statvfs(self.path)
        return status.f_bavail * status.f_frsize

    def leave(self, free):
        """Take or give back space until so many bytes are free.

        A running server may take some of the space meanwhile, and then fewer are.
        """
        size = self._filler.stat().st_size if self._filler.exists() else 0
        wanted = size + self.free - free
        with self._filler.open("ab", buffering=0) as file:
            if wanted > size:
                file.write(bytes(wanted - size))  # unlike fallocate, this takes what there is
            else:
                file.truncate(wanted)

    def close(self):
        self._holder.kill()
        self._holder.communicate()
