"""Lets the keys that are erased from one partition at the same time share a metadata operation.

The controller commits a partition's erasures one at a time, and each operation copies the partition's record
of erasures on every server. Keys that arrive while one operation is on its way therefore form the next one.

Invariants:
- A key that waits for no other is committed at once.
- A batch has the keys that one leader has found, and at most `MAX_AT_ONCE` keys and offsets.
- A caller that is cancelled fails no other caller. Repeating its batch is safe.

Tests: tests/broker/test_erasure_batches.py.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass

import trio

from liftbridge.core.metadata.erasures import MAX_AT_ONCE
from liftbridge.protocol.metadata_errors import MetadataError


@dataclass(eq=False)
class KeyErasure:
    """One key to erase.

    Attributes:
        offsets: those of its newest offsets that are not erased yet, in ascending order.
        entry, whole_key: its `ERASED_KEY` and its `WHOLE_KEY`, either of which may be empty.
        attempts: the number of batches that have had it. Each may have been committed, unless it was refused.
        outcome: the offsets of its batch that had no message, or the error. None until its batch has ended.
    """

    offsets: Sequence[int]
    entry: bytes
    whole_key: bytes
    attempts: int = 0
    outcome: Collection[int] | MetadataError | None = None


Commit = Callable[[Sequence[KeyErasure]], Awaitable[Collection[int]]]


class KeyBatcher:
    """The keys that wait for their erasure from one partition."""

    def __init__(self) -> None:
        self._lock = trio.Lock()
        self._waiting: dict[KeyErasure, None] = {}  # an ordered set

    async def erase(self, key: KeyErasure, commit: Commit) -> list[int]:
        """Return the key's offsets that had no message, once some caller's `commit` has erased it.

        Raises the MetadataError of that `commit`.
        """
        self._waiting[key] = None
        try:
            async with self._lock:
                while key.outcome is None:
                    await self._commit_batch(commit)
        finally:
            self._waiting.pop(key, None)
        if isinstance(key.outcome, MetadataError):
            raise MetadataError(*key.outcome.args)
        return [offset for offset in key.offsets if offset in key.outcome]

    async def _commit_batch(self, commit: Commit) -> None:
        batch = list[KeyErasure]()
        size = 0
        for key in self._waiting:
            size += max(1, len(key.offsets))
            if batch and size > MAX_AT_ONCE:
                break
            key.attempts += 1
            batch.append(key)
        outcome: Collection[int] | MetadataError
        try:
            outcome = await commit(batch)
        except MetadataError as error:
            outcome = error
        for key in batch:
            key.outcome = outcome
            self._waiting.pop(key, None)
