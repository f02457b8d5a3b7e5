"""Answers the requests that the server which handles an erasure (`handler.py`) sends to the replicas.

Invariant: a server applies the metadata that the sender has before it answers.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from functools import lru_cache
from itertools import islice

import trio

from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.erasure.letters import KeyLetterSearch, find_letters
from liftbridge.broker.partitions.maintenance.erased_keys import (
    emptied_keys,
    erased_key,
    erasure_refusal,
    inherited_messages,
    removed_end,
    stored_messages,
)
from liftbridge.broker.partitions.maintenance.service import MaintenanceService
from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.requests import PeerRequest
from liftbridge.broker.services import ServiceRegistry
from liftbridge.core.metadata.erasures import ERASED_ID, MAX_AT_ONCE
from liftbridge.core.metadata.operation_format import decode_stream_id
from liftbridge.log import CorruptBatchError, Log, LogError
from liftbridge.proto import cluster_pb2, internal_pb2
from liftbridge.protocol.names import DEAD_LETTER_SUFFIX

PLAN_ERASURE = PeerRequest("streams.plan_erasure", internal_pb2.ErasureQuestion, internal_pb2.ErasurePlan)
ERASURE_STATE = PeerRequest("streams.erasure_state", internal_pb2.ErasureQuestion, internal_pb2.ErasureAnswer)
FIND_KEY = PeerRequest("streams.find_key", internal_pb2.ErasureQuestion, internal_pb2.KeyOffsets)
# The question names the partition of the jobs, and goes to the leader of their dead letters.
FIND_LETTERS = PeerRequest(
    "streams.find_letters", internal_pb2.ErasureQuestion, cluster_pb2.ErasedDeadLetters
)
# How long a call waits for the replicas to finish erasing. A client repeats the call to wait longer.
ERASE_TIMEOUT = 2.0
# For how many keys the search for dead letters is kept, so that the next partition continues it.
_KEPT_SEARCHES = 64


class ErasureRequestHandler:
    """Plans erasures, searches for keys and reports progress, for the replicas on this server."""

    def __init__(self, services: ServiceRegistry) -> None:
        self._controller = services[ClusterService].controller
        self._replicas = services[PartitionService].replicas
        self._eraser = services[MaintenanceService].eraser
        self._key_search = lru_cache(_KEPT_SEARCHES)(lambda *_identity: KeyLetterSearch())
        requests = services[ClusterService].cluster.requests
        requests.serve(FIND_KEY, self._answer_key)
        requests.serve(FIND_LETTERS, self._answer_letters)
        requests.serve(PLAN_ERASURE, self._answer_plan)
        requests.serve(ERASURE_STATE, self._answer_state)

    def _replica(self, question: internal_pb2.ErasureQuestion) -> PartitionReplica | None:
        return self._replicas.replica((decode_stream_id(question.stream_id), question.partition))

    async def _answer_plan(self, question: internal_pb2.ErasureQuestion) -> internal_pb2.ErasurePlan:
        """Report the high watermark, the empty offsets and the ids, if this server leads the partition."""
        await self._controller.consensus.wait_applied(question.applied)
        partition = self._replica(question)
        if partition is None or partition.leader_role is None or not partition.established:
            return internal_pb2.ErasurePlan()
        log = partition.log
        floor = partition.replica_log.start_offset
        ids = filter(None, map(log.deduplication.id_at, question.offsets))
        plan = internal_pb2.ErasurePlan(
            leads=True,
            ids=[ERASED_ID.pack(*erased_id) for erased_id in ids],
            leader_epoch=partition.metadata.leader_epoch,
            high_watermark=partition.replica_log.high_watermark,
        )
        created = partition.stream.creation_ns

        def read() -> None:
            plan.empty.extend(_empty_offsets(log, question.offsets))
            plan.inherited = inherited_messages(log, question.offsets, created)
            if not question.skips_keys:
                _check_keys(log, question.offsets, floor, plan)

        try:
            if question.offsets:
                await trio.to_thread.run_sync(read)
        except (OSError, LogError):
            return internal_pb2.ErasurePlan()  # the log is closing or has failed, so the sender retries
        return plan

    async def _answer_key(self, question: internal_pb2.ErasureQuestion) -> internal_pb2.KeyOffsets:
        """Report the newest offsets of a key in the local replica, and the messages that it has set aside."""
        await self._controller.consensus.wait_applied(question.applied)
        partition = self._replica(question)
        if (
            partition is None
            or not partition.replica_log.is_open
            or self._controller.broker not in partition.metadata.isr
        ):
            return internal_pb2.KeyOffsets(hindrance="it is not in sync")
        log = partition.log
        last = partition.replica_log.high_watermark if partition.leader_role is None else log.next_offset - 1
        try:
            offsets, copies = await trio.to_thread.run_sync(
                lambda: (_newest_offsets(log, question.key, last), log.copies.existing())
            )
        except (OSError, LogError) as error:
            return internal_pb2.KeyOffsets(hindrance=f"its log cannot be read: {error}")
        # The newest message may have been acked before its commit.
        if offsets and not await _wait_committed(partition, offsets[0]):
            return internal_pb2.KeyOffsets(hindrance="the key's newest message is not committed yet")
        # This is read after the search, during which retention or compaction may have removed the key.
        return internal_pb2.KeyOffsets(
            offsets=offsets,
            set_aside=", ".join(map(str, copies)),
            removed_end=min(removed_end(log, partition.metadata), partition.replica_log.high_watermark + 1),
            time=max(partition.replica_log.services.clock(), log.last_timestamp),
        )

    async def _answer_letters(self, question: internal_pb2.ErasureQuestion) -> cluster_pb2.ErasedDeadLetters:
        """Report the dead letters of erased jobs, if this server leads the stream that has them."""
        await self._controller.consensus.wait_applied(question.applied)
        stream = self._controller.state.stream_by_id(decode_stream_id(question.stream_id))
        if stream is None:
            return cluster_pb2.ErasedDeadLetters(problem="the stream of the jobs was deleted meanwhile")
        partition = self._replicas.partition(stream.name + DEAD_LETTER_SUFFIX, 0)
        if partition is None or (role := partition.leader_role) is None or not partition.established:
            return cluster_pb2.ErasedDeadLetters(problem="their leader has changed")
        try:
            if question.key:
                digest = hashlib.sha256(question.key).digest()  # an erased key must not stay in memory
                search = self._key_search(partition.stream.stream_id, partition.metadata.leader_epoch, digest)
                async with search.lock:
                    found = await trio.to_thread.run_sync(
                        search.find, partition.log, question.key, question.partition
                    )
            else:
                found = await trio.to_thread.run_sync(
                    find_letters, partition.log, partition.stream, stream, question
                )
        except (OSError, LogError) as error:
            return cluster_pb2.ErasedDeadLetters(problem=f"their log cannot be read: {error}")
        if found.offsets and not await _wait_committed(partition, found.offsets[-1]):
            return cluster_pb2.ErasedDeadLetters(problem="the newest one is not committed yet")
        # Another leader may have given the same offsets to other letters.
        return cluster_pb2.ErasedDeadLetters(problem="their leader has changed") if role.ended else found

    async def _answer_state(self, question: internal_pb2.ErasureQuestion) -> internal_pb2.ErasureAnswer:
        """Report the erasure progress of the local replica, or of what is left of a former one."""
        await self._controller.consensus.wait_applied(question.applied)
        answer = internal_pb2.ErasureAnswer()
        with trio.move_on_after(min(question.wait, ERASE_TIMEOUT)):
            while True:
                if (partition := self._replica(question)) is not None:
                    answer.erased, answer.hindrance = self._eraser.state(partition, question.offsets)
                    answer.confirmed = self._eraser.confirmed(partition)
                else:
                    answer.erased, answer.hindrance = self._state_without_replica(question)
                if answer.erased:
                    break
                await self._eraser.wait_changed()
        return answer

    def _state_without_replica(self, question: internal_pb2.ErasureQuestion) -> tuple[bool, str]:
        stream = self._controller.state.stream_by_id(decode_stream_id(question.stream_id))
        if stream is None or self._controller.broker in stream.partitions[question.partition].replicas:
            return False, ""
        copy = self._replicas.remover.copy_of((stream.stream_id, question.partition))
        if copy is None or copy.has_erased(stream.partitions[question.partition].erasures):
            return True, ""
        return False, copy.defect and f"it keeps a former replica in {copy.directory}, and {copy.defect}"


async def _wait_committed(partition: PartitionReplica, offset: int) -> bool:
    """Wait up to `ERASE_TIMEOUT` for the commit of an offset, and return whether it is committed."""
    with trio.move_on_after(ERASE_TIMEOUT):
        while partition.replica_log.high_watermark < offset:
            await partition.waiters.wait()
    return partition.replica_log.high_watermark >= offset


def _newest_offsets(log: Log, key: bytes, last: int) -> list[int]:
    """Return as many offsets of a key as one erasure can list, the newest first. Blocks."""
    if not key:
        return []
    linked = log.keys is not None and log.keys.newest(key) >= 0
    return [
        message.offset for message in islice(stored_messages(log, key, last, 0, linked=linked), MAX_AT_ONCE)
    ]


def _check_keys(log: Log, offsets: Sequence[int], floor: int, plan: internal_pb2.ErasurePlan) -> None:
    """Add a refusal or keys to a plan, so that no older message takes the place of an erased one. Blocks."""
    if not (log.options.keyed or log.options.compact):
        return
    try:
        emptied = emptied_keys(log, offsets, plan.high_watermark)
        plan.refusal = erasure_refusal(log, offsets, emptied, floor) if log.options.keyed else ""
    except CorruptBatchError as error:
        plan.refusal = f"the messages of the keys cannot be checked: {error}"
        return
    if log.options.compact or log.compacted_end:
        plan.keys.extend(erased_key(*erasure) for erasure in emptied.items())


def _empty_offsets(log: Log, offsets: Sequence[int]) -> list[int]:
    """Return the offsets at which a log has no message. Damaged ranges count as not empty. Blocks."""

    def has(offset: int) -> bool:
        try:
            return log.reader.has(offset)
        except CorruptBatchError:
            return True

    return [offset for offset in offsets if not has(offset)]
