"""Turns a mirror into an ordinary stream, and reports where its partitions ended.

1. Every partition must have a leader that responds. With `catch_up`, the leaders first copy what the source
   has at that moment. If the source is reachable, the consumer state is copied once more.
2. `StopMirrorOperation` ends the copying. From here on, the source is not needed.
3. The leaders report their end offsets, once their copiers have stopped and everything is committed.
4. The dead-letter mirror is promoted, so that it is writable when the first worker arrives.
5. `PromoteMirrorOperation` records the end offsets, unless a leader has changed. The new leader roles
   subscribe to NATS.

A promotion that fails in step 1 changes nothing. A later failure leaves a stopped mirror, which is reported
as a problem. Repeating the request at any server completes the promotion.

Invariant: everything up to a reported offset is committed, and the first new message directly follows it.

Tests: tests/system/server/test_server_mirrors.py, tests/system/server/test_server_mirror_state.py.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial

import trio

from liftbridge.broker.authz.recording import RecordingPermission
from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.mirrors.end_offsets import MirrorEndOffsetFetcher, PartitionEnd
from liftbridge.broker.mirrors.errors import MirrorError
from liftbridge.broker.mirrors.sources import MirrorSourceRegistry
from liftbridge.broker.mirrors.state_copier import MirrorStateCopier, PermanentMirrorError
from liftbridge.broker.mirrors.target import CopyingStoppedError
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.requests import BYTES, NoResponse, PeerRequest
from liftbridge.broker.services import ServiceRegistry
from liftbridge.broker.stream_info.warnings import warn_about_overlap
from liftbridge.core.metadata.mirror_operations import PromoteMirrorOperation, StopMirrorOperation
from liftbridge.core.metadata.mirrors import mirror_of
from liftbridge.core.metadata.model import MirrorSyncState, PartitionKey, StreamRecord
from liftbridge.core.metadata.operation_format import decode_stream_id
from liftbridge.core.metadata.validation import dead_letter_namespace
from liftbridge.proto import cluster_pb2, internal_pb2
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.names import DEAD_LETTER_SUFFIX
from liftbridge.protocol.reasons import Reason
from liftbridge.util.concurrency import visit_all

COPY_STATE = PeerRequest("mirrors.copy-state", BYTES, internal_pb2.MirrorStateResult)
# How long each step waits for the leaders, and how often it polls them.
LEADERS_TIMEOUT = 10.0
POLL_INTERVAL = 0.1
# The timeout for the final copy of the consumer state. It is short, because the source may be gone.
LAST_STATE_TIMEOUT = 5.0

_STILL_COPIES = "is still a mirror, and continues copying"
_HAS_STOPPED = "has stopped copying, but is not writable yet: promote it again"
_NO_STATE = (
    "the consumer state was never copied completely. A group without a position skips its backlog, so check "
    "`liftbridge stream readers`, and use `liftbridge group reset` before its members start. Workers may get "
    "finished jobs again"
)

_logger = logging.getLogger("liftbridge.mirrors")


class MirrorPromoter:
    """The handler of the `PromoteMirror` RPC. `state_copier_of` looks up a mirror's running state copier."""

    def __init__(
        self,
        services: ServiceRegistry,
        sources: MirrorSourceRegistry,
        ends: MirrorEndOffsetFetcher,
        state_copier_of: Callable[[PartitionKey], MirrorStateCopier | None],
    ) -> None:
        self._controller = services[ClusterService].controller
        self._requests = services[ClusterService].cluster.requests
        self._partitions = services[PartitionService]
        self._sources = sources
        self._ends = ends
        self._state_copier_of = state_copier_of
        self._requests.serve(COPY_STATE, self._answer_copy_state)

    async def promote(
        self, request: cluster_pb2.PromoteMirrorRequest, permission: RecordingPermission
    ) -> cluster_pb2.PromoteMirrorResponse:
        """Promote a mirror. If it is already promoted, return the earlier result. Raises MetadataError."""
        await self._controller.refresh()
        stream = self._controller.state.stream(request.stream)
        ends = dict[int, PartitionEnd]()
        response = cluster_pb2.PromoteMirrorResponse()
        if not stream.promoted_at:
            if not mirror_of(stream).stopped:
                response.warnings.extend(await self._prepare(stream, request.catch_up_ms / 1000))
            # Recording begins now, and the source may have added subjects and partitions to the mirror.
            await permission.check(None, self._current(stream))
            ends = await self._complete(stream)
            stream = self._current(stream)
        with trio.move_on_after(LEADERS_TIMEOUT):
            await self._partitions.readiness.wait(stream)
        known = {number: end.source_end for number, end in ends.items() if end.source_end >= 0}
        for number, next_offset in enumerate(stream.promoted_at):
            missing = max(0, known[number] - next_offset) if number in known else -1
            response.partitions.add(partition=number, last_offset=next_offset - 1, missing=missing)
        response.consumer_state_time = stream.promoted_state_ns
        if not stream.promoted_state_ns:
            response.warnings.append(_NO_STATE)
        if (current := self._controller.state.streams.get(request.stream)) is not None:
            response.warnings.extend(warn_about_overlap(self._partitions.replicas, current))
        return response

    def _current(self, stream: StreamRecord) -> StreamRecord:
        current = self._controller.state.stream_by_id(stream.stream_id)
        if current is None:
            raise MetadataError(Reason.STREAM_DELETED, f"No such stream: {stream.name!r} was deleted")
        return current

    async def _prepare(self, stream: StreamRecord, catch_up_seconds: float) -> list[str]:
        """Check the leaders and catch up with the source (step 1). Returns warnings for the operator."""
        deadline = trio.current_time() + catch_up_seconds
        goals = await self._source_ends(stream) if catch_up_seconds > 0 else {}
        await self._wait_for_ends(
            stream, goals, catch_up_seconds if goals else LEADERS_TIMEOUT, _STILL_COPIES
        )
        result = await self._copy_state(stream, deadline if goals else None)
        warnings = [result.problem] if result.lasting else []
        if (dead := self._dead_letters(stream)) is not None and not mirror_of(dead).stopped:
            seconds = max(LEADERS_TIMEOUT, deadline - trio.current_time())
            is_in_source = (mirror_of(self._current(stream)).followed or MirrorSyncState()).dead_letters
            goals = await self._source_ends(dead) if goals and is_in_source else {}
            if is_in_source and (result.lasting or not result.problem):  # the source is reachable
                last = await self._copy_state(dead, None)  # sync its settings and erasures once more
                if last.problem and not last.lasting:
                    warnings.append(
                        f"{dead.name} may still have dead letters that were just erased in the source, so "
                        f"repeat recent erasures here: {last.problem}"
                    )
            # The dead letters need a permission of their own, whose lack must not prevent a failover.
            ends = await self._wait_for_ends(dead, goals, seconds, _STILL_COPIES, unless_refused=True)
            if any(end.refused for end in ends.values()):
                warnings.append(
                    f"the login may not read {dead.name} in the source, so dead letters are missing"
                )
        return warnings

    async def _copy_state(
        self, stream: StreamRecord, deadline: float | None
    ) -> internal_pb2.MirrorStateResult:
        """Have the leader of partition 0 copy the consumer state now.

        With a deadline, retry until then and raise MetadataError if that fails, unless the
        failure is permanent.
        """
        if self._current(stream).mirror is None:
            return internal_pb2.MirrorStateResult()

        def is_final(result: internal_pb2.MirrorStateResult) -> bool:
            is_promoted = self._current(stream).mirror is None  # by a concurrent request
            return deadline is None or result.lasting or not result.problem or is_promoted

        seconds = max((deadline or 0) - trio.current_time(), LAST_STATE_TIMEOUT)
        result = await self._requests.ask_leader(
            stream.name, 0, COPY_STATE, stream.stream_id.bytes, seconds, is_final=is_final
        )
        if isinstance(result, NoResponse):
            result = internal_pb2.MirrorStateResult(problem="the leader of partition 0 does not answer")
        if is_final(result):
            return result
        text = f"stream {stream.name!r} cannot catch up, and is still a mirror: {result.problem}"
        raise MetadataError(Reason.FAILED_PRECONDITION, text)

    async def _answer_copy_state(self, stream_id: bytes) -> internal_pb2.MirrorStateResult:
        """Handle a request to copy the consumer state now."""
        result = internal_pb2.MirrorStateResult(problem="partition 0 does not copy its source")
        # A new leader needs a moment to start its state copier.
        key = decode_stream_id(stream_id), 0
        with trio.move_on_after(LAST_STATE_TIMEOUT / 5):
            while self._state_copier_of(key) is None:  # noqa: ASYNC110
                await trio.sleep(POLL_INTERVAL)
        if (copier := self._state_copier_of(key)) is not None:
            with suppress(CopyingStoppedError):
                await copier.poll()
                result.problem = str(copier.failure or "")
                result.lasting = isinstance(copier.failure, PermanentMirrorError)
        return result

    def _dead_letters(self, stream: StreamRecord) -> StreamRecord | None:
        """Return the local mirror of the source's dead-letter stream, if there is one."""
        mirror = self._current(stream).mirror
        dead = self._controller.state.streams.get(stream.name + DEAD_LETTER_SUFFIX)
        if mirror is None or dead is None or dead.mirror is None:
            return None
        if (dead.mirror.source, dead.mirror.stream) != (mirror.source, mirror.stream + DEAD_LETTER_SUFFIX):
            return None
        is_linked = (mirror.followed or MirrorSyncState()).dead_letters
        return dead if is_linked or dead_letter_namespace(dead.name, dead.subject) else None

    async def _complete(self, stream: StreamRecord) -> dict[int, PartitionEnd]:
        """Stop and promote a mirror (steps 2 to 5).

        Returns the leaders' end offsets, or nothing if a concurrent request has promoted it first.
        """
        if (mirror := self._current(stream).mirror) is not None and not mirror.stopped:
            await self._propose(StopMirrorOperation(stream.name, stream.stream_id))
        ends: dict[int, PartitionEnd] = {}
        while not self._current(stream).promoted_at:
            ends = await self._wait_for_ends(stream, {}, LEADERS_TIMEOUT, _HAS_STOPPED)
            if (dead := self._dead_letters(stream)) is not None:
                await self._complete(dead)
            if (mirror := self._current(stream).mirror) is None:
                return {}
            offsets = tuple(ends[number].next_offset for number in sorted(ends))
            epochs = tuple(ends[number].leader_epoch for number in sorted(ends))
            state_ns = max(ends[0].state_ns, (mirror.followed or MirrorSyncState()).state_ns)
            if await self._propose(
                PromoteMirrorOperation(stream.name, stream.stream_id, offsets, epochs, state_ns)
            ):
                _logger.info("mirror %s is promoted; its partitions continue at %s", stream.name, offsets)
        return ends

    async def _propose(self, operation: StopMirrorOperation | PromoteMirrorOperation) -> bool:
        """Propose an operation. Returns False if a leader change or another promotion has intervened."""
        try:
            await self._controller.propose(operation)
        except MetadataError as error:
            if error.code is not Reason.FAILED_PRECONDITION:
                raise
            await self._controller.refresh()
            return False
        return True

    async def _source_ends(self, stream: StreamRecord) -> dict[int, int]:
        """Return the current end offset of each partition of the source."""
        try:
            async with self._sources.stream(mirror_of(stream)) as source:
                with source.explaining():
                    return await source.ends()
        except MirrorError as error:
            text = f"stream {stream.name!r} cannot catch up, and is still a mirror: {error.problem.reason}"
            raise MetadataError(Reason.FAILED_PRECONDITION, text) from error

    async def _wait_for_ends(
        self,
        stream: StreamRecord,
        goals: Mapping[int, int],
        seconds: float,
        outcome: str,
        *,
        unless_refused: bool = False,
    ) -> dict[int, PartitionEnd]:
        """Wait until all leaders have committed up to `goals`, and return their end offsets.

        `goals` maps partitions to offsets. If the mirror is stopped, the leaders must commit their whole
        logs. `outcome` is the text that describes the stream's state in a timeout error. With
        `unless_refused`, `goals` is ignored if the source denies access.
        """
        until = trio.current_time() + seconds
        while True:
            stream = self._current(stream)
            if stream.mirror is None:
                return {}
            paused = (metadata.id for metadata in stream.partitions if metadata.paused)
            await visit_all(partial(self._partitions.pausing.resumed, stream.name), paused)
            ends = await self._ends.of(stream)
            is_excused = unless_refused and any(end.refused for end in ends.values())
            hindrance = _hindrance(stream, ends, {} if is_excused else goals)
            if not hindrance:
                return ends
            if trio.current_time() >= until:
                text = f"{hindrance}; see `liftbridge stream info {stream.name}`. The stream {outcome}"
                raise MetadataError(Reason.FAILED_PRECONDITION, text)
            await trio.sleep(POLL_INTERVAL)


def _hindrance(stream: StreamRecord, ends: Mapping[int, PartitionEnd], goals: Mapping[int, int]) -> str:
    """Return what a promotion is still waiting for, or "" if nothing."""
    if len(goals) > len(stream.partitions):
        return f"the source has {len(goals)} partitions, and the mirror {len(stream.partitions)}"
    for metadata in stream.partitions:
        end = ends.get(metadata.id)
        if end is None:
            who = f"its leader {metadata.leader} is not ready" if metadata.leader else "nobody leads it"
            return f"partition {metadata.id} cannot be promoted, because {who}"
        if len(metadata.isr) < metadata.required_isr(stream.guarantees):
            return f"partition {metadata.id} has too few replicas in sync; start them, or lower --min-isr"
        if mirror_of(stream).stopped and end.committed < end.next_offset:
            return f"partition {metadata.id} has not committed all its messages"
        if goals and (divergence := mirror_of(stream).check_of(metadata.id).divergence):
            return f"partition {metadata.id} cannot catch up, because its source {divergence}"
        if end.committed < goals.get(metadata.id, 0):
            lag = goals[metadata.id] - end.committed
            return f"partition {metadata.id} is still {lag} offsets behind its source"
    return ""
