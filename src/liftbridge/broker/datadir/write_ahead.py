"""Decides whether the logs of a data directory need its write-ahead log (`log/write_ahead.py`).

After a power failure, and in a snapshot of the volume, acked messages may be only in that file until it is
replayed. After a mere crash of the process, and beside a running server, the page cache has them in the
segments.

Invariant: only the content decides. Each entry of the file is compared with its segment.

The calls block, and raise OSError.
"""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from liftbridge.broker.datadir.boot_marker import forget_boot, power_may_be_lost
from liftbridge.broker.datadir.revision import stored_revision
from liftbridge.log.files import log_directory
from liftbridge.log.manifest import MANIFEST_FILE, read_manifest
from liftbridge.log.write_ahead_file import WRITE_AHEAD_FILE, key_of_identity, read_content
from liftbridge.log.write_ahead_replay import needs_replay


class WriteAheadStatus(NamedTuple):
    """What the write-ahead log means for the segments.

    Attributes:
        damage: why the file may have lost entries, or "".
        needs_replay: whether the segments lack bytes that the file has.
    """

    damage: str = ""
    needs_replay: bool = False


def check_write_ahead(data_dir: Path) -> WriteAheadStatus:
    """Compare the file with the segments, without changing either. A server may be running."""
    status = _compare(data_dir)
    # A server that wrote its last frames while the file was being read can make a frame seem to be missing.
    return _compare(data_dir) if status.damage else status


def _compare(data_dir: Path) -> WriteAheadStatus:
    file_id = expected_id(data_dir)
    content = read_content(data_dir / WRITE_AHEAD_FILE, file_id)
    keys = {identity: key_of_identity(identity) for identity in content.logs}
    # Entries that a server overwrites meanwhile are left out. It has synced their segments.
    is_behind = any(
        needs_replay(log_directory(data_dir, key), key, content.pieces(identity))
        for identity, key in keys.items()
    )
    if expected_id(data_dir) != file_id:
        return WriteAheadStatus()  # a server has cleared the file meanwhile, which completes the segments
    if not (content.damage or content.changed) or content.has_grown():
        return WriteAheadStatus(needs_replay=is_behind)  # a server adds frames only to a file of its own
    return WriteAheadStatus(content.damage or "it has changed while it was read", is_behind)


def expected_id(data_dir: Path) -> bytes:
    """Return the id of the file that the logs depend on, or b"" if there is none or it is unknown."""
    revision = stored_revision(data_dir)
    manifest = read_manifest(data_dir / MANIFEST_FILE)
    return b"" if manifest.is_damaged or manifest.revision < revision else manifest.write_ahead_id


def notice_lost_page_cache(data_dir: Path) -> None:
    """Have the directory treated as after a power failure if its segments lack what was written to them.

    Call this with the lock of the directory, before a replay removes the evidence.
    """
    if not power_may_be_lost(data_dir) and check_write_ahead(data_dir).needs_replay:
        forget_boot(data_dir)
