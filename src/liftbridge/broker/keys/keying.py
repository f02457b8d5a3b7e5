"""Makes an existing stream keyed, if every stored key is in its own partition.

1. The leaders scan their logs while publishers continue.
2. A fence in the metadata makes them refuse misplaced keys, and they scan what has arrived in between.
3. One operation applies the whole edit, provided that this fence still stands.

Invariant: an edit that fails or is interrupted changes no setting. The controller lifts abandoned fences.

Tests: tests/system/server/test_server_keys.py, tests/virtual/test_virtual_keyed_streams.py.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial

import trio

from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.periodic import next_check
from liftbridge.broker.requests import PeerRequest
from liftbridge.broker.services import ServiceRegistry
from liftbridge.broker.stream_info.offsets import leader_unavailable
from liftbridge.core.metadata.model import StreamRecord
from liftbridge.core.metadata.operation_format import decode_stream_id
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.metadata.stream_operations import EditStreamOperation, FenceKeysOperation
from liftbridge.log import LogClosedError, LogError
from liftbridge.proto import internal_pb2
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason
from liftbridge.util.containment import contained

CHECK_KEYS = PeerRequest("streams.check_keys", internal_pb2.KeyCheckQuestion, internal_pb2.KeyCheckAnswer)
# A leader begins no further segment after this many seconds, and answers with how far it has come.
SCAN_SECONDS = 1.0
LEADER_TIMEOUT = 30.0
# The controller looks for fences at this interval, and lifts one that it finds twice.
FENCE_INTERVAL = 30.0
LIFT_TIMEOUT = 5.0


class StreamKeying:
    """Runs the edits that make streams keyed, and checks the partitions that this server leads for others."""

    def __init__(self, services: ServiceRegistry) -> None:
        self._controller = services[ClusterService].controller
        self._requests = services[ClusterService].cluster.requests
        self._replicas = services[PartitionService].replicas
        self._pausing = services[PartitionService].pausing
        self._requests.serve(CHECK_KEYS, self._answer)

    async def make_keyed(self, edit: Callable[[ClusterState], EditStreamOperation]) -> object:
        """Apply an edit that makes a stream keyed, and return its result. Raises MetadataError."""
        controller = self._controller
        await controller.refresh()
        controller.state.check(operation := edit(controller.state))
        stream = controller.state.stream(operation.name)
        checked = dict[int, int]()
        if stream.settings.is_keyed:
            await self._check(stream, checked)  # version 0.5 had no fence, and may have missed a key
            return await controller.change(edit)
        for _ in range(2):  # the first scan may take long, and the second leaves little for the last
            await self._check(stream, checked)
        fenced = await controller.propose(FenceKeysOperation(stream.name, stream.stream_id))
        assert isinstance(fenced, StreamRecord), fenced
        try:
            await self._check(fenced, checked if len(fenced.partitions) == len(stream.partitions) else {})
            return await controller.change(lambda state: replace(edit(state), key_fence=fenced.key_fence))
        except BaseException:
            with trio.CancelScope(shield=True):
                await self._lift(fenced)
            raise

    async def lift_abandoned_fences(self) -> None:
        """Lift the fences of edits whose servers have died. Runs until it is cancelled."""
        seen: set[int] = set()
        while True:
            await trio.sleep_until(next_check(FENCE_INTERVAL))
            streams = self._controller.state.streams.values() if self._controller.is_leader else ()
            fenced = {each.key_fence: each for each in streams if each.key_fence}
            for fence in sorted(seen & fenced.keys()):
                with contained("key_fences", fenced[fence].name):
                    await self._lift(fenced[fence])
            seen = set(fenced)

    async def _lift(self, stream: StreamRecord) -> None:
        with trio.move_on_after(LIFT_TIMEOUT), suppress(MetadataError):  # the controller tries again later
            await self._controller.propose(
                FenceKeysOperation(stream.name, stream.stream_id, stream.key_fence)
            )

    async def _check(self, stream: StreamRecord, checked: dict[int, int]) -> None:
        """Check the messages from the offsets in `checked` on, and advance these. Raises MetadataError."""
        state = self._controller.state
        refusal = f"stream {stream.name!r} fails the check for keyed streams"
        left = set(range(len(stream.partitions))) if len(stream.partitions) > 1 else set()

        def question(numbers: list[int]) -> internal_pb2.KeyCheckQuestion:
            starts = [internal_pb2.KeyCheck(partition=each, offset=checked.get(each, 0)) for each in numbers]
            return internal_pb2.KeyCheckQuestion(
                stream_id=stream.stream_id.bytes, partitions=starts, applied=state.applied_index
            )

        while left:
            responses = await self._requests.ask_leaders(
                stream.name,
                sorted(left),
                CHECK_KEYS,
                question,
                LEADER_TIMEOUT,
                is_final=lambda numbers, answer: len(answer.partitions) == len(numbers),
                prepare=partial(self._pausing.resume_paused, stream.name),
            )
            if responses.pending:
                raise leader_unavailable(refusal, stream.name, responses)
            for result in (each for answer in responses.answers for each in answer.partitions):
                if result.problem:
                    text = f"{refusal}: in partition {result.partition}, {result.problem}"
                    raise MetadataError(Reason.FAILED_PRECONDITION, text)
                checked[result.partition] = result.offset
                if result.complete:
                    left.remove(result.partition)

    async def _answer(self, question: internal_pb2.KeyCheckQuestion) -> internal_pb2.KeyCheckAnswer:
        await self._controller.consensus.wait_applied(question.applied)
        stream_id = decode_stream_id(question.stream_id)
        until = trio.current_time() + SCAN_SECONDS
        answer = internal_pb2.KeyCheckAnswer()
        for check in question.partitions:
            partition = await self._replicas.ready_leader(stream_id, check.partition)
            if partition is None or not partition.established:
                continue  # the sender retries
            committed = partition.replica_log.high_watermark + 1
            log = partition.log
            count = len(partition.stream.partitions)
            misplaced = -1
            check.offset = max(check.offset, partition.replica_log.start_offset)
            end = log.next_offset
            try:
                while check.offset < end and misplaced < 0 and trio.current_time() < until:
                    misplaced, check.offset = await trio.to_thread.run_sync(
                        log.reader.first_misplaced, check.offset, count
                    )
            except LogClosedError:
                continue
            except (OSError, LogError) as error:
                check.problem = f"the log cannot be read: {error}"
            if misplaced >= 0:
                check.problem = (
                    f"the key of the message at offset {misplaced} belongs to another partition; `liftbridge "
                    f"stream copy {partition.stream.name} NEW --keyed --partitions {count}` moves the keys"
                )
            check.complete = check.offset >= end
            check.offset = min(check.offset, committed)  # a later leader may have other messages from there
            answer.partitions.append(check)
        return answer
