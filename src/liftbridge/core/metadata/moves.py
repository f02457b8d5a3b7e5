"""Plans replica moves, whether requested by an operator or needed to remove or rebalance servers.

Pure functions of the state. A request is accepted or refused as a whole, with the first error in it. New
replicas get all messages before old ones are removed (`replicas.py`), so a move cannot lose any. A request is
also refused if the controller would undo it, or if a server that is down would keep it from completing.

The internal streams follow the size of the cluster automatically. They get more replicas when servers join,
up to a maximum, and fewer when a server is removed and no other can replace it. They are created before most
servers have joined, so their replicas also move apart when that becomes possible. Other
streams grow in the same way while they have fewer replicas than `durability.py` requires.

`next_moves` carries out the request of an operator, a few replicas at a time. It keeps no state: the
controller calls it again after each change, and a new controller continues where the previous one stopped.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from types import MappingProxyType

from liftbridge.core.metadata.balance import ReplicaPlanner, Step
from liftbridge.core.metadata.broker_operations import UnregisterBrokerOperation
from liftbridge.core.metadata.brokers import BrokerState, RegisteredBroker
from liftbridge.core.metadata.durability import check_shrinking, dead_letters_of, least_before_upgrade
from liftbridge.core.metadata.model import PartitionKey, PartitionRecord, StreamRecord
from liftbridge.core.metadata.operations import Operation
from liftbridge.core.metadata.replica_operations import (
    ReassignPartitionsOperation,
    RebalanceOperation,
    ReplicaReassignment,
)
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.metadata.topology import Topology
from liftbridge.core.metadata.validation import CURSORS_STREAM
from liftbridge.protocol.metadata_errors import MetadataError, invalid
from liftbridge.protocol.reasons import Reason

# The maximum number of replicas being copied to one server at a time. Copying competes with live traffic.
MOVES_PER_BROKER = 2
# The same limit for the replicas of small partitions, whose moves consist mostly of round trips.
SMALL_MOVES_PER_BROKER = 128
# The maximum number of partitions in one reassignment operation. It can exceed `MOVES_PER_BROKER`, because a
# reassignment that only changes the preferred leader copies no data.
ORDERS_AT_ONCE = 64

_NO_INTERNAL_STREAMS: Mapping[str, int] = MappingProxyType({})


@dataclass(frozen=True, slots=True)
class PlannedReplicaMove:
    """A planned change of the servers that hold a partition's replicas.

    Attributes:
        stream, partition: the stream's name and the partition's id.
        replicas: ids of servers, the preferred leader first.
        before: its current replicas.
    """

    stream: str
    partition: int
    replicas: tuple[str, ...]
    before: tuple[str, ...] = ()


def placed_by_hand(
    state: ClusterState, moves: Iterable[PlannedReplicaMove], own: Mapping[str, int] = _NO_INTERNAL_STREAMS
) -> list[tuple[PlannedReplicaMove, ReplicaReassignment]]:
    """Validate an operator's replica moves. Return each one that is not a no-op, with its reassignment.

    `own` is the desired replica count of each internal stream. Raises MetadataError: NOT_FOUND for an unknown
    stream, partition or server, INVALID_ARGUMENT for an impossible replica list, and FAILED_PRECONDITION if a
    server accepts no replicas, or the move would be undone or could not complete.
    """
    by_partition: dict[tuple[str, int], tuple[PlannedReplicaMove, ReplicaReassignment]] = {}
    for move in moves:
        stream = state.stream(move.stream)
        partition = state.partition(move.stream, move.partition)
        if (stream.name, partition.id) in by_partition:
            raise invalid(f"partition {partition.id} of stream {stream.name!r} is named twice")
        _check(state, stream, partition, move.replicas)
        if move.replicas != partition.target:
            check_not_balancing(state)
        if len(move.replicas) < len(partition.target):
            _check_internal(state, stream, len(move.replicas), own)
            if stream.name not in own:
                check_shrinking(state.streams, stream, len(move.replicas))
        if stream.name in own and _can_move_apart(state, [move.replicas]):
            raise _failed(
                f"the servers spread the internal stream {stream.name!r} over zones and machines, and would "
                "undo this move; choose servers that are further apart"
            )
        _check_can_end(state, stream, partition, move.replicas)
        by_partition[stream.name, partition.id] = _move_and_reassignment(stream, partition, move.replicas)
    return [each for each in by_partition.values() if each[0].replicas != each[0].before]


def resized(
    state: ClusterState, name: str, factor: int, own: Mapping[str, int] = _NO_INTERNAL_STREAMS
) -> list[tuple[PlannedReplicaMove, ReplicaReassignment]]:
    """Return the moves that give each partition of a stream, and of its dead letters, `factor` replicas.

    New replicas are placed like any others. The least needed replicas are removed, but never the leader or
    the last complete replica. See `placed_by_hand` for `own` and the errors raised.
    """
    stream = state.stream(name)
    if factor < 1:
        raise invalid(f"a partition needs at least one replica, not {factor}")
    _check_internal(state, stream, factor, own)
    if name not in own and factor < max(len(partition.target) for partition in stream.partitions):
        check_shrinking(state.streams, stream, factor)
    _check_commits(stream, factor, f"stream {name!r}")
    partitions = [(stream, partition) for partition in stream.partitions]
    if (dead := dead_letters_of(state.streams, name)) is not None and _may_follow(dead, factor):
        partitions += [(dead, partition) for partition in dead.partitions]
    layout = ReplicaPlanner(state.streams.values(), state.brokers.values())
    topology = Topology(state.brokers.values())
    planned = []
    for stream, partition in partitions:
        where = stream.stream_id, partition.id
        replicas = layout.resized(where, factor, _dispensable(state, partition, topology))
        if len(replicas) < factor:
            raise invalid(
                f"partition {partition.id} of stream {stream.name!r} cannot have {factor} replicas: "
                f"only {len(replicas)} {'brokers' if len(replicas) > 1 else 'broker'} can hold a replica; "
                f"{_more_brokers(state)}"
            )
        _check_can_end(state, stream, partition, replicas)
        planned.append(_move_and_reassignment(stream, partition, replicas))
    return [each for each in planned if each[0].replicas != each[0].before]


def _may_follow(dead: StreamRecord, factor: int) -> bool:
    """Whether a dead-letter stream can have `factor` replicas, or has own settings that need more."""
    needed = max(dead.settings.min_isr or 1, least_before_upgrade(dead))
    return factor >= min(needed, dead.fewest_replicas)


def abandoned(
    state: ClusterState, broker: str, partitions: Iterable[tuple[StreamRecord, PartitionRecord]]
) -> tuple[ReplicaReassignment, ...]:
    """Return reassignments that replace `broker`'s replicas with empty replicas on other servers.

    Only partitions whose replicas are all down are reassigned.
    """
    layout = ReplicaPlanner(state.streams.values(), state.brokers.values())
    return tuple(
        ReplicaReassignment(
            stream.stream_id, each.id, each.epoch, layout.replace((stream.stream_id, each.id), broker)
        )
        for stream, each in partitions
        if not any(map(state.registry.alive, each.replicas))
    )


def check_not_balancing(state: ClusterState) -> None:
    """Raise FAILED_PRECONDITION during a cluster rebalance, which would undo manual changes."""
    if state.balancing:
        raise _failed(
            "partitions are being spread evenly, which would undo this change; wait with `liftbridge "
            "cluster status --wait`, or run `liftbridge cluster rebalance --end`"
        )


def operator_wants_moves(state: ClusterState) -> bool:
    """Whether a rebalance or the removal of a server is in progress."""
    return state.balancing or bool(_being_removed(state.brokers.values()))


def _being_removed(brokers: Iterable[RegisteredBroker]) -> list[RegisteredBroker]:
    return [broker for broker in brokers if broker.removing and broker.state is not BrokerState.REMOVED]


def may_need_moves(state: ClusterState, own: Mapping[str, int]) -> bool:
    """Whether `next_moves` could return an operation. This check is much cheaper than calling it."""
    places = sum(broker.serves for broker in state.brokers.values())
    internal = [
        (partition.target, factor)
        for name, factor in own.items()
        if name in state.streams
        for partition in state.streams[name].partitions
    ]
    return (
        state.balancing
        or any(broker.removing for broker in state.brokers.values())
        or any(len(replicas) < min(factor, places) for replicas, factor in internal)
        or _can_move_apart(state, {replicas for replicas, _ in internal})
    )


def _can_move_apart(state: ClusterState, placements: Iterable[Sequence[str]]) -> bool:
    """Whether any of these lists of replicas could be spread better over zones or machines."""
    topology = Topology(state.brokers.values())
    serving = [broker.id for broker in state.brokers.values() if broker.serves]
    return any(topology.move_apart(replicas, serving) for replicas in placements)


def next_moves(
    streams: Sequence[StreamRecord],
    brokers: Sequence[RegisteredBroker],
    *,
    balancing: bool,
    own: Mapping[str, int],
    keeping: Collection[str] = (),
    small: Container[PartitionKey] = (),
) -> Operation | None:
    """Return the next operation of a server removal or rebalance, or None if there is nothing to do now.

    First, servers that are being removed and have no replicas are unregistered, one after the other. Then the
    internal streams get missing replicas, replicas leave the other servers that are being removed, and
    those of the internal streams move apart. Finally, if an operator wants it, replicas are spread evenly.

    `own` is the desired replica count of each internal stream, by name. The servers in `keeping` stay
    registered, because they have copies of former replicas that may be needed for a repair. The partitions in
    `small` have so few bytes that many of them may move at once.
    """
    going = _being_removed(brokers)
    partitions = {
        (stream.stream_id, partition.id): partition for stream in streams for partition in stream.partitions
    }
    held = {broker for partition in partitions.values() for broker in partition.replicas}
    for broker in going:
        if broker.id not in held and broker.id not in keeping:
            return UnregisterBrokerOperation(broker.id, broker.epoch)
    layout = ReplicaPlanner(streams, brokers)
    internal = [each for each in streams if each.name in own]
    steps = chain(
        _resize_internal_streams(layout, internal, going, own),
        layout.steps() if balancing else layout.evacuation(),
        layout.separation((stream.stream_id, each.id) for stream in internal for each in stream.partitions),
    )
    changes = _within_move_limit(partitions, steps, small)
    if changes:
        return ReassignPartitionsOperation(changes)
    moving = any(partition.moving for partition in partitions.values())
    return RebalanceOperation(end=True) if balancing and not going and not moving else None


def _resize_internal_streams(
    layout: ReplicaPlanner,
    streams: Iterable[StreamRecord],
    going: Iterable[RegisteredBroker],
    own: Mapping[str, int],
) -> Iterator[Step]:
    """Give the internal streams their desired replica counts, as far as there are enough servers."""
    leaving = {broker.id for broker in going}
    for stream in streams:
        for partition in stream.partitions:
            target = partition.target
            staying = [broker for broker in target if broker not in leaving]
            places = len({*layout.open, *staying})
            count = max(len(staying), min(own[stream.name], places))
            due = not partition.moving or len(staying) < len(target)
            if count != len(target) and due and partition.leader:
                where = stream.stream_id, partition.id
                yield {where: layout.resized(where, count, [each for each in target if each in leaving])}


def _within_move_limit(
    partitions: Mapping[PartitionKey, PartitionRecord], steps: Iterable[Step], small: Container[PartitionKey]
) -> tuple[ReplicaReassignment, ...]:
    """Return the first steps that stay within the limits of concurrent new replicas per server.

    Later steps depend on earlier ones, so the list ends at the first step that exceeds a limit.
    """
    # A leaderless partition copies nothing, so its move does not count towards the limit.
    coming = Counter(
        (broker, where in small)
        for where, each in partitions.items()
        if each.leader
        for broker in each.adding
    )
    new_replicas: dict[PartitionKey, tuple[str, ...]] = {}
    for step in steps:
        gets = Counter(
            (broker, where in small)
            for where, replicas in step.items()
            for broker in {*replicas}.difference(partitions[where].replicas, new_replicas.get(where, ()))
        )
        if any(
            coming[broker, is_small] + count > (SMALL_MOVES_PER_BROKER if is_small else MOVES_PER_BROKER)
            for (broker, is_small), count in gets.items()
        ):
            break
        coming += gets
        new_replicas.update(step)
        if len(new_replicas) >= ORDERS_AT_ONCE:
            break
    return tuple(
        ReplicaReassignment(*where, partitions[where].epoch, replicas)
        for where, replicas in new_replicas.items()
        if replicas != partitions[where].target
    )


def _check(
    state: ClusterState, stream: StreamRecord, partition: PartitionRecord, replicas: Sequence[str]
) -> None:
    """Check the replicas that an operator wants for a partition. Raises MetadataError."""
    what = f"partition {partition.id} of stream {stream.name!r}"
    if not replicas:
        raise invalid(f"{what} needs at least one replica")
    if len(set(replicas)) != len(replicas):
        raise invalid(f"{what} can have only one replica on each broker, but got {', '.join(replicas)}")
    _check_commits(stream, len(replicas), what)
    for broker in replicas:
        if broker not in partition.target and not (record := state.registry.record(broker)).serves:
            raise _failed(f"broker {broker!r} gets no replica of {what}: {_unavailable(record)}")


def _unavailable(broker: RegisteredBroker) -> str:
    """Return the error text that explains why a server accepts no replicas and how to fix that."""
    if broker.state is BrokerState.REMOVED:
        return f"{broker.id} was removed"
    if broker.removing:
        return f"{broker.id} is being removed, which `liftbridge cluster remove {broker.id} --end` cancels"
    if broker.drained:
        return f"{broker.id} is drained, which `liftbridge cluster drain {broker.id} --end` undoes"
    return f"{broker.id} is down, so start it"


def _more_brokers(state: ClusterState) -> str:
    """Return advice on how to make more servers available for replicas."""
    members = (each for each in state.brokers.values() if each.state is not BrokerState.REMOVED)
    return "; ".join([*(_unavailable(each) for each in members if not each.serves), "add a server"])


def _check_internal(state: ClusterState, stream: StreamRecord, replicas: int, own: Mapping[str, int]) -> None:
    """Refuse to shrink an internal stream below the replica count that the controller would restore."""
    staying = sum(
        each.state is not BrokerState.REMOVED and not each.removing for each in state.brokers.values()
    )
    least = min(own.get(stream.name, 0), staying)
    if replicas < least:
        setting = ", and cursors.stream.replication.factor sets the number" * (stream.name == CURSORS_STREAM)
        raise _failed(
            f"the servers keep {least} replicas of the internal stream {stream.name!r}, and would add them "
            f"again if any were dropped; the replica count shrinks when a server is removed{setting}"
        )


def _check_can_end(
    state: ClusterState, stream: StreamRecord, partition: PartitionRecord, replicas: Sequence[str]
) -> None:
    """Refuse a move that drops a running replica and leaves too few running ones to commit messages."""
    down = [each for each in replicas if state.registry.known_dead(each)]
    gives_up = any(state.registry.alive(each) for each in partition.target if each not in replicas)
    if (
        partition.leader
        and gives_up
        and len(replicas) - len(down) < min(len(replicas), stream.guarantees.min_isr_of(len(replicas)))
    ):
        raise _failed(
            f"partition {partition.id} of stream {stream.name!r} would have too few running replicas, "
            f"because {down[0]} is down; start it, or run `liftbridge cluster remove {down[0]}`"
        )


def _failed(text: str) -> MetadataError:
    return MetadataError(Reason.FAILED_PRECONDITION, text)


def _check_commits(stream: StreamRecord, replicas: int, what: str) -> None:
    """Refuse fewer replicas than the stream's own minIsr setting requires.

    The server-wide default minimum ISR is not checked, because a partition with fewer replicas than that
    default still commits when all its replicas are in sync.
    """
    required = stream.settings.min_isr or 1
    if replicas < required:
        raise invalid(
            f"{replicas} replicas are too few for {what}: its minIsr requires {required} in-sync ones; lower "
            f"minIsr first with `liftbridge stream edit {stream.name} --min-isr {replicas}`"
        )


def _move_and_reassignment(
    stream: StreamRecord, partition: PartitionRecord, replicas: tuple[str, ...]
) -> tuple[PlannedReplicaMove, ReplicaReassignment]:
    return (
        PlannedReplicaMove(stream.name, partition.id, replicas, partition.target),
        ReplicaReassignment(stream.stream_id, partition.id, partition.epoch, replicas),
    )


def _dispensable(state: ClusterState, partition: PartitionRecord, topology: Topology) -> list[str]:
    """Return the servers whose replica of the partition may be dropped, the best one to drop first."""
    target = partition.target
    registry = state.registry
    complete = [each for each in (*partition.isr, *partition.elr) if each in target]
    kept = partition.leader if partition.leader in target else next(iter(complete), "")

    def dispensability(broker: str) -> tuple[bool, bool, bool, list[int], int]:
        return (
            not registry.alive(broker),
            registry.marked(broker),
            broker not in complete,
            topology.crowding(broker, [each for each in target if each not in dropped]),
            state.load(broker).partitions,
        )

    dropped: list[str] = []
    while left := sorted({*target} - {kept, *dropped}):
        dropped.append(max(left, key=dispensability))
    return dropped
