"""The changes that operators make to the cluster: elections, draining, reassignment, new partitions and
rebalancing.

An operator can ask any broker. That broker creates an operation from current metadata and commits it like
any other (`metadata/controller.py`). If a change needs further operations, the controller continues with
them by itself (`core/metadata/controller_decisions.py`), even after a change of controller. A call may
therefore be cancelled or repeated at any time.

Invariant: a broker that may lack committed messages becomes a leader only if the operator asks for an unclean
election, or accepts the loss when removing a broker.

Tests: tests/system/clustering/test_draining.py, tests/system/clustering/test_reassignment.py.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress

import trio

from liftbridge.broker.cluster.part import Metadata
from liftbridge.broker.metadata.raft_node import NotLeadingError
from liftbridge.broker.partitions.part import Partitions
from liftbridge.core.metadata.balance import plan
from liftbridge.core.metadata.broker_operations import Mark, MarkBroker
from liftbridge.core.metadata.mirrors import refuse_mirror
from liftbridge.core.metadata.model import Partition, PartitionKey, Stream
from liftbridge.core.metadata.moves import Move, abandoned, check_not_balancing, placed_by_hand, resized
from liftbridge.core.metadata.operations import AddPartitions
from liftbridge.core.metadata.pausing import chosen_partitions
from liftbridge.core.metadata.removal import (
    SHRINKING_LEVEL,
    hindrance,
    lack_of_brokers,
    needs_shrinking_level,
    refusal,
    stranded,
)
from liftbridge.core.metadata.replica_operations import (
    Balance,
    ChangeLeaders,
    LeaderChange,
    Mode,
    Reassignment,
    ReassignPartitions,
)
from liftbridge.core.metadata.replicas import Changed, Refusal
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.metadata.validation import check_add_partitions
from liftbridge.proto.cluster_pb2 import ElectedLeader
from liftbridge.protocol.metadata_errors import MetadataCode, MetadataError, invalid

# How long a call waits for new leaders. This is shorter than the timeout of clients, and the change
# continues.
MOVED_SECONDS = 5.0
# How long a call then waits until the new leaders accept messages.
READY_SECONDS = 2.0
# The pause between two attempts to change leaders.
AGAIN_SECONDS = 0.1
# The maximum number of leader changes in one operation.
CHANGES_AT_ONCE = 1024


class ClusterAdmin:
    """Changes the cluster for operators. All methods raise MetadataError with the reason of a refusal. Its
    code is INTERNAL when there is no controller."""

    def __init__(self, metadata: Metadata, partitions: Partitions) -> None:
        self._controller = metadata.controller
        self._sessions = metadata.cluster.sessions
        self._internal_factors = metadata.cluster.internal_factors
        self._transfer = partitions.transfer
        self._readiness = partitions.readiness
        self._streams = partitions.streams

    async def drain(self, broker: str, *, end: bool) -> None:
        """Move all leaderships away from a broker, or allow it to lead again with `end`. Returns when it
        leads nothing that another broker could lead, or after a time limit."""
        await self._controller.propose(MarkBroker(broker, Mark.DRAINED, end))
        if not end:
            await self._wait(lambda: not _can_give_up(self._controller.state, broker))

    async def elect(self, stream: str, partitions: Sequence[int], leader: str) -> Sequence[ElectedLeader]:
        """Make a broker the leader of partitions. With "" each partition gets its preferred leader.

        The broker also becomes the preferred leader, because the controller would otherwise move the
        leadership back.

        Arguments:
            stream: the name of the stream. "" means all streams, without the partitions that have no replica
                on `leader`.
            partitions: the partition ids. Empty means all partitions.

        Returns the partitions that needed another leader, when they accept messages.
        """
        await self._controller.refresh()
        state = self._controller.state
        _check_leader(state, leader)
        chosen = {
            (each.stream_id, partition.id): partition
            for each, partition in _chosen(state, stream, partitions)
            if stream or not leader or leader in partition.replicas
        }
        wanted = {
            where: leader or partition.replicas[0]
            for where, partition in chosen.items()
            if partition.leader != (leader or partition.replicas[0])
        }
        if leader:
            check_not_balancing(state)
            await self._move(lambda state: self._preferring(state, chosen, leader))
        with trio.move_on_after(MOVED_SECONDS):
            # A leader refuses the transfer while another change is in progress, so this repeats.
            while changes := self._possible(wanted):
                for first in range(0, len(changes), CHANGES_AT_ONCE):
                    await self._change_leaders(changes[first : first + CHANGES_AT_ONCE])
                await self._controller.refresh()
                if self._possible(wanted):
                    await trio.sleep(AGAIN_SECONDS)
        return await self._elected(wanted)

    def _preferring(
        self, state: ClusterState, partitions: Iterable[PartitionKey], leader: str
    ) -> list[tuple[Move, Reassignment]]:
        """Return the moves that make a broker the preferred leader of the partitions that it can lead."""
        if not state.permits(ReassignPartitions(())):
            return []
        moves = []
        for where in partitions:
            stream = state.stream_by_id(where[0])
            if stream is not None and not self._hindrance(where, leader):
                others = (each for each in stream.partitions[where[1]].target if each != leader)
                moves.append(Move(stream.name, where[1], (leader, *others)))
        return placed_by_hand(state, moves)

    def _possible(self, wanted: Mapping[PartitionKey, str]) -> list[LeaderChange]:
        """Return the remaining changes that are possible now."""
        found = []
        for where, leader in wanted.items():
            partition = self._partition(where)
            if partition is not None and partition.leader != leader and not self._hindrance(where, leader):
                found.append(LeaderChange(*where, partition.epoch, leader))
        return found

    async def _change_leaders(self, changes: Sequence[LeaderChange]) -> None:
        """Transfer the leadership of partitions. Those without a leader have to wait: the controller compares
        their logs before it elects one, as a disk may have lost messages."""
        led = []
        for change in changes:
            partition = self._partition((change.stream_id, change.partition))
            if partition is not None and self._controller.state.registry.alive(partition.leader):
                led.append(change)
        if led:
            await self._transfer.change_leaders(ChangeLeaders(tuple(led)))

    def _partition(self, where: PartitionKey) -> Partition | None:
        """Return the current state of a partition. None if its stream was deleted."""
        stream = self._controller.state.stream_by_id(where[0])
        return None if stream is None else stream.partitions[where[1]]

    async def _elected(self, wanted: Mapping[PartitionKey, str]) -> Sequence[ElectedLeader]:
        """Return the results of an election when the leaders accept messages. `wanted` may contain "" as the
        leader."""
        found = []
        streams: dict[uuid.UUID, list[int]] = {}
        for where, wish in wanted.items():
            stream, partition = self._controller.state.stream_by_id(where[0]), self._partition(where)
            if stream is None or partition is None:
                continue
            reason = ""
            if not partition.leader or (wish and partition.leader != wish):
                reason = self._hindrance(where, wish) or "it could not be changed now; try again"
            else:
                streams.setdefault(where[0], []).append(where[1])
            found.append(
                ElectedLeader(
                    stream=stream.name, partition=partition.id, leader=partition.leader, refusal=reason
                )
            )
        with trio.move_on_after(READY_SECONDS):
            async with trio.open_nursery() as nursery:
                for stream_id, partitions in streams.items():
                    stream = self._controller.state.stream_by_id(stream_id)
                    if stream is not None:
                        nursery.start_soon(self._readiness.wait, stream, partitions)
        return found

    def _hindrance(self, where: PartitionKey, leader: str) -> str:
        """Return why a broker cannot lead a partition without data loss, or "". For the broker "", return why
        no broker can."""
        partition, registry = self._partition(where), self._controller.state.registry
        if partition is None:
            return "the stream was deleted"
        if not leader:
            if any(map(registry.alive, partition.replicas)):
                return ""
            last = (*partition.elr, *partition.last_known, *partition.replicas)[0]
            return (
                f"all of its replicas are down; start {last}, or if it is gone for good, let the partition "
                f"begin empty with `liftbridge cluster remove {last} --accept-loss`"
            )
        if leader not in partition.replicas:
            return f"{leader} holds no replica of it"
        if leader in partition.removing:
            return f"its replica is moving away from {leader}"
        if registry.marked(leader):
            return f"{leader} is drained or being removed"
        if not registry.alive(leader):
            return f"{leader} is not there"
        eligible = partition.isr if partition.leader else partition.elr
        return "" if leader in eligible else f"{leader} is not in sync"

    async def elect_uncleanly(
        self, stream: str, partitions: Sequence[int], leader: str
    ) -> Sequence[ElectedLeader]:
        """Elect a leader that may lack committed messages, for partitions without one: `leader`, or the most
        complete available replica. Arguments and result are those of `elect`, for one stream."""
        await self._controller.refresh()
        state = self._controller.state
        _check_leader(state, leader)
        chosen = {
            (each.stream_id, partition.id): partition.epoch
            for each, partition in _chosen(state, stream, partitions)
            if not partition.leader
        }
        if chosen and leader:
            changes = (LeaderChange(*where, epoch, leader, Mode.FORCED) for where, epoch in chosen.items())
            await self._controller.propose(ChangeLeaders(tuple(changes)))
        elif chosen:
            await self._sessions.force(chosen.keys())
        return await self._elected(dict.fromkeys(chosen, leader))

    # -- replicas and partitions

    async def reassign(self, moves: Sequence[Move]) -> Sequence[Move]:
        """Start to move partitions to the given replicas. Returns the moves that have started. They continue
        by themselves."""
        return await self._move(lambda state: placed_by_hand(state, moves, self._internal_factors))

    async def resize(self, stream: str, replication_factor: int) -> Sequence[Move]:
        """Start to change the replication factor of a stream. Returns as `reassign` does."""
        return await self._move(
            lambda state: resized(state, stream, replication_factor, self._internal_factors)
        )

    async def _move(
        self, decide: Callable[[ClusterState], list[tuple[Move, Reassignment]]]
    ) -> Sequence[Move]:
        begun: list[Move] = []
        with trio.move_on_after(MOVED_SECONDS):
            while True:
                wanted: list[Move] = []

                def operation(state: ClusterState, wanted: list[Move] = wanted) -> ReassignPartitions | None:
                    found = decide(state)
                    wanted += [move for move, _ in found]
                    return ReassignPartitions(tuple(change for _, change in found)) if found else None

                outcome = await self._controller.change(operation)
                if outcome is None:
                    return begun
                assert isinstance(outcome, Changed), outcome
                results = zip(wanted, outcome.results, strict=True)
                begun += [move for move, result in results if result.refusal is None]
                if all(result.refusal is not Refusal.PARTITION_EPOCH for result in outcome.results):
                    return begun
                # Some partitions have changed in between. Compute their moves again.
        return begun

    async def add_partitions(self, name: str, partitions: int) -> None:
        """Increase the number of partitions of a stream to `partitions`. Returns when the new ones accept
        messages."""

        def operation(state: ClusterState) -> AddPartitions | None:
            stream = state.stream(name)
            refuse_mirror(stream, "it gets new partitions from its source")
            check_add_partitions(name, stream.subject, partitions)
            first = len(stream.partitions)
            if partitions < first:
                raise invalid(
                    f"stream {name!r} has {first} partitions, and their number cannot be reduced, because "
                    "messages would be lost"
                )
            if partitions == first:
                return None
            if lack := self._streams.lack_of_room(partitions - first):
                raise MetadataError(MetadataCode.RESOURCE_EXHAUSTED, lack)
            factor = max(len(partition.target) for partition in stream.partitions)
            placed = self._controller.placed(state, partitions - first, factor)
            return AddPartitions(name, stream.stream_id, first, placed)

        stream = await self._controller.change(operation)
        if stream is not None:
            assert isinstance(stream, Stream), stream
            with trio.move_on_after(MOVED_SECONDS):
                await self._readiness.wait(stream)

    async def remove(self, broker: str, *, end: bool, accept_loss: bool = False) -> Sequence[ElectedLeader]:
        """Start to remove a broker permanently, or keep it with `end`. This continues by itself.

        With `accept_loss`, partitions that no running broker has completely get a leader nevertheless: the
        most complete running replica, or else a new, empty one. Returns these partitions.
        """
        if end:
            await self._controller.propose(MarkBroker(broker, Mark.REMOVED, end=True))
            return ()
        await self._controller.refresh()
        state = self._controller.state
        if needs_shrinking_level(broker, state.streams.values(), state.registry):
            await self._controller.require_level(SHRINKING_LEVEL, "internal streams below the minimum ISR")
        given_up = await self._give_up_stranded(broker) if accept_loss else ()
        if stranded(broker, state.streams.values(), state.registry):
            raise refusal(broker, hindrance(broker, state.streams.values(), state.registry))
        await self._controller.propose(MarkBroker(broker, Mark.REMOVED))
        return given_up

    async def _give_up_stranded(self, broker: str) -> Sequence[ElectedLeader]:
        """Force an election for the partitions that are lost with a broker. A repeated call continues where
        an interrupted one stopped."""
        chosen: dict[PartitionKey, str] = {}

        def operation(state: ClusterState) -> ReassignPartitions | None:
            # No message is given up for a removal that would be refused for another reason.
            if reason := lack_of_brokers(broker, state.streams.values(), state.registry):
                raise refusal(broker, reason)
            found = stranded(broker, state.streams.values(), state.registry)
            chosen.update({(stream.stream_id, partition.id): "" for stream, partition in found})
            changes = abandoned(state, broker, found)
            return ReassignPartitions(changes) if changes else None

        await self._controller.change(operation)
        if chosen:
            await self._sessions.force(chosen.keys())
        return await self._elected(chosen)

    async def rebalance(self, *, dry_run: bool) -> Sequence[Move]:
        """Start to distribute replicas and leaderships evenly. Returns the planned moves. With `dry_run`
        nothing moves."""
        await self._controller.refresh()
        state = self._controller.state
        streams, brokers = list(state.streams.values()), list(state.brokers.values())
        planned = await trio.to_thread.run_sync(plan, streams, brokers)
        moves = [
            Move(stream.name, partition.id, planned[stream.stream_id, partition.id], partition.target)
            for stream in streams
            for partition in stream.partitions
            if (stream.stream_id, partition.id) in planned
        ]
        if moves and not dry_run:
            await self._controller.propose(Balance())
        return moves

    async def end_rebalancing(self) -> None:
        """Start no more moves for rebalancing. Those that have started continue."""
        await self._controller.propose(Balance(end=True))

    async def _wait(self, done: Callable[[], bool]) -> None:
        """Wait until the metadata meets a condition, or until the time limit."""
        consensus = self._controller.consensus
        with trio.move_on_after(MOVED_SECONDS), suppress(NotLeadingError):  # the server stops
            while not done():
                await consensus.wait_applied(consensus.applied + 1)


def _chosen(
    state: ClusterState, name: str, partition_ids: Sequence[int]
) -> Iterator[tuple[Stream, Partition]]:
    """Yield the partitions that a request names. Raises MetadataError NOT_FOUND."""
    for stream in [state.stream(name)] if name else state.streams.values():
        for partition_id in chosen_partitions(stream, partition_ids if name else ()):
            yield stream, stream.partitions[partition_id]


def _check_leader(state: ClusterState, leader: str) -> None:
    if not leader:
        return
    if (record := state.registry.record(leader)).marked:
        state_name, command = ("being removed", "remove") if record.removing else ("drained", "drain")
        raise MetadataError(
            MetadataCode.FAILED_PRECONDITION,
            f"broker {leader!r} is {state_name}, and cannot lead; end that with "
            f"`liftbridge cluster {command} {leader} --end`",
        )


def _can_give_up(state: ClusterState, broker: str) -> bool:
    """Whether a broker leads a partition that another one could lead."""
    return any(
        partition.leader == broker and any(map(state.registry.serves, partition.isr))
        for stream in state.streams.values()
        for partition in stream.partitions
    )
