"""Decides which dead letters are copies of erased jobs, and finds them in the log of `<stream>.dead`.

A queue may read a job just before its erasure, and send the dead letter just after it. The leader of the
dead letters therefore applies the erasure before it searches (`answers.py`), and stores no letter of an
erased job from then on (`queues/dead_letters.py`). Either the search finds the letter, or it is never stored.

A deleted stream leaves its dead letters, and a new stream of that name uses the same offsets again.

Invariant: the erasure of an offset takes no dead letter that may be the copy of another stream's message.

Tests: tests/virtual/test_virtual_erased_letters.py, tests/cli/transfer/test_erasure_conditions.py.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from functools import cached_property

import trio

from liftbridge._log import ErasedKeys, RecordFilter
from liftbridge.broker.partitions.reading.decoding import messages_in
from liftbridge.broker.partitions.reading.subscriptions import READ_BYTES
from liftbridge.core.metadata.erasures import EARLIER_OFFSET, INHERITED, erased_keys
from liftbridge.core.metadata.model import StreamRecord
from liftbridge.log import Log
from liftbridge.proto import api_pb2, cluster_pb2, internal_pb2
from liftbridge.protocol.dead_letters import LetterOrigin, origin_of
from liftbridge.protocol.names import DEAD_LETTER_HEADER

_PARTITION = f"{DEAD_LETTER_HEADER}Partition"
_OFFSET = f"{DEAD_LETTER_HEADER}Offset"


class _ErasedJobs:
    """The record of a partition's erasures, arranged for lookups when it is first needed."""

    def __init__(self, stream: StreamRecord, partition: int) -> None:
        self._erasures = stream.partitions[partition].erasures

    @cached_property
    def _offsets(self) -> set[tuple[int, ...]]:
        return {*zip(self._erasures.offsets), *EARLIER_OFFSET.iter_unpack(self._erasures.earlier)}

    @cached_property
    def _keys(self) -> ErasedKeys:
        return ErasedKeys(erased_keys(self._erasures))

    @cached_property
    def _inherited(self) -> set[tuple[int, ...]]:
        return set(INHERITED.iter_unpack(self._erasures.inherited))

    def has(self, job: LetterOrigin, key: bytes) -> bool:
        return 0 <= job.offset < self._erasures.end and (
            (job.offset,) in self._offsets or self._keys.covers(key, job.offset)
        )

    def was_restored(self, job: LetterOrigin) -> bool:
        return (job.offset, job.timestamp) in self._inherited


def without_erased_jobs(stream: StreamRecord, letters: Iterable[api_pb2.Message]) -> list[api_pb2.Message]:
    """Return those new dead letters of a stream's queues whose jobs are not erased."""
    erased = dict[int, _ErasedJobs]()
    kept = []
    for letter in letters:
        job = origin_of(letter.headers)
        number = job.partition
        if number not in erased and 0 <= number < len(stream.partitions):
            erased[number] = _ErasedJobs(stream, number)
        if number not in erased or not erased[number].has(job, letter.key):
            kept.append(letter)
    return kept


class KeyLetterSearch:
    """The search for the dead letters of one key, which the erasures in all partitions of the jobs share.

    It reads each part of the log once. It is valid only during one leadership, since another leader may give
    the same offsets to other letters.

    Attributes:
        lock: to be held during `find`.
    """

    def __init__(self) -> None:
        self.lock = trio.Lock()
        self._end = 0
        self._offsets = defaultdict[int, set[int]](set)

    def find(self, log: Log, key: bytes, partition: int) -> cluster_pb2.ErasedDeadLetters:
        """Return the letters of the key's jobs in a partition. Blocks and raises like `find_letters`."""
        only, end = RecordFilter(keys=[key]), log.next_offset
        for letter in _matching(log, only, self._end, end):
            self._offsets[origin_of(letter.headers).partition].add(letter.offset)
        self._end = end
        # Those that an earlier call has found may have been erased since.
        left = [at for at in sorted(self._offsets[partition]) if list(_matching(log, only, at, at + 1))]
        return cluster_pb2.ErasedDeadLetters(offsets=left)


def find_letters(
    log: Log, dead: StreamRecord, stream: StreamRecord, question: internal_pb2.ErasureQuestion
) -> cluster_pb2.ErasedDeadLetters:
    """Search the log of `dead` for the copies of offsets that were erased in `stream`.

    This includes purged and uncommitted letters, because the files have them. Blocks, and raises OSError and
    LogError.
    """
    found = cluster_pb2.ErasedDeadLetters()
    headers = [(_PARTITION.encode(), b"%d" % question.partition)]
    asked = set(question.offsets)
    # An offset takes the older messages of its key along if the record has an entry of `keys` for it.
    if len(asked) == 1 and not stream.partitions[question.partition].erasures.keys:
        headers.append((_OFFSET.encode(), b"%d" % question.offsets[0]))
    erased = _ErasedJobs(stream, question.partition)
    for letter in _matching(log, RecordFilter(headers=headers), 0, log.next_offset):
        if not erased.has(job := origin_of(letter.headers), letter.key):
            continue
        if max(dead.creation_ns, job.timestamp) >= stream.creation_ns or erased.was_restored(job):
            found.offsets.append(letter.offset)
        elif job.offset in asked:
            found.older.append(letter.offset)
    return found


def _matching(log: Log, only: RecordFilter, first: int, end: int) -> Iterator[api_pb2.Message]:
    offset = max(first, log.start_offset)
    while offset < min(end, log.next_offset):
        frames, offset = log.reader.read_frames(offset, end, b"", READ_BYTES, False, only)
        yield from messages_in(frames)
