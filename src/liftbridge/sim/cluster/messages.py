"""The messages of a simulated cluster, except those of Raft.

Messages are immutable values. Those of replication belong to a link, which stands for a connection. The
follower chooses the number of the link, and messages are numbered in each direction.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from liftbridge.core.metadata.comparison import Position
from liftbridge.core.metadata.controller_decisions import HeartbeatResult
from liftbridge.core.metadata.model import PartitionKey
from liftbridge.core.metadata.state import Outcome
from liftbridge.core.replication.messages import FetchPosition, ToFollower
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.sim.cluster.known_messages import Place
from liftbridge.sim.cluster.replica_log import Stored

OUT_OF_ORDER: Final = "an earlier message of the lane is missing"
"""The reason of a refusal after which a publisher sends everything without an ack again."""


class Beat(NamedTuple):
    """A heartbeat to the controller; `sent` is the time of the sender's clock."""

    broker: str
    broker_epoch: int
    sent: int
    leaving: bool


class BeatAnswer(NamedTuple):
    """The answer to a heartbeat, for a broker that has applied the metadata up to the given index."""

    broker_epoch: int
    sent: int
    result: HeartbeatResult
    applied: int


class Refresh(NamedTuple):
    """A request for the commit index of the metadata; `sent` is the time of the sender's clock."""

    sent: int


class Refreshed(NamedTuple):
    """The answer: the index up to which everything has to be applied."""

    sent: int
    agreed: int


class Question(NamedTuple):
    """The controller requests positions."""

    partitions: Sequence[PartitionKey]


class Positions(NamedTuple):
    broker: str
    broker_epoch: int
    positions: Mapping[PartitionKey, Position]


class Propose(NamedTuple):
    """A request to propose an operation."""

    number: int
    data: bytes


class Proposed(NamedTuple):
    """The answer with the outcome; None if the asked broker is not the controller."""

    number: int
    outcome: Outcome | MetadataError | None


class ToLeader(NamedTuple):
    """A message of a follower to its leader."""

    where: PartitionKey
    link: int
    number: int
    fetch: FetchPosition


class FromLeader(NamedTuple):
    """A message of a leader to its follower."""

    where: PartitionKey
    link: int
    number: int
    message: ToFollower
    batches: Sequence[Stored]


class Publish(NamedTuple):
    """A client's message, as NATS delivers it to the subscribers.

    Attributes:
        number: of the attempt.
        records: the records to append, each with a unique number.
        policy: "leader", "all" or "none".
        expected: the required offset; -1 for any.
        message_id: by which its copies are recognised; 0 for none.
        place: the same for a message in a lane.
    """

    where: PartitionKey
    number: int
    records: tuple[int, ...]
    policy: str
    expected: int
    message_id: int = 0
    place: Place | None = None


class PublishAll(NamedTuple):
    """Messages that one connection delivers in their order."""

    where: PartitionKey
    messages: Sequence[Publish]


class Request(NamedTuple):
    """A client's message to one broker, which calls `take` with its replica."""

    where: PartitionKey
    publish: Publish
    take: Callable[[Any, Publish], None]


class Copy(NamedTuple):
    """The copy of a message that a leader has stored directly in `epoch`. NATS delivers it to `where`."""

    where: PartitionKey
    epoch: int
    publish: Publish


class Ack(NamedTuple):
    """The outcome: the offset of its first record, or the reason of a refusal."""

    number: int
    offset: int
    refused: str


class Fetch(NamedTuple):
    """A client requests committed records from an offset on."""

    where: PartitionKey
    number: int
    offset: int


class Fetched(NamedTuple):
    """The answer: `records` are epochs and records from `offset` on."""

    number: int
    offset: int
    log_start: int
    records: Sequence[tuple[int, int]]
    follower: bool


class FetchCursor(NamedTuple):
    """A client requests the newest record of a producer, as a cursor is the newest message of a key."""

    where: PartitionKey
    number: int
    producer: int


class Cursor(NamedTuple):
    """The newest record of that producer; 0 for none."""

    number: int
    record: int
