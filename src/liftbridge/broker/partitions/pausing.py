"""Pauses and resumes partitions, and makes them readonly, at the request of clients and publishers.

These states are part of the metadata, so they hold on every server and after restarts. `ReplicaManager`
closes and opens the partitions when the operation is applied. This module creates the operations from the
current metadata. Callers that find partitions of one stream paused share one operation, because the
controller needs a round trip for each. Each caller then waits until its partition can be used.

Invariants:
- Each operation names its partitions, so that applying it does not depend on the settings of the stream.
- When a publisher learns that a partition is ready, it can publish at once.

Tests: tests/system/server/test_server_pause.py, tests/system/server/test_server_readonly.py.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial

import trio

from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.partition_health import leaderless_problem
from liftbridge.broker.partitions.auto_pause import is_idle
from liftbridge.broker.partitions.intake.takeover import CALLS_WAIT
from liftbridge.broker.partitions.readiness import LeaderReadinessWaiter
from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.broker.partitions.replicas import ReplicaManager
from liftbridge.broker.request_coalescing import CoalescedCall
from liftbridge.core.metadata.model import StreamRecord
from liftbridge.core.metadata.operations import (
    PauseStreamOperation,
    ResumeStreamOperation,
    SetStreamReadonlyOperation,
)
from liftbridge.core.metadata.pausing import chosen_partitions
from liftbridge.core.metadata.state import ClusterState
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason
from liftbridge.util.concurrency import visit_all

# How long a pause request waits for partitions to release their resources. After that, the request returns
# and the release continues in the background.
RELEASE_TIMEOUT = 5.0
# How long publishers wait until a new leader receives messages from NATS.
LEADER_READY_TIMEOUT = 5.0
# How long to wait for the leader of a resumed partition. The controller may first spend up to 6 s comparing
# the replicas' logs to choose one.
ELECTION_TIMEOUT = 8.0


@dataclass
class _StillPaused:
    """The partitions that an attempt to resume has left out. `lack` is set if there was room for none."""

    partitions: frozenset[int] = frozenset()
    lack: str = ""


@dataclass
class _Resumption:
    """The callers that wait for partitions of one stream to be resumed."""

    attempt: CoalescedCall[_StillPaused]
    wanted: dict[object, int] = field(default_factory=dict)  # the partition of each caller


class PartitionPauseManager:
    """The handler that pauses and resumes partitions and makes them read-only. `clock` returns ns
    since the epoch."""

    def __init__(
        self,
        controller: MetadataController,
        replicas: ReplicaManager,
        readiness: LeaderReadinessWaiter,
        clock: Callable[[], int],
    ) -> None:
        self._controller = controller
        self._replicas = replicas
        self._readiness = readiness
        self._clock = clock
        self._resumptions: dict[str, _Resumption] = {}

    async def pause(self, name: str, partition_ids: Sequence[int], *, resume_all: bool) -> None:
        """Pause partitions of a stream, or all if none is named.

        With `resume_all`, the first publish to any partition of the stream resumes all paused ones.
        Returns when the partitions have released their resources, or after a few seconds. Raises
        MetadataError: NOT_FOUND, INTERNAL.
        """

        def operation(state: ClusterState) -> PauseStreamOperation:
            stream = state.stream(name)
            chosen = chosen_partitions(stream, partition_ids)
            return PauseStreamOperation(name, stream.stream_id, chosen, resume_all, self._clock())

        stream = await self._controller.change(operation)
        assert isinstance(stream, StreamRecord), "a pause always has an effect"
        with trio.move_on_after(RELEASE_TIMEOUT):
            await self._replicas.wait_paused(stream, chosen_partitions(stream, partition_ids))

    async def pause_idle(self, partitions: Sequence[PartitionReplica]) -> None:
        """Pause those partitions of one stream that are still idle. Returns and raises as `pause` does."""
        name = partitions[0].stream.name
        stream_id = partitions[0].stream.stream_id
        chosen: list[int] = []

        def operation(state: ClusterState) -> PauseStreamOperation | None:
            chosen.extend(partition.metadata.id for partition in partitions if is_idle(partition))
            if not chosen or state.stream_by_id(stream_id) is None:
                return None
            return PauseStreamOperation(name, stream_id, tuple(sorted(chosen)), False, self._clock())

        stream = await self._controller.change(operation)
        if isinstance(stream, StreamRecord):
            with trio.move_on_after(RELEASE_TIMEOUT):
                await self._replicas.wait_paused(stream, chosen)

    async def set_readonly(self, name: str, partition_ids: Sequence[int], *, readonly: bool) -> None:
        """Make partitions of a stream readonly or writable, or all if none is named.

        Raises MetadataError: NOT_FOUND, INTERNAL.
        """

        def operation(state: ClusterState) -> SetStreamReadonlyOperation:
            stream = state.stream(name)
            chosen = chosen_partitions(stream, partition_ids)
            return SetStreamReadonlyOperation(name, stream.stream_id, chosen, readonly, self._clock())

        await self._controller.change(operation)

    async def ready(self, name: str, partition_id: int) -> None:
        """Wait until a partition can receive messages, resuming it if it is paused.

        If the stream was paused with `resume_all`, all its paused partitions are resumed.

        This may take as long as opening the log. Raises MetadataError: NOT_FOUND if the partition does not
        exist, RESOURCE_EXHAUSTED if a server has too many partitions to resume it, INTERNAL, UNKNOWN if
        nobody leads it, this server is cut off, or NATS refuses its subscription.
        """
        if self._controller.state.stream(name).resume_all:
            await self._resume(name, partition_id)
        await self.resumed(name, partition_id)
        await self._wait_led(name, partition_id)
        partition = self._replicas.partition(name, partition_id)
        if partition is None:
            return
        if partition.cut_off and not partition.ready.is_set():
            raise MetadataError(Reason.PUBLISH_AGAIN, f"{partition} {partition.cut_off}; publish again")
        if partition.subscription_refused:
            raise MetadataError(Reason.UNKNOWN, f"{partition} stores nothing now: {partition.refusal_reason}")

    async def _wait_led(self, name: str, partition_id: int) -> None:
        """Wait until a leaderless partition has a new leader, because a message sent earlier would be lost.

        Raises MetadataError with code UNKNOWN on a timeout.
        """
        state = self._controller.state
        key = state.stream(name).stream_id, partition_id
        until = self._replicas.routes.leaderless_until(key)
        if until is None:
            return
        if not await self._readiness.wait_led(name, partition_id, until):
            metadata = state.partition(name, partition_id)
            advice = leaderless_problem(state.stream(name), metadata).advice
            text = f"nobody leads partition {partition_id} of stream {name!r}; {advice}; publish again"
            raise MetadataError(Reason.PUBLISH_AGAIN, text)
        # Stop blocking publishers now. Otherwise, calls with short deadlines could all time out before the
        # leader responds, and no publish would ever succeed.
        self._replicas.routes.found_leader(key)
        await self._wait_subscribed(state.stream(name), partition_id)

    async def _wait_subscribed(self, stream: StreamRecord, partition_id: int) -> None:
        """Wait for a new leader. Only a load-balance group waits long, because lanes resend their parts."""
        with trio.move_on_after(LEADER_READY_TIMEOUT if stream.group else CALLS_WAIT):
            await self._readiness.wait(stream, [partition_id])

    async def resumed(self, name: str, partition_id: int) -> None:
        """Wait until the leader of a partition can be read, resuming the partition if it is paused.

        If another server may lead, the local replica can still be opening afterwards. Raises the errors of
        `ready`.
        """
        state = self._controller.state
        resumed = False
        while True:
            if self._controller.state.partition(name, partition_id).paused:
                await self._resume(name, partition_id)
                await self._readiness.wait_led(name, partition_id, trio.current_time() + ELECTION_TIMEOUT)
                resumed = True
            stream = self._controller.state.stream(name)
            await self._replicas.wait_created(stream.stream_id)
            await self._replicas.routes.wait_unblocked((stream.stream_id, partition_id))
            if resumed and state.partition(name, partition_id).leader != self._controller.broker:
                # Another server leads the partition, and needs a moment to open it.
                await self._wait_subscribed(self._controller.state.stream(name), partition_id)
            partition = self._replicas.partition(name, partition_id)
            if partition is None:
                return
            if not partition.is_starting_as_leader:
                self._replicas.routes.on_replica_changed(partition)
                return
            await partition.wait_if_starting_as_leader()

    async def resume_paused(self, name: str, partition_ids: Iterable[int]) -> None:
        """Call `resumed` for those of the partitions that are paused."""
        paused = [each for each in partition_ids if self._controller.state.partition(name, each).paused]
        await visit_all(partial(self.resumed, name), paused)

    async def _resume(self, name: str, partition_id: int) -> None:
        if (resumption := self._resumptions.get(name)) is None:
            resumption = _Resumption(CoalescedCall(partial(self._resume_wanted, name)))
            self._resumptions[name] = resumption
        resumption.wanted[caller := object()] = partition_id
        try:
            while partition_id in (left := await resumption.attempt.ask()).partitions:
                if left.lack:
                    text = f"stream {name!r} is not resumed: {left.lack}"
                    raise MetadataError(Reason.RESOURCE_EXHAUSTED, text)
        finally:
            del resumption.wanted[caller]
            if not resumption.wanted:
                del self._resumptions[name]

    async def _resume_wanted(self, name: str) -> _StillPaused:
        """Resume as many of the partitions that callers wait for as there is room for."""
        left = _StillPaused()

        def operation(state: ClusterState) -> ResumeStreamOperation | None:
            nonlocal left
            left = _StillPaused()
            stream = state.stream(name)
            # A caller whose partition does not exist finds that out afterwards.
            callers = self._resumptions[name].wanted
            wanted = sorted({each for each in callers.values() if 0 <= each < len(stream.partitions)})
            if wanted and stream.resume_all:
                chosen = [each.id for each in stream.partitions if each.paused]
            elif wanted := [each for each in wanted if stream.partitions[each].paused]:
                chosen = wanted[: max(1, self._replicas.room)]
            else:
                return None
            if lack := self._replicas.lack_of_room(len(chosen)):
                left = _StillPaused(frozenset(wanted), lack)
                return None
            if not stream.resume_all:
                left = _StillPaused(frozenset(wanted[len(chosen) :]))
            return ResumeStreamOperation(name, stream.stream_id, tuple(chosen), self._clock())

        await self._controller.change(operation)
        return left
