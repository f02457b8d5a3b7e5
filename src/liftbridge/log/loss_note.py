"""Records that a log lacks committed messages at its end, so that a restart does not forget it.

Nothing else in such a log shows the loss. The server notices it by its high watermark, which is only in
memory. The file `incomplete` has the format of the start note, with the magic "LBCOMMIT" and the last
committed offset. It holds an offset instead of a verdict, so that restoring the segments ends the loss.

Invariant: the note exists only from the discovery of a loss until the cluster knows of it
(`broker/partitions/lifecycle.py`).

All functions block, and raise OSError.
"""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path

from liftbridge.log.start_note import read_number, write_number
from liftbridge.util.durable_files import sync_directory

_NAME = "incomplete"
_MAGIC = b"LBCOMMIT"


def note_loss(directory: Path, committed: int) -> None:
    """Store durably that the log should reach the offset `committed`."""
    write_number(directory / _NAME, _MAGIC, committed)


def read_loss(directory: Path, names: Collection[str]) -> int:
    """Return the noted offset, or -1 without an intact note. `names` are the files in the directory."""
    committed = read_number(directory / _NAME, _MAGIC) if _NAME in names else None
    return -1 if committed is None else committed


def forget_loss(directory: Path) -> None:
    """Delete the note durably."""
    (directory / _NAME).unlink(missing_ok=True)
    sync_directory(directory)
