"""What the membership of a server needs from its partitions, which are in a higher layer."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Protocol

from liftbridge.core.metadata.comparison import LogEndPosition
from liftbridge.core.metadata.model import PartitionKey
from liftbridge.core.metadata.replica_operations import ChangeLeadersOperation
from liftbridge.core.metadata.stalled import LeaderStall


class LocalPartitions(Protocol):
    """The replicas of this server. `LeadershipService` (`partitions/leadership/service.py`) implements it."""

    def positions(self, replicas: Collection[PartitionKey]) -> Mapping[PartitionKey, LogEndPosition]:
        """Return where the logs of the given replicas end."""

    async def change_leaders(self, operation: ChangeLeadersOperation) -> None:
        """Ask the current leaders to transfer their partitions. Raises MetadataError."""

    def stalled_leaders(self) -> Mapping[PartitionKey, LeaderStall]:
        """Return the followed partitions whose leaders have stalled."""

    def are_proven_complete(self) -> bool:
        """Return whether all replicas that are in an ISR have all committed messages."""

    def write_counters(self) -> tuple[int, int]:
        """Return counters of which one changes whenever a replica stores messages."""
