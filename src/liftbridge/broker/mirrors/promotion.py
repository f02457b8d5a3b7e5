"""Turns a mirror into an ordinary stream, and reports where its partitions ended.

1. Every partition needs a leader that answers. With `catch_up`, they copy what the source has at that moment.
2. `StopMirror` ends the copying. From here on, the source is not needed.
3. The leaders name their ends, when their copiers have ended and everything is committed.
4. `PromoteMirror` records these offsets, unless a leader has changed. New leaderships subscribe to NATS.

A promotion that fails in step 1 changes nothing. One that fails later leaves a stopped mirror, which has a
problem that says so. Any server continues it when it is asked again.

Invariant: everything up to a reported offset is committed, and the first new message comes right behind it.

Tests: tests/server/test_server_mirrors.py, tests/clustering/test_mirrored_clusters.py.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import TypeAlias

import trio

from liftbridge.broker.cluster.part import Metadata
from liftbridge.broker.metadata.forwarding import NoAnswerError
from liftbridge.broker.mirrors.faults import MirrorError
from liftbridge.broker.mirrors.sources import Sources
from liftbridge.broker.partitions.part import Partitions
from liftbridge.broker.partitions.partition import State
from liftbridge.broker.partitions.pausing import NoRoomError
from liftbridge.broker.parts import Parts
from liftbridge.metadata.errors import MetadataCode, MetadataError
from liftbridge.metadata.mirror_operations import PromoteMirror, StopMirror
from liftbridge.metadata.mirrors import mirror_of
from liftbridge.metadata.model import PartitionKey, Stream
from liftbridge.metadata.operation_format import decode_message, decode_stream_id
from liftbridge.proto import cluster_pb2, internal_pb2

ENDS = "mirrors.ends"
# How long each step waits for the leaders, how long for one answer, and the pause between two questions.
LEADERS_SECONDS = 10.0
ANSWER_SECONDS = 2.0
AGAIN_SECONDS = 0.1

End: TypeAlias = internal_pb2.MirrorEnds.End

_logger = logging.getLogger("liftbridge.mirrors")


class Promotion:
    """See the module. `is_copied` says whether a copier of a partition still runs here."""

    def __init__(self, parts: Parts, sources: Sources, is_copied: Callable[[PartitionKey], bool]) -> None:
        self._controller, self._ask = parts[Metadata].controller, parts[Metadata].cluster.ask_any
        self._partitions = parts[Partitions]
        self._sources, self._is_copied = sources, is_copied

    async def promote(self, request: cluster_pb2.PromoteMirrorRequest) -> list[cluster_pb2.PromotedPartition]:
        """Promote a mirror, or report its promotion again. Raises MetadataError."""
        await self._controller.refresh()
        stream, ends = self._controller.state.stream(request.stream), dict[int, End]()
        if not stream.promoted_at:
            if not mirror_of(stream).stopped:
                await self._stop(stream, request.catch_up_ms / 1000)
            ends = await self._finish(stream)
            stream = self._current(stream)
        with trio.move_on_after(LEADERS_SECONDS):
            await self._partitions.readiness.wait(stream)
        known = {number: end.source_end for number, end in ends.items() if end.source_end >= 0}
        return [
            cluster_pb2.PromotedPartition(
                partition=number,
                last_offset=following - 1,
                missing=max(0, known[number] - following) if number in known else -1,
            )
            for number, following in enumerate(stream.promoted_at)
        ]

    def _current(self, stream: Stream) -> Stream:
        found = self._controller.state.stream_by_id(stream.stream_id)
        if found is None:
            raise MetadataError(MetadataCode.NOT_FOUND, f"No such stream: {stream.name!r} was deleted")
        return found

    async def _stop(self, stream: Stream, catch_up_seconds: float) -> None:
        """Steps 1 and 2."""
        goals = await self._source_ends(stream) if catch_up_seconds > 0 else {}
        outcome = "is still a mirror, and goes on copying"
        await self._wait_for_ends(stream, goals, catch_up_seconds if goals else LEADERS_SECONDS, outcome)
        await self._propose(StopMirror(stream.name, stream.stream_id))

    async def _finish(self, stream: Stream) -> dict[int, End]:
        """Steps 3 and 4. Returns the answers of the leaders, unless somebody else was faster."""
        ends: dict[int, End] = {}
        while not self._current(stream).promoted_at:
            outcome = "has stopped copying, but is not writable yet: promote it again"
            ends = await self._wait_for_ends(stream, {}, LEADERS_SECONDS, outcome)
            offsets = tuple(ends[number].next_offset for number in sorted(ends))
            epochs = tuple(ends[number].leader_epoch for number in sorted(ends))
            if await self._propose(PromoteMirror(stream.name, stream.stream_id, offsets, epochs)):
                _logger.info("mirror %s is promoted; its partitions continue at %s", stream.name, offsets)
        return ends

    async def _propose(self, operation: StopMirror | PromoteMirror) -> bool:
        """Returns False if a change of leaders or another promotion has come in between."""
        try:
            await self._controller.propose(operation)
        except MetadataError as error:
            if error.code is not MetadataCode.FAILED_PRECONDITION:
                raise
            await self._controller.refresh()
            return False
        return True

    async def _source_ends(self, stream: Stream) -> dict[int, int]:
        """Return the offset behind the last message that each partition of the source has now."""
        try:
            async with self._sources.stream(mirror_of(stream)) as source:
                with source.explaining():
                    return await source.ends()
        except MirrorError as error:
            text = f"stream {stream.name!r} cannot catch up, and is still a mirror: {error.problem.reason}"
            raise MetadataError(MetadataCode.FAILED_PRECONDITION, text) from error

    async def _wait_for_ends(
        self, stream: Stream, goals: Mapping[int, int], seconds: float, outcome: str
    ) -> dict[int, End]:
        """Return the answers of all leaders, when they have committed up to `goals`. In a stopped mirror,
        they have to commit everything. An error says that the stream has this `outcome`."""
        until = trio.current_time() + seconds
        while True:
            stream = self._current(stream)
            if stream.mirror is None:
                return {}
            ends = await self._ask_leaders(stream)
            hindrance = _hindrance(stream, ends, goals)
            if not hindrance:
                return ends
            if trio.current_time() >= until:
                text = f"{hindrance}; `liftbridge stream info {stream.name}` tells more. The stream {outcome}"
                raise MetadataError(MetadataCode.FAILED_PRECONDITION, text)
            await trio.sleep(AGAIN_SECONDS)

    async def _ask_leaders(self, stream: Stream) -> dict[int, End]:
        """Return what the leaders answer now. Paused partitions are resumed."""
        led: defaultdict[str, list[int]] = defaultdict(list)
        for model in stream.partitions:
            if model.paused:
                try:
                    await self._partitions.pausing.resumed(stream.name, model.id)
                except NoRoomError as error:
                    raise MetadataError(MetadataCode.RESOURCE_EXHAUSTED, str(error)) from error
            if model.leader:
                led[model.leader].append(model.id)
        ends: dict[int, End] = {}

        async def ask(leader: str) -> None:
            question = internal_pb2.AwaitPartitions(
                stream_id=stream.stream_id.bytes,
                partitions=led[leader],
                applied=self._controller.state.applied_index,
            ).SerializeToString()
            with trio.move_on_after(ANSWER_SECONDS), suppress(NoAnswerError):  # it is asked again
                answer = await self._ask(leader, ENDS, question)
                ends.update(
                    (each.partition, each) for each in internal_pb2.MirrorEnds.FromString(answer).ends
                )

        async with trio.open_nursery() as nursery:
            for leader in led:
                nursery.start_soon(ask, leader)
        return ends

    async def answer(self, payload: bytes) -> bytes:
        """Answer a server that asks where partitions of a mirror end. Those that cannot tell yet are left
        out. Raises OperationError for an invalid request."""
        question = decode_message(internal_pb2.AwaitPartitions, payload, "a question about a mirror")
        await self._controller.consensus.wait_applied(question.applied)
        stream_id, answer = decode_stream_id(question.stream_id), internal_pb2.MirrorEnds()
        stream = self._controller.state.stream_by_id(stream_id)
        stopped = stream is not None and stream.mirror is not None and stream.mirror.stopped
        for number in question.partitions:
            partition = self._partitions.streams.replica((stream_id, number))
            if partition is None or partition.state is not State.LEADING or not partition.established:
                continue
            progress = None if partition.leading is None else partition.leading.mirror
            if progress is not None and not (stopped and self._is_copied((stream_id, number))):
                answer.ends.add(
                    partition=number,
                    leader_epoch=partition.model.leader_epoch,
                    next_offset=partition.data.log.next_offset,
                    committed=partition.data.high_watermark + 1,
                    source_end=progress.source_end,
                )
        return answer.SerializeToString()


def _hindrance(stream: Stream, ends: Mapping[int, End], goals: Mapping[int, int]) -> str:
    """Return what a promotion still waits for. Empty if nothing."""
    if len(goals) > len(stream.partitions):
        return f"the source has {len(goals)} partitions, and the mirror {len(stream.partitions)}"
    for model in stream.partitions:
        end = ends.get(model.id)
        if end is None:
            who = f"its leader {model.leader} is not ready" if model.leader else "nobody leads it"
            return f"partition {model.id} cannot be promoted, because {who}"
        if len(model.isr) < model.required_isr(stream.guarantees):
            return f"partition {model.id} has too few replicas in sync; start them, or lower --min-isr"
        if mirror_of(stream).stopped and end.committed < end.next_offset:
            return f"partition {model.id} has not committed all its messages"
        if goals and mirror_of(stream).check_of(model.id).divergence:
            return f"partition {model.id} cannot catch up, because its source has lost messages"
        if end.committed < goals.get(model.id, 0):
            return (
                f"partition {model.id} is still {goals[model.id] - end.committed} offsets behind its source"
            )
    return ""
