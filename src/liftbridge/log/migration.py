"""Takes over what releases before 0.6.0 noted in a log's directory, in the format of `notes.py`.

`start` and `start.copy` hold the first offset of the log. `incomplete` holds the last committed offset of a
log that was found too short. These releases also write the notes again after a rollback.

Invariant: the notes stay only as long as they are true, so that such a release never finds an outdated one.

All functions block, and raise OSError.
"""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path

from liftbridge.log.manifest import ManifestEntry
from liftbridge.log.notes import read_number
from liftbridge.util.durable_files import sync_directory

OLD_NOTES = {"start": b"LBSTART1", "start.copy": b"LBSTART1", "incomplete": b"LBCOMMIT"}


def with_old_notes(entry: ManifestEntry, directory: Path, names: Collection[str]) -> ManifestEntry:
    """Return an entry that also promises what the notes say. `names` are the files in the directory."""
    for name, magic in OLD_NOTES.items():
        if name not in names or (offset := read_number(directory / name, magic)) is None:
            continue
        if name != "incomplete":
            entry = entry._replace(start=max(entry.start, offset))
        elif offset >= entry.committed:
            entry = entry._replace(committed=offset + 1, synced=offset + 1, epochs=())
    return entry


def remove_old_notes(directory: Path) -> None:
    """Delete the notes durably, after the manifest has taken their place."""
    for name in OLD_NOTES:
        (directory / name).unlink(missing_ok=True)
    sync_directory(directory)
