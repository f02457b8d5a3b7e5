"""Selects the messages of a backup to restore, omitting expired ones and those outside a given period.

Each partition begins with its first message that is not older than the period, and is cut before the first
that is newer. New messages will reuse the offsets after the cut, so the restore clamps consumer positions to
it (`cuts`).

In a compacted stream, a placeholder takes the place of an expired message, so that no older value returns.

Invariant: a job that the restored queue counts as dead keeps its dead letter, even if the letter is outside
the period. Otherwise the job could not be retried.

Tests: tests/cli/transfer/test_object_backups.py, tests/cli/transfer/test_cli_backup_state.py.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from itertools import takewhile

from liftbridge.core.placeholders import placeholder_for
from liftbridge.proto import api_pb2
from liftbridge.protocol.coverage import Period
from liftbridge.protocol.names import DEAD_LETTER_HEADER
from liftbridge.stream_state.messages import expiry_of, offset_of


class RestoreMessageFilter:
    """The filter that decides which messages of one stream are restored.

    Arguments:
        letters_end: for a dead-letter stream, the offset after the last dead letter that the restored work
            queues refer to.

    Attributes:
        cuts: the next offsets of the partitions that end earlier than in the backup.
        starts: the offset after the last message that was too old, in the partitions that have one.
    """

    def __init__(self, period: Period, letters_end: int = 0, *, compacted: bool = False) -> None:
        self.cuts: dict[int, int] = {}
        self.starts: dict[int, int] = {}
        self._period = period
        self._begun: set[int] = set()  # the partitions that have reached the start of the period
        self._compacted = compacted
        self._letters_end = letters_end

    def of(self, partition: int, messages: Sequence[bytes]) -> tuple[list[bytes], list[bytes]]:
        """Filter the next messages of a partition. Returns those to store, and those that readers get."""
        if self._period.has_start and partition not in self._begun:
            if old := list(takewhile(self._is_too_old, messages)):
                self.starts[partition] = offset_of(old[-1]) + 1
            messages = messages[len(old) :]
            if messages:
                self._begun.add(partition)
        if self._period.has_end:
            messages = self._up_to(self._period.until, partition, messages)
        now = time.time_ns()
        stored = []
        readable = []
        for each in messages:
            if not 0 < expiry_of(each) <= now:
                stored.append(each)
                readable.append(each)
            elif self._compacted and (message := api_pb2.Message.FromString(each)).key:
                stored.append(placeholder_for(message).SerializeToString())
        return stored, readable

    def _is_too_old(self, encoded: bytes) -> bool:
        return api_pb2.Message.FromString(encoded).timestamp < self._period.since

    def _up_to(self, until: int, partition: int, messages: Sequence[bytes]) -> list[bytes]:
        kept = []
        for encoded in () if partition in self.cuts else messages:
            message = api_pb2.Message.FromString(encoded)
            if message.timestamp <= until:
                kept.append(encoded)
            elif partition != 0 or message.offset >= self._letters_end:
                self.cuts[partition] = message.offset
                break
            elif _job_time(message) <= until:
                kept.append(encoded)
        return kept


def _job_time(letter: api_pb2.Message) -> int:
    given = letter.headers.get(f"{DEAD_LETTER_HEADER}Timestamp", b"")
    return int(given) if given.isdigit() else letter.timestamp
