"""Checks that an existing stream can become keyed: every stored key has to be in its own partition.

The leaders scan their logs while publishers continue. After the edit they refuse misplaced messages, and a
second check covers those that arrived in between (`stream_admin.py`).

Tests: tests/system/server/test_server_keys.py.
"""

from __future__ import annotations

from collections.abc import Iterable

import trio

from liftbridge.broker.cluster.service import MetadataService
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.requests import PeerRequest
from liftbridge.broker.services import ServiceRegistry
from liftbridge.core.metadata.model import StreamRecord
from liftbridge.core.metadata.operation_format import decode_stream_id
from liftbridge.log import LogClosedError, LogError
from liftbridge.proto import internal_pb2
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason

CHECK_KEYS = PeerRequest("streams.check_keys", internal_pb2.KeyCheckQuestion, internal_pb2.KeyCheckAnswer)
# A leader begins no further segment after this many seconds, and answers with how far it has come.
SCAN_SECONDS = 1.0
LEADER_TIMEOUT = 30.0


class KeyPlacementCheck:
    """Asks the leaders of a stream whether their keys are in the right partitions, and answers others."""

    def __init__(self, services: ServiceRegistry) -> None:
        self._controller = services[MetadataService].controller
        self._requests = services[MetadataService].cluster.requests
        self._streams = services[PartitionService].streams
        self._pausing = services[PartitionService].pausing
        self._requests.serve(CHECK_KEYS, self._answer)

    async def run(self, stream: StreamRecord, checked: dict[int, int]) -> None:
        """Check the messages from the offsets in `checked` on, and advance these. Raises MetadataError."""
        state, refusal = self._controller.state, f"stream {stream.name!r} fails the check for keyed streams"
        left = set(range(len(stream.partitions))) if len(stream.partitions) > 1 else set()

        async def resume_paused(numbers: Iterable[int]) -> None:
            for number in numbers:
                if state.partition(stream.name, number).paused:
                    await self._pausing.resumed(stream.name, number)

        def question(numbers: list[int]) -> internal_pb2.KeyCheckQuestion:
            starts = [internal_pb2.KeyCheck(partition=each, offset=checked.get(each, 0)) for each in numbers]
            return internal_pb2.KeyCheckQuestion(
                stream_id=stream.stream_id.bytes, partitions=starts, applied=state.applied_index
            )

        while left:
            found = await self._requests.ask_leaders(
                stream.name,
                sorted(left),
                CHECK_KEYS,
                question,
                LEADER_TIMEOUT,
                is_final=lambda numbers, answer: len(answer.partitions) == len(numbers),
                prepare=resume_paused,
            )
            if found.pending:
                text = f"the leader of partition {min(found.pending)} does not answer"
                raise MetadataError(
                    Reason.FAILED_PRECONDITION, f"{refusal}: {text}; see `liftbridge cluster status`"
                )
            for each in (each for answer in found.answers for each in answer.partitions):
                if each.problem:
                    text = f"{refusal}: in partition {each.partition}, {each.problem}"
                    raise MetadataError(Reason.FAILED_PRECONDITION, text)
                checked[each.partition] = each.offset
                if each.complete:
                    left.remove(each.partition)

    async def _answer(self, question: internal_pb2.KeyCheckQuestion) -> internal_pb2.KeyCheckAnswer:
        await self._controller.consensus.wait_applied(question.applied)
        stream_id, until = decode_stream_id(question.stream_id), trio.current_time() + SCAN_SECONDS
        answer = internal_pb2.KeyCheckAnswer()
        for check in question.partitions:
            if (partition := await self._streams.ready_leader(stream_id, check.partition)) is None:
                continue  # the sender retries
            log, count, misplaced = partition.data.log, len(partition.stream.partitions), -1
            check.offset, end = max(check.offset, partition.data.start_offset), log.next_offset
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
                    f"the key of the message at offset {misplaced} belongs to another partition; create a "
                    "keyed stream, and publish the messages to it"
                )
            check.complete = check.offset >= end
            answer.partitions.append(check)
        return answer
