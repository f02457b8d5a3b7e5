"""Compares the current values of the replicas of a compacted partition.

Each replica compacts at its own pace, so `range_comparison.py` ignores a message that only one side has.
Releases before 0.6.0 could leave a deleted value on one replica that way. Here each replica scans its log
for the offsets of the values that were current at one high watermark, and the leader compares those.

Invariant: a replica that has compacted past that high watermark, or whose messages were purged or erased
during the scan, is left out instead of being reported.

Tests: tests/virtual/test_virtual_deletions.py.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from itertools import zip_longest

import trio

from liftbridge.broker.replication.replica import PartitionReplica, key_of
from liftbridge.broker.requests import PeerRequest, RequestRouter, answered
from liftbridge.core.metadata.model import PartitionKey
from liftbridge.core.metadata.operation_format import decode_key, encode_key
from liftbridge.log import LogError, xxh64
from liftbridge.proto.internal_pb2 import CurrentValuesAnswer, CurrentValuesQuestion
from liftbridge.util.quantities import INT64_MAX

CURRENT_VALUES = PeerRequest("replicas.current_values", CurrentValuesQuestion, CurrentValuesAnswer)
REQUEST_TIMEOUT = 600.0
MAX_LISTED_OFFSETS = 1 << 19
# A scan's memory per key. Large logs are scanned in parts, to use no more memory than a compaction.
BYTES_PER_KEY = 48
MAX_PARTS = 256


class CurrentValueComparator:
    """Compares the partitions that this server leads, and answers other leaders."""

    def __init__(
        self, requests: RequestRouter, find: Callable[[PartitionKey], PartitionReplica | None]
    ) -> None:
        self._requests = requests
        self._find = find
        self._scans = trio.CapacityLimiter(1)
        requests.serve(CURRENT_VALUES, self._answer)

    async def compare(self, replica: PartitionReplica, spend: Callable[[int], None]) -> str | None:
        """Return a difference between the in-sync replicas, "" if there is none, or None if that is unknown.

        `spend` is called in a worker thread with the size of each scan, and may block.
        """
        log = replica.log
        own = self._requests.own
        is_known = True
        records = log.segments.active.count + sum(each.summary.count for each in log.segments.sealed)
        parts = min(records * BYTES_PER_KEY // log.options.compact_memory_bytes + 1, MAX_PARTS)
        for part in range(parts):
            metadata = replica.metadata
            question = CurrentValuesQuestion(
                partition=encode_key(key_of(replica)),
                first=max(log.start_offset, metadata.purged),
                next=replica.replica_log.high_watermark + 1,
                erasures=metadata.erasures.count,
                now_ns=max(time.time_ns(), metadata.deletions.expired_ns),
                part=part,
                parts=parts,
            )
            responses = await self._requests.ask_all(metadata.isr, CURRENT_VALUES, question, REQUEST_TIMEOUT)
            await trio.to_thread.run_sync(spend, log.size_bytes)
            answers = {name: each for name, each in answered(responses).items() if each.is_valid}
            if own not in answers:
                return None
            for name, answer in answers.items():
                if answer.digest != answers[own].digest:
                    return await trio.to_thread.run_sync(_difference, own, answers[own], name, answer)
            is_known &= len(answers) == len(metadata.isr)
        return "" if is_known else None

    async def _answer(self, question: CurrentValuesQuestion) -> CurrentValuesAnswer:
        replica = self._find(decode_key(question.partition))
        if replica is None or not _is_comparable(replica, question):
            return CurrentValuesAnswer()
        arguments = range(question.first, question.next), question.now_ns, question.part, question.parts
        with suppress(OSError, LogError):  # the check of the segments reports damage
            scan = replica.log.reader.current_offsets
            offsets = await trio.to_thread.run_sync(scan, *arguments, limiter=self._scans)
            return CurrentValuesAnswer(
                is_valid=_is_comparable(replica, question),
                count=len(offsets),
                digest=xxh64(offsets.cast("B")),
                offsets=offsets[:MAX_LISTED_OFFSETS].tobytes(),
            )
        return CurrentValuesAnswer()


def _is_comparable(replica: PartitionReplica, question: CurrentValuesQuestion) -> bool:
    if not replica.readable:
        return False
    log = replica.log
    metadata = replica.metadata
    return (
        log.start_offset <= question.first
        and log.compacted_end <= question.next <= log.next_offset
        and metadata.erasures.count == question.erasures
        and metadata.deletions.expired_ns <= question.now_ns
    )


def _difference(name: str, answer: CurrentValuesAnswer, other_name: str, other: CurrentValuesAnswer) -> str:
    text = (
        f"replicas have different current values: {answer.count} of the compared keys have one on {name}, "
        f"and {other.count} on {other_name}"
    )
    lists = (memoryview(each.offsets).cast("q") for each in (answer, other))
    for ours, theirs in zip_longest(*lists, fillvalue=INT64_MAX):
        if ours != theirs:
            holder = name if ours < theirs else other_name
            return f"{text}; the message at offset {min(ours, theirs)} is current only on {holder}"
    return text
