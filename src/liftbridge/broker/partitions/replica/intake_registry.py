"""What the NATS intakes (`nats_intake.py`) of all replicas on a server share."""

from __future__ import annotations

from typing import TYPE_CHECKING

from liftbridge.broker.partitions.nats.gap_recorder import GapRecorder
from liftbridge.broker.partitions.nats.shared_subscriptions import SharedSubscriptions
from liftbridge.native._wire import StandbyMemory
from liftbridge.net.nats.connection import NatsConnection
from liftbridge.util.wakeup import Wakeup

if TYPE_CHECKING:
    from liftbridge.broker.partitions.replica.nats_intake import NatsIntake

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
        self.shared = SharedSubscriptions(connection, is_enabled=self.may_listen)
        self.gaps = gaps
        self.watched: dict[NatsIntake, None] = {}
        self.quick_rounds = 0
        self.wakeup = Wakeup()

    @property
    def may_listen(self) -> bool:
        """Whether the configuration allows followers to listen."""
        return self.memory.limit > 0

    def poll_soon(self) -> None:
        self.quick_rounds = QUICK_ROUNDS
        self.wakeup.set()
