"""The messages of a simulated cluster, except those of Raft.

Messages are immutable values. Replication messages travel on a link, which models a connection. The follower
chooses the link's id, and each direction has its own sequence numbers.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from liftbridge.core.metadata.comparison import LogEndPosition
from liftbridge.core.metadata.controller_decisions import HeartbeatResult
from liftbridge.core.metadata.model import PartitionKey
from liftbridge.core.metadata.state import Outcome
from liftbridge.core.replication.messages import FetchPosition, ToFollower
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.sim.cluster.replica_log import SimulatedBatch


class BrokerHeartbeat(NamedTuple):
    """A heartbeat to the controller; `sent` is the time of the sender's clock."""

    broker: str
    broker_epoch: int
    sent: int
    leaving: bool


class HeartbeatResponse(NamedTuple):
    """The response to a heartbeat. It extends the lease once the broker's metadata has reached `applied`."""

    broker_epoch: int
    sent: int
    result: HeartbeatResult
    applied: int


class CommitIndexRequest(NamedTuple):
    """A request for the commit index of the metadata; `sent` is the time of the sender's clock."""

    sent: int


class CommitIndexResponse(NamedTuple):
    """The response to a `CommitIndexRequest`; `agreed` is the commit index of the metadata."""

    sent: int
    agreed: int


class LogEndRequest(NamedTuple):
    """The controller's request for the log ends of a broker's replicas."""

    partitions: Sequence[PartitionKey]


class LogEndResponse(NamedTuple):
    broker: str
    broker_epoch: int
    positions: Mapping[PartitionKey, LogEndPosition]


class ProposalRequest(NamedTuple):
    """A request to propose an operation."""

    number: int
    data: bytes


class ProposalResponse(NamedTuple):
    """The outcome of a `ProposalRequest`; None if the broker that was asked is not the controller."""

    number: int
    outcome: Outcome | MetadataError | None


class FollowerMessage(NamedTuple):
    """A message of a follower to its leader."""

    where: PartitionKey
    link: int
    number: int
    fetch: FetchPosition


class LeaderMessage(NamedTuple):
    """A message of a leader to its follower."""

    where: PartitionKey
    link: int
    number: int
    message: ToFollower
    batches: Sequence[SimulatedBatch]


class PublishRequest(NamedTuple):
    """A client's message, as NATS delivers it to the subscribers.

    Attributes:
        number: identifies this attempt; a retry gets a new number.
        records: the records to append, each with a unique number.
        policy: "leader", "all" or "none".
        expected: the required offset; -1 for any.
    """

    where: PartitionKey
    number: int
    records: tuple[int, ...]
    policy: str
    expected: int


class PublishAck(NamedTuple):
    """The response to a publish: the offset of its first record, or the reason for a refusal."""

    number: int
    offset: int
    refused: str


class ReadRequest(NamedTuple):
    """A client requests committed records from an offset on."""

    where: PartitionKey
    number: int
    offset: int


class ReadResponse(NamedTuple):
    """The response to a `ReadRequest`: the leader epoch and record at each offset from `offset` on."""

    number: int
    offset: int
    log_start: int
    records: Sequence[tuple[int, int]]
    follower: bool


class CursorRequest(NamedTuple):
    """A request for the newest record of a producer. It models a cursor, the newest message of a key."""

    where: PartitionKey
    number: int
    producer: int


class CursorResponse(NamedTuple):
    """The response to a `CursorRequest`: the producer's newest record, or 0."""

    number: int
    record: int
