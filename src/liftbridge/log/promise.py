"""Keeps the entry of one log in the manifest (`manifest.py`), which is the log's promise of what it contains.

Recovery turns whatever the entry promises and the files lack into holes. The entry also has the leader epochs
that began in those holes, so a damaged log compares with other logs exactly as an intact one would.

A hole is *unrecorded* where neither the entry nor an index shows its epochs. That needs damage to the last
second of messages before a crash, or the loss of the manifest as well. `core/epochs.py` makes a safe
assumption about such a hole. If the start of a replicated log is unknown, all offsets before its first
file are a *doubtful* hole, until the other replicas have shown whether retention removed them.

Invariants:
- The file promises no more than the log has had: an entry is lowered durably before data is removed, and is
  raised only afterwards.
- An entry contains no assumption. It is not raised past an unrecorded hole.
- The entry changes only while the lock of the log's state is held.
"""

from __future__ import annotations

from pathlib import Path

from liftbridge.core.epochs import Epochs
from liftbridge.core.offset_ranges import OffsetRanges, overlap
from liftbridge.log.files import LogKey
from liftbridge.log.manifest import Manifest, ManifestEntry
from liftbridge.log.migration import remove_old_notes


class LogPromise:
    """The entry of one log in the manifest.

    Attributes:
        hidden_epochs: the epochs that began in holes, according to the entry or an index.
        unrecorded: the offsets that were in unrecorded holes when the log was opened.
        is_frozen: the entry must not be raised, because a failed truncation may have removed data.
    """

    __slots__ = ("_key", "_manifest", "_old_notes_in", "hidden_epochs", "is_frozen", "unrecorded")

    def __init__(
        self, manifest: Manifest, key: LogKey, entry: ManifestEntry, old_notes_in: Path | None
    ) -> None:
        self._manifest = manifest
        self._key = key
        self._old_notes_in = old_notes_in
        self.hidden_epochs: Epochs = ()
        self.unrecorded: OffsetRanges = ()
        self.is_frozen = False
        manifest.put(key, entry)

    @property
    def entry(self) -> ManifestEntry:
        return self._manifest.get(self._key) or ManifestEntry()

    def update(self, entry: ManifestEntry) -> None:
        """Replace the entry. The next flush of the manifest makes that durable."""
        self._manifest.put(self._key, entry)

    def advance_start(self, offset: int) -> None:
        """Record that offsets below `offset` are removed on purpose. Call `store` before deleting them."""
        self.update(self.entry._replace(start=max(self.entry.start, offset)))

    def withdraw_from(self, offset: int) -> None:
        """Withdraw the promise of everything from `offset` on. Call `store` next."""
        entry = self.entry
        epochs_end = offset if offset > entry.start else 0  # a log that loses every batch has no epoch
        self.hidden_epochs = tuple(epoch for epoch in self.hidden_epochs if epoch[1] < epochs_end)
        self.unrecorded = overlap(self.unrecorded, [(0, offset)])
        lowered = entry._replace(
            committed=min(entry.committed, offset),
            synced=min(entry.synced, offset),
            start=min(entry.start, offset),
            epochs=tuple(epoch for epoch in entry.epochs if epoch[1] < epochs_end),
            accepted=overlap(entry.accepted, [(0, offset)]),
        )
        self.update(lowered)

    def reset_to(self, offset: int) -> None:
        """Promise nothing but an empty log at `offset`. Call `store` next."""
        self.hidden_epochs = self.unrecorded = ()
        self.update(ManifestEntry(start=offset, trusted=self.entry.trusted))

    def store(self) -> None:
        """Make a lowered entry durable. Blocks. Raises OSError."""
        self._manifest.flush_before_deletion()
        if self._old_notes_in is not None:
            remove_old_notes(self._old_notes_in)
            self._old_notes_in = None
