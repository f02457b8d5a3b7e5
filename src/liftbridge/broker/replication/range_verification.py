"""Asks a replica to verify a range of its log, before another server deletes its own copy of that range.

A replica that finds damage repairs it from that copy.

Tests: tests/virtual/test_virtual_departures.py.
"""

from __future__ import annotations

import trio

from liftbridge.broker.replication.range_transfer import RangeRequestRefusedError, suppliable_end_for
from liftbridge.broker.replication.repairer import DamagedLogRepairer
from liftbridge.broker.replication.replica import PartitionReplica
from liftbridge.broker.requests import NoResponse, PeerRequest, RequestRouter
from liftbridge.core.offset_ranges import joined, overlap
from liftbridge.core.replication.verdict import ReadReport
from liftbridge.log import LogError
from liftbridge.log.range_reader import verify_range
from liftbridge.proto import internal_pb2

VERIFY_RANGE = PeerRequest("replicas.verify_range", internal_pb2.VerifyRange, internal_pb2.VerifiedRange)
# A request ends with the segment that exceeds this size, so the timeout has to allow for a large one.
REQUEST_BYTES = 64 << 20
REQUEST_TIMEOUT = 300.0


async def ask_to_verify(
    requests: RequestRouter, broker: str, question: internal_pb2.VerifyRange
) -> ReadReport:
    """Ask a server to verify a range. It may verify only a prefix. Raises RangeRequestRefusedError."""
    first = question.range.first
    answer = await requests.ask(broker, VERIFY_RANGE, question, REQUEST_TIMEOUT)
    if isinstance(answer, NoResponse):
        raise RangeRequestRefusedError(answer.reason)
    if answer.refusal or answer.next <= first:
        raise RangeRequestRefusedError(answer.refusal or "its answer is empty")
    damaged = joined((each.first, each.next) for each in answer.damaged)
    return ReadReport(first, answer.next, damaged, answer.shared_end, answer.log_start)


async def verify(
    replica: PartitionReplica | None, question: internal_pb2.VerifyRange, repairer: DamagedLogRepairer
) -> internal_pb2.VerifiedRange:
    """Handle a `VERIFY_RANGE` request for a local replica."""
    if replica is None or not replica.matches_leader:
        return internal_pb2.VerifiedRange(refusal="its replica neither leads nor follows yet")
    asked = question.range
    try:
        log = replica.log
        replacements = log.replacements
        shared_end = suppliable_end_for(replica, asked)
        limit = min(asked.next, shared_end)
        reached, damaged_ranges = await trio.to_thread.run_sync(
            verify_range, log, asked.first, limit, REQUEST_BYTES
        )
    except (OSError, LogError) as error:
        return internal_pb2.VerifiedRange(refusal=f"it cannot read its log: {error}")
    if log.replacements != replacements:
        return internal_pb2.VerifiedRange(refusal="its log has changed during the read")
    end = reached if reached < limit else asked.next
    answer = internal_pb2.VerifiedRange(next=end, shared_end=shared_end, log_start=log.start_offset)
    for first, next_offset in (*damaged_ranges, *overlap(log.holes, [(asked.first, end)])):
        answer.damaged.add(first=first, next=next_offset)
        repairer.report(replica, first, "replica")
    if answer.damaged and question.offered_by:
        repairer.add_source(replica, question.offered_by)
        if replica.metadata.paused:  # its log may be open only during this request
            for damaged in answer.damaged:
                await replica.replica_log.repaired(damaged.first, "replica")
    return answer
