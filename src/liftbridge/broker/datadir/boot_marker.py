"""Detects whether the machine may have rebooted since a data directory was last used.

The page cache survives a process crash, but not a power loss or reboot. Only then can unsynced data be partly
lost, and recovery has to know that. The file `boot` holds the kernel's id of the boot in which the logs were
last opened.

Invariant: the id is written only after every log has been opened during that boot, because opening a log
syncs it, and after the server has registered, which tells the cluster that unsynced messages may be lost. An
unknown boot id counts as a reboot, which is harmless for an intact log.
"""

from __future__ import annotations

import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from liftbridge.util.durable_files import replace_file

BOOT_FILE = "boot"
_LINUX = Path("/proc/sys/kernel/random/boot_id")


def boot_id() -> str:
    """Return the id of the current boot, or "" when the system has none."""
    with suppress(OSError, subprocess.SubprocessError):
        if sys.platform == "darwin":
            command = ["/usr/sbin/sysctl", "-n", "kern.bootsessionuuid"]
            done = subprocess.run(command, capture_output=True, text=True, check=True, timeout=5)
            return done.stdout.strip()
        return _LINUX.read_text().strip()
    return ""


def power_may_be_lost(data_dir: Path) -> bool:
    """Whether the machine may have rebooted since the logs in the directory were last opened. This blocks."""
    try:
        stored = (data_dir / BOOT_FILE).read_text(errors="replace")
    except OSError:
        return True
    current = boot_id()
    return not current or stored != current


def remember_boot(data_dir: Path) -> None:
    """Record that every log has been opened during this boot. This blocks. Raises OSError."""
    replace_file(data_dir / BOOT_FILE, boot_id().encode())
