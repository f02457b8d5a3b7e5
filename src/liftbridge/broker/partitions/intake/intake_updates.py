"""Tells the intakes (`nats_intake.py`) about changes outside their own partitions.

Those are the loss of a link to NATS, and changes of other streams that share their subjects.
"""

from __future__ import annotations

import uuid
from collections.abc import Iterable, Mapping

from liftbridge.broker.partitions.intake import intake_events
from liftbridge.broker.partitions.intake.nats_intake import IntakeRegistry
from liftbridge.broker.partitions.local_stream import LocalStream
from liftbridge.broker.partitions.runner import ReplicaNursery
from liftbridge.broker.time_slices import in_slices
from liftbridge.core.metadata.state import ClusterState
from liftbridge.net.nats.connection import NatsConnection
from liftbridge.util.containment import contained


class IntakeUpdater:
    """Passes changes on to the intakes of the replicas in `local`."""

    def __init__(
        self,
        state: ClusterState,
        local: Mapping[uuid.UUID, LocalStream],
        intakes: IntakeRegistry,
        connection: NatsConnection,
        tasks: ReplicaNursery,
    ) -> None:
        self._state = state
        self._local = local
        self._intakes = intakes
        self._tasks = tasks
        self._outdated: set[str] = set()  # the names of the streams whose intakes have to be updated
        connection.on_interrupted = self._interrupt

    def _interrupt(self, covered_until: int, was_silent: bool) -> None:
        """Tell all intakes that a link to NATS has ended, before the next one subscribes."""
        self._intakes.shared.leave_queue_groups()
        for local in self._local.values():
            for partition in local.running.values():
                with contained("standby", partition):
                    intake_events.interrupt(partition.intake, covered_until, was_silent=was_silent)

    def update_soon(self, names: Iterable[str]) -> None:
        """Let the replicas of some streams decide anew which messages nobody will retry for them."""
        if self._tasks.nursery is None:
            return
        was_idle = not self._outdated
        self._outdated.update(names)
        if was_idle and self._outdated:
            self._tasks.spawn(self._update_outdated)

    async def _update_outdated(self) -> None:
        names = self._outdated
        self._outdated = set()
        partitions = [
            partition
            for stream in filter(None, map(self._state.streams.get, sorted(names)))
            if stream.stream_id in self._local
            for partition in self._local[stream.stream_id].partitions.values()
        ]
        async for partition in in_slices(partitions):
            with contained("standby", partition):
                intake_events.apply_settings(partition.intake)

    def forget_stream(self, stream_id: uuid.UUID, name: str) -> None:
        """Forget the gaps of a deleted stream."""
        self._intakes.gaps.forget_stream(stream_id)
        self._intakes.gaps.tracker.forget_stream(name)
