"""Detects whether a data directory may have lost what was not synced since it was last used.

The page cache survives a process crash, but not a power loss or reboot. Only then can unsynced data be partly
lost, and recovery has to know that. A snapshot of the volume has lost the same data, even on the machine that
made it, and so has a volume that was detached. All of these count as a loss of power.

The file `boot` therefore holds the kernel's id of the boot in which the logs were last opened, and says where
that file itself was: on which device, in which attachment of that device, and in which inode. Releases before
0.9.0 wrote only the id, and take the longer content for that of another boot.

A snapshot can return to the very same place. The file is therefore deleted when the content of the directory
proves a loss (`write_ahead.py`), and it never decides whether the write-ahead log is needed.

Invariant: the file is written only after every log has been opened during that boot, because opening a log
syncs it, and after the server has registered, which tells the cluster that unsynced messages may be lost. An
unknown boot id counts as a reboot, which is harmless for an intact log.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from liftbridge.util.durable_files import TEMPORARY_SUFFIX, replace_file, sync_directory

BOOT_FILE = "boot"
_LINUX = Path("/proc/sys/kernel/random/boot_id")
_BLOCK_DEVICES = Path("/sys/dev/block")


def boot_id() -> str:
    """Return the id of the current boot, or "" when the system has none."""
    with suppress(OSError, subprocess.SubprocessError):
        if sys.platform == "darwin":
            command = ["/usr/sbin/sysctl", "-n", "kern.bootsessionuuid"]
            done = subprocess.run(command, capture_output=True, text=True, check=True, timeout=5)
            return done.stdout.strip()
        return _LINUX.read_text().strip()
    return ""


def _place_of(path: Path) -> str:
    """Return a text that differs for a copy of a file, and for the file in a snapshot of its volume."""
    status = path.stat()
    device = _BLOCK_DEVICES / f"{os.major(status.st_dev)}:{os.minor(status.st_dev)}"
    attachment = 0
    for disk in (device / "..", device):  # the device may be a partition of a disk
        with suppress(OSError, ValueError):
            attachment = int((disk / "diskseq").read_text())
    return f"{status.st_dev:016x} {attachment:016x} {status.st_ino:016x}"


def power_may_be_lost(data_dir: Path) -> bool:
    """Whether the logs may have lost unsynced data since they were last opened. This blocks."""
    path = data_dir / BOOT_FILE
    try:
        stored = path.read_text(errors="replace")
        place = _place_of(path)
    except OSError:
        return True
    current = boot_id()
    return not current or stored not in (f"{current} {place}", current)


def remember_boot(data_dir: Path) -> None:
    """Record that every log has been opened during this boot. This blocks. Raises OSError."""

    def content() -> Iterator[bytes]:  # runs when the new file exists, under its temporary name
        yield f"{boot_id()} {_place_of(data_dir / (BOOT_FILE + TEMPORARY_SUFFIX))}".encode()

    replace_file(data_dir / BOOT_FILE, content())


def forget_boot(data_dir: Path) -> None:
    """Record that unsynced data was lost, until `remember_boot`. This blocks. Raises OSError."""
    (data_dir / BOOT_FILE).unlink(missing_ok=True)
    sync_directory(data_dir)
