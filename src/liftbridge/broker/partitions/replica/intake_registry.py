"""Creates the NATS intakes (`nats_intake.py`) of a server, and knows which of them have to be polled."""

from __future__ import annotations

from liftbridge.broker.partitions.nats.gap_recorder import GapRecorder
from liftbridge.broker.partitions.nats.shared_subscriptions import SharedSubscriptions
from liftbridge.broker.partitions.replica.nats_intake import NatsIntake
from liftbridge.broker.partitions.replica.replica_log import ReplicaLog
from liftbridge.native._wire import StandbyMemory
from liftbridge.net.nats.connection import NatsConnection
from liftbridge.util.wakeup import Wakeup

# After a change, the coordinator runs this many rounds in quick succession, which is enough for an alignment.
QUICK_ROUNDS = 6


class IntakeRegistry:
    """What the intakes of a server share.

    Arguments:
        max_bytes: the memory for all standbys; 0 turns listening off.

    Attributes:
        watched: the intakes with a standby or an open gap, which the `StandbyCoordinator` polls.
        quick_rounds, wakeup: set by `poll_soon` to make the coordinator poll early.
    """

    def __init__(self, max_bytes: int, connection: NatsConnection, gaps: GapRecorder) -> None:
        self.memory = StandbyMemory(max_bytes)
        self.shared = SharedSubscriptions(connection, is_enabled=max_bytes > 0)
        self.gaps = gaps
        self.watched: dict[NatsIntake, None] = {}
        self.quick_rounds = 0
        self.wakeup = Wakeup()
        self._watch_callback = self._watch  # one bound method for all intakes

    def create(self, replica: ReplicaLog, *, is_first: bool) -> NatsIntake:
        return NatsIntake(
            replica, self.shared, self.gaps, self.memory, self._watch_callback, is_first=is_first
        )

    def _watch(self, intake: NatsIntake) -> None:
        self.watched[intake] = None
        self.poll_soon()

    def poll_soon(self) -> None:
        self.quick_rounds = QUICK_ROUNDS
        self.wakeup.set()
