"""The settings and services that a simulated broker provides to its replicas and its controller role."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Protocol

from liftbridge.core.metadata.model import PartitionKey
from liftbridge.core.metadata.operations import Operation
from liftbridge.sim.cluster.checks import CheckableBrokerProtocol, ClusterInvariantChecker
from liftbridge.sim.disk import SimulatedDisk
from liftbridge.sim.scheduler import EventScheduler


@dataclass
class BrokerSettings:
    """The timeouts, in microseconds of local time, and the limits that all brokers of a run share.

    Attributes:
        tick, beat: the intervals of Raft ticks and of heartbeats.
        session, lease: the durations of a broker's session at the controller and of its leader lease.
        max_lag: the time after which a lagging follower leaves the ISR.
        silence: time without messages from a leader after which its follower reconnects.
        timeout: time to wait for the answer to a proposal.
        reaction: maximum delay until applied metadata is processed.
        window, batches: records in flight to a follower, and batches in a message.
        flush_every: interval of background syncs for streams that ack before syncing; 0 for none.
        datagrams: whether replication messages may be lost and reordered individually; see `replica.py`.
        knows_boot: whether a broker can detect a reboot of its machine.
    """

    tick: int = 50_000
    beat: int = 100_000
    session: int = 600_000
    lease: int = 400_000
    max_lag: int = 400_000
    silence: int = 300_000
    timeout: int = 400_000
    reaction: int = 3_000
    window: int = 20
    batches: int = 4
    flush_every: int = 150_000
    datagrams: bool = False
    knows_boot: bool = True


class BrokerContext(CheckableBrokerProtocol, Protocol):
    """The interface of `SimulatedBroker` for its replicas and its controller role."""

    settings: BrokerSettings
    checks: ClusterInvariantChecker
    scheduler: EventScheduler
    sessions: Iterator[int]
    refreshed_at: int

    def log_event(self, what: str, *values: object) -> None: ...
    def report(self, what: str, where: PartitionKey) -> None: ...
    def number_of(self, name: str) -> int: ...
    def new_link(self) -> int: ...
    def disk_of(self, where: PartitionKey) -> SimulatedDisk: ...
    def send(self, target: int, message: Any) -> None: ...
    def later(self, delay: int, action: Callable[..., None], *arguments: Any) -> None: ...
    def guarded(self, action: Callable[[], None]) -> Callable[[], None]: ...
    def refresh(self) -> None: ...
    def changed(self) -> None: ...
    def withdraw(self, where: PartitionKey) -> None: ...
    def request(self, operation: Operation, on_result: Callable[[object], None]) -> int: ...
