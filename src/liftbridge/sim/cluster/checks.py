"""The properties that are checked at each step of a simulated cluster.

These are the invariants J-01 to J-22, which the fault injection tests of the real server check too. The
checks can see the committed metadata (`truth`), all logs and all disks. A record is *exposed* once a leader's
high watermark covers it. From then on, every in-sync log must contain the record, and every reader must
receive it.

| invariant | checked in | meaning |
|---|---|---|
| J-01, J-05, J-07 | `leads`, `check_watermark` | exposed records never change, and every leader has them |
| J-02, J-12 | `acks`, `_exposes` | one message per acked offset; no commit below the minimum ISR |
| J-03 | `lost_by_leaders` | a leader-only ack is lost only after a leader change or a power loss |
| | `fenced`, `leased`, `acks` | a silent leader is replaced only after its lease has expired |
| J-04, J-05, J-15, J-17 | `read`, the consumers | readers get committed records, without gaps |
| J-06, J-10 | `appended` | logs with the same epoch at an offset are equal up to that offset |
| J-08, J-09 | `kept`, the producers | acked messages are stored, in the order of publication |
| J-11 | `_members` | in-sync and eligible replicas have every committed record |
| J-13 | `answered` | an outdated fetch is fenced, and a fenced fetch changes nothing |
| J-14 | `cuts` | exposed records are never truncated |
| J-16 | `acks` | a message with an expected offset is stored there or not at all |
| J-18 | `newest`, the producers | a cursor read returns the newest acked value |
| J-19 | `_groups` | a partition is assigned to at most one member of a group |
| J-20 | `entry`, `agreed` | an operation has the same outcome on every broker |
| J-21, J-22 | `simulation.py` | the cluster recovers, and fails over, within a time limit |

An unclean election may lose records. Such elections are counted, and each must have a cause.

Invariant: the checks never change what a broker does.
"""

from __future__ import annotations

import uuid
from collections.abc import Mapping, Sequence
from typing import Any, Protocol

from liftbridge.core.metadata.broker_operations import (
    FenceBrokerOperation,
    RegisterBrokerOperation,
    ShutdownKind,
    WithdrawReplicasOperation,
)
from liftbridge.core.metadata.model import DurabilitySettings, PartitionKey, PartitionRecord
from liftbridge.core.metadata.operations import DeleteStreamOperation, Operation
from liftbridge.core.metadata.replica_operations import AlterIsrOperation, ChangeLeadersOperation
from liftbridge.core.metadata.state import ClusterState, Outcome
from liftbridge.core.replication.follower import FollowerStateMachine
from liftbridge.core.replication.leader import LeaderStateMachine
from liftbridge.core.replication.lease import PartitionLeaderLease
from liftbridge.core.replication.messages import (
    FenceReason,
    FetchAcceptedResponse,
    FetchFencedResponse,
    FetchPosition,
    FetchResponse,
)
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.sim.cluster.machine import SimulatedMetadataStore
from liftbridge.sim.cluster.replica_log import SimulatedBatch, SimulatedLog
from liftbridge.sim.disk import DAMAGED
from liftbridge.sim.raft.host import RaftHost
from liftbridge.sim.world import InvariantViolation, SimulatedWorld


class CheckableBrokerProtocol(Protocol):
    """The state of a simulated broker that the checks read."""

    name: str
    incarnation: uuid.UUID
    epoch: int
    leaving: bool
    lease: PartitionLeaderLease
    host: RaftHost
    logs: dict[PartitionKey, SimulatedLog]

    @property
    def now(self) -> int: ...
    @property
    def machine(self) -> SimulatedMetadataStore: ...
    def durable_end(self, where: PartitionKey) -> int: ...


class CheckableReplicaProtocol(Protocol):
    """The state of a simulated replica that the checks use."""

    where: PartitionKey
    log: SimulatedLog
    history: PartitionHistory
    role: LeaderStateMachine | FollowerStateMachine | None
    epoch: int
    fetches: dict[str, tuple[int, int, int]]
    exposed: int

    @property
    def broker(self) -> CheckableBrokerProtocol: ...


class PartitionHistory:
    """Everything that the checks remember about one partition.

    Attributes:
        copies: the smallest number of replicas with which any message was committed.
        exposed: the leader epoch and record at each committed offset.
        acked: the records that were acked as committed, by offset.
        by_leader: the records that were acked by the leader alone, by offset and epoch.
        appenders: the leader of each epoch.
        leader_starts: the epoch and start time of each leader, in order.
        written: each appended record and the epoch of its predecessor, by epoch and offset.
        doubtful: brokers that may have lost messages, which the metadata does not record yet.
        lost_synced: brokers that have lost synced data, which the metadata does not record yet.
        unaware: brokers whose log has been truncated without their knowledge.
        stated: brokers that have reported their log end since the partition lost its leader.
        choice: the candidates at the last election.
        moved: whether the last leader was replaced while alive. A real leader first replicates its remaining
            messages to its successor, but a simulated one does not.
        losers: brokers that have lost data since they were last in sync.
        forced: whether an operator has requested an unclean election.
        unclean: the leader epoch of the last unclean election.
        given_up: the leader epoch of the last unclean election whose lost records have been removed from
            `exposed`.
        power_lost: whether any replica has ever lost data.
    """

    def __init__(self, guarantees: DurabilitySettings) -> None:
        self.guarantees = guarantees
        self.copies = guarantees.min_isr
        self.exposed: list[tuple[int, int]] = []
        self.acked: dict[int, int] = {}
        self.by_leader: dict[tuple[int, int], int] = {}
        self.appenders: dict[int, str] = {}
        self.leader_starts: list[tuple[int, int]] = []
        self.written: dict[tuple[int, int], tuple[int, int]] = {}
        self.doubtful: set[str] = set()
        self.lost_synced: set[str] = set()
        self.unaware: set[str] = set()
        self.stated: set[str] = set()
        self.choice: set[str] = set()
        self.moved = False
        self.losers: set[str] = set()
        self.forced = False
        self.unclean = 0
        self.given_up = 0
        self.power_lost = False

    @property
    def losses_unknown(self) -> bool:
        """Whether the winner of an unclean election has yet to start, so the lost records are unknown."""
        return self.given_up < self.unclean


class UndetectableLossError(Exception):
    """A run ended early because a disk silently lost data and no complete replica returned in time.

    No server could have detected that loss, so it is not a violation.
    """


class ClusterInvariantChecker:
    """Checks the replication invariants of a simulated cluster at every step.

    Attributes:
        truth: the committed metadata.
        partitions: the existing partitions.
        histories: the histories of all partitions, including deleted ones.
        unclean: number of unclean elections.
        lost: number of lost messages that only a leader had acked.
        reads: number of records read.
    """

    def __init__(self, world: SimulatedWorld, lease: int) -> None:
        self.truth = ClusterState()
        self.histories: dict[PartitionKey, PartitionHistory] = {}
        self.unclean = 0
        self.lost = 0
        self.reads = 0
        self._world = world
        self._lease = lease
        self._brokers: Mapping[str, CheckableBrokerProtocol] = {}
        self._index = 0
        self._outcomes: dict[int, Outcome | MetadataError] = {}
        self.partitions: dict[PartitionKey, PartitionRecord] = {}

    def begin(self, state: bytes, index: int, brokers: Mapping[str, CheckableBrokerProtocol]) -> None:
        """Start with this metadata, applied up to the given index."""
        self.truth.restore(state)
        self._index = index
        self._brokers = brokers
        self._check_partitions(None)

    def fail(self, what: str) -> None:
        raise InvariantViolation(what)

    # -- the metadata

    def entry(self, index: int, operation: Operation, outcome: Outcome | MetadataError) -> None:
        """Check an operation that a broker has applied."""
        if index <= self._index:
            if not _same(self._outcomes[index], outcome):
                self.fail(
                    f"J-20: {operation} at {index} had the outcomes {self._outcomes[index]} and {outcome}"
                )
            return
        self._index = index
        try:
            self.truth.apply(index, operation)
        except MetadataError:
            pass
        else:
            self._check_partitions(operation)
        self._outcomes[index] = outcome

    def _check_partitions(self, operation: Operation | None) -> None:
        if isinstance(operation, FenceBrokerOperation):
            self.fenced(operation.broker, operation.broker_epoch)
        elif isinstance(operation, RegisterBrokerOperation):
            self._registered(operation)
        elif isinstance(operation, WithdrawReplicasOperation) and operation.lost:
            for where in operation.replicas:
                self.histories[where].doubtful.discard(operation.broker)
                self.histories[where].lost_synced.discard(operation.broker)
        elif isinstance(operation, DeleteStreamOperation):
            for where in [where for where in self.partitions if where[0] == operation.stream_id]:
                del self.partitions[where]
        for stream in self.truth.streams.values():
            for partition in stream.partitions:
                where = (stream.stream_id, partition.id)
                before = self.partitions.get(where)
                if before is partition:
                    continue
                self.partitions[where] = partition
                history = self.histories.get(where)
                if history is None:
                    history = self.histories[where] = PartitionHistory(stream.guarantees)
                if before is not None:
                    new = set(partition.replicas) - set(before.replicas)
                    if not new <= {*partition.adding, *partition.isr}:
                        self.fail(
                            f"J-11: {partition} has new replicas {new} that are neither joining nor in sync"
                        )
                if before is not None and isinstance(operation, AlterIsrOperation):
                    history.losers -= set(partition.isr) - set(before.isr)
                    missing = set(before.adding) - set(partition.isr)
                    if missing and not partition.adding:
                        self.fail(
                            f"J-11: {before} was reassigned, but its new replicas {missing} are not in sync"
                        )
                if before is not None and before.leader_epoch != partition.leader_epoch:
                    by_hand = isinstance(operation, ChangeLeadersOperation)
                    history.moved = by_hand and self.truth.registry.alive(before.leader)
                if before is not None and isinstance(operation, ChangeLeadersOperation):
                    self._recovered(where, before, partition)
                self._changed(where, history, before, partition)
        if isinstance(operation, RegisterBrokerOperation):
            # Check unchanged partitions too, because a registration may be the first report of a lost disk.
            for where, partition in self.partitions.items():
                self._members(where, self.histories[where], partition)

    def _registered(self, operation: RegisterBrokerOperation) -> None:
        broker = self._brokers[operation.broker]
        if operation.ended is not ShutdownKind.CLEAN:
            for history in self.histories.values():
                if operation.ended is ShutdownKind.LOST or not history.guarantees.synced:
                    history.losers.add(broker.name)  # this shutdown may have lost data, so assume that it did
        if broker.incarnation == operation.incarnation:
            for where, history in self.histories.items():
                log = broker.logs.get(where)
                if log is None or not log.lost:
                    history.doubtful.discard(broker.name)
                    history.lost_synced.discard(broker.name)

    def _changed(
        self,
        where: PartitionKey,
        history: PartitionHistory,
        before: PartitionRecord | None,
        after: PartitionRecord,
    ) -> None:
        if bool(after.isr) != bool(after.leader) or after.leader not in (*after.isr, ""):
            self.fail(f"J-11: the leader {after.leader!r} is inconsistent with the ISR {after.isr}")
        if before is not None and after.leader and after.leader_epoch > before.leader_epoch:
            history.choice = {name for name in before.isr if self.truth.registry.alive(name)} | history.stated
            history.stated = set()
        if after.unclean_epoch > history.unclean:
            self.unclean += 1
            history.unclean = after.unclean_epoch
            allowed = history.guarantees.unclean_election or history.forced
            if history.exposed and len(history.losers) < history.copies and not allowed:
                self.fail(
                    f"J-01: unclean election although only {history.losers} lost data: {before}, {after}"
                )
        self._members(where, history, after)

    def _recovered(self, where: PartitionKey, before: PartitionRecord, after: PartitionRecord) -> None:
        """Check that an unclean election among the replicas in `last_known` picks the most complete log."""
        if after.unclean_epoch == before.unclean_epoch or after.leader not in before.last_known:
            return
        if self.histories[where].forced:
            return  # a forced election does not wait for all last known replicas
        ends = {
            name: (log.last_epoch, log.next_offset)
            for name in before.last_known
            if (log := self._brokers[name].logs.get(where)) is not None and not log.lost
        }
        if after.leader in ends and max(ends.values()) > ends[after.leader]:
            self.fail(f"J-01: {after.leader} was elected, but is not the most complete replica of {ends}")

    def _members(self, where: PartitionKey, history: PartitionHistory, partition: PartitionRecord) -> None:
        """Check that in-sync and eligible replicas have everything committed."""
        if history.losses_unknown or not history.exposed:
            return
        last = len(history.exposed) - 1
        for name in (*partition.isr, *partition.elr):
            broker = self._brokers[name]
            log = broker.logs.get(where)
            if name in history.lost_synced or name in history.unaware or log is None:
                continue
            sound = name in history.doubtful or log.record(last) == history.exposed[last]
            if not sound and history.unaware and not self._is_there(where, last):
                raise UndetectableLossError(
                    f"silent data loss: {name} leads, and no running broker has offset {last}"
                )
            if not sound and last >= log.start_offset:
                self.fail(f"J-11: {name} is in sync or eligible and lacks {last}: {partition}")
            if history.guarantees.synced and broker.durable_end(where) <= last:
                self.fail(f"J-11: {name} is in sync or eligible but has not synced {last}: {partition}")

    def agreed(self, brokers: Sequence[CheckableBrokerProtocol]) -> None:
        """At the end, check that all brokers have equal states, and that a snapshot restores them."""
        copy = ClusterState()
        expected = self.truth.snapshot()
        copy.restore(expected)
        if copy.snapshot() != expected:
            self.fail("J-20: restoring a snapshot gives a different state")
        for broker in brokers:
            if broker.machine.cluster.snapshot() != expected:
                self.fail(f"J-20: the metadata of {broker.name} differs from the committed metadata")
        self._groups()

    def _groups(self) -> None:
        for group in self.truth.groups.values():
            seen = set()
            for member in group.members.values():
                for stream, partitions in member.share.items():
                    for partition in partitions:
                        if (stream, partition) in seen:
                            self.fail(
                                f"J-19: {stream} {partition} belongs to two members of {group.group_id}"
                            )
                        seen.add((stream, partition))

    # ---- disks ----

    def gone(self, broker: CheckableBrokerProtocol, *, power: bool) -> None:
        """Handle the death of a broker. After a power loss, mark its logs as possibly incomplete."""
        if not power:
            return
        for where, log in broker.logs.items():
            history = self.histories[where]
            history.doubtful.add(broker.name)
            history.power_lost = history.power_lost or log.unsynced

    def lost_synced(self, broker: CheckableBrokerProtocol, where: PartitionKey) -> None:
        """Record that a replica has lost synced data, which its broker will detect."""
        history = self.histories[where]
        for names in (history.doubtful, history.lost_synced, history.losers):
            names.add(broker.name)
        history.power_lost = True

    def shortened(self, broker: CheckableBrokerProtocol, where: PartitionKey) -> None:
        """Record that a log was truncated without its broker noticing."""
        history = self.histories[where]
        history.unaware.add(broker.name)
        history.losers.add(broker.name)
        history.power_lost = True

    # ---- logs ----

    def leads(self, replica: CheckableReplicaProtocol, leader: LeaderStateMachine) -> None:
        """Check that a new leader is the only one in its epoch, and has every committed record."""
        name = replica.broker.name
        history = replica.history
        if history.appenders.setdefault(leader.epoch, name) != name:
            self.fail(
                f"J-10: {name} leads in epoch {leader.epoch}, and so does {history.appenders[leader.epoch]}"
            )
        history.leader_starts.append((leader.epoch, self._world.scheduler.now))
        replica.exposed = leader.high_watermark
        log = replica.log
        exposed = history.exposed
        if history.losses_unknown and leader.epoch >= history.unclean:
            history.given_up = history.unclean
            history.losers.discard(name)
            keep = min(len(exposed), log.next_offset)
            while keep > log.start_offset and log.record(keep - 1) != exposed[keep - 1]:
                keep -= 1
            del exposed[keep:]
            history.acked = {offset: record for offset, record in history.acked.items() if offset < keep}
        last = len(exposed) - 1
        # False if a leader of a later epoch has already started.
        newest = leader.epoch > max((epoch for epoch, _ in history.leader_starts[:-1]), default=0)
        sound = history.losses_unknown or last < log.start_offset or log.record(last) == exposed[last]
        misled = newest and not sound and name in history.unaware
        if misled and (history.moved or not self._could_lead(replica, last)):
            raise UndetectableLossError(
                f"silent data loss: {name} leads, and no running broker has offset {last}"
            )
        if sound:
            history.unaware.discard(name)
        if newest and not sound:
            self.fail(f"J-07: {name} leads in epoch {leader.epoch} and lacks {last}, which was committed")

    def _is_there(self, where: PartitionKey, offset: int) -> bool:
        """Whether a running broker that could be elected (it is not fenced) has this committed record."""
        alive = self.truth.registry.alive
        there = (each for name, each in self._brokers.items() if each.host.runs and alive(name))
        logs = (each.logs.get(where) for each in there)
        return any(
            log is not None and log.record(offset) == self.histories[where].exposed[offset] for log in logs
        )

    def stated(self, where: PartitionKey, name: str) -> None:
        """Record that the controller has received the log end of a replica of a leaderless partition."""
        if where in self.histories:
            self.histories[where].stated.add(name)

    def _could_lead(self, replica: CheckableReplicaProtocol, last: int) -> list[str]:
        """Return the candidates of the last election that have every committed record up to `last`."""
        history = replica.history
        where = replica.where
        logs = {name: self._brokers[name].logs.get(where) for name in history.choice}
        return [
            name
            for name, log in logs.items()
            if log is not None
            and last < log.next_offset
            and log.record(last) in (history.exposed[last], None)
        ]

    def appended(self, replica: CheckableReplicaProtocol, batch: SimulatedBatch, *, led: bool) -> None:
        """Check a batch that was appended to a log. `led` is true if the replica is the leader."""
        name = replica.broker.name
        history = replica.history
        log = replica.log
        if led and history.appenders.get(batch.epoch) != name:
            self.fail(f"J-10: {name} appends in epoch {batch.epoch} of {history.appenders.get(batch.epoch)}")
        before = log.record(batch.first - 1)
        previous = before[0] if before is not None else -1
        for offset, record in enumerate(batch.records, batch.first):
            known = history.written.setdefault((batch.epoch, offset), (record, previous))
            other = -1 not in (known[1], previous) and known[1] != previous
            if known[0] != record or other:
                self.fail(
                    f"J-06: {name} has {(record, previous)} at {offset} in epoch {batch.epoch}, not {known}"
                )
            previous = batch.epoch

    def cuts(self, replica: CheckableReplicaProtocol, offset: int) -> None:
        """Check a truncation by a follower, or the removal of its log."""
        history = replica.history
        log = replica.log
        if replica.epoch < history.unclean or history.losses_unknown or history.unclean > log.last_epoch:
            return
        after = self.partitions.get(replica.where)
        relied = after is None or replica.broker.name in (*after.isr, *after.elr)
        if after is not None and replica.epoch < after.leader_epoch and not relied:
            return  # the replica follows a deposed leader, and the new leader does not rely on it
        end = min(len(history.exposed), log.next_offset)
        for at in range(max(offset, log.start_offset), end):
            if log.record(at) == history.exposed[at]:
                self.fail(f"J-14: {replica.broker.name} truncates {at}, which was committed")

    def check_watermark(self, replica: CheckableReplicaProtocol) -> None:
        """Check a replica's high watermark after any step that may have moved it."""
        role = replica.role
        assert role is not None
        mark = role.high_watermark
        log = replica.log
        if mark >= log.next_offset:
            self.fail(f"J-15: {replica.broker.name} exposes {mark}, its log ends at {log.next_offset}")
        history = replica.history
        if isinstance(role, LeaderStateMachine):
            if mark < replica.exposed:
                self.fail(
                    f"J-07: {replica.broker.name} lowers its watermark from {replica.exposed} to {mark}"
                )
            replica.exposed = mark
        if mark < 0 or role.epoch < history.unclean or history.losses_unknown:
            return
        exposed = history.exposed
        if isinstance(role, LeaderStateMachine) and mark >= len(exposed):
            self._exposes(replica, role, history, mark)
        elif isinstance(role, FollowerStateMachine) and not role.readable:
            return
        if mark >= len(exposed):
            self.fail(
                f"J-15: {replica.broker.name} exposes {mark}, beyond the last commit {len(exposed) - 1}"
            )
        if mark >= log.start_offset and log.record(mark) != exposed[mark]:
            self.fail(
                f"J-05: {replica.broker.name} exposes {log.record(mark)} at {mark}, not {exposed[mark]}"
            )

    def _exposes(
        self,
        replica: CheckableReplicaProtocol,
        leader: LeaderStateMachine,
        history: PartitionHistory,
        mark: int,
    ) -> None:
        required = leader.isr.required(history.guarantees)
        history.copies = min(history.copies, required)
        if len(leader.isr.committed) < required:
            self.fail(f"J-12: {mark} is committed although the ISR is only {leader.isr.committed}")
        history.exposed += replica.log.records(len(history.exposed), mark + 1)
        partition = self.partitions[replica.where]
        self._members(replica.where, history, partition)
        # A replica may have acked the record and then lost it. So every replica that may have lost data
        # counts as having the record.
        have = len(
            lost := history.doubtful | history.unaware | (set(leader.isr.committed) - set(partition.isr))
        )
        for name, broker in self._brokers.items():
            log = broker.logs.get(replica.where)
            if name not in lost and log is not None and log.record(mark) == history.exposed[mark]:
                have += 1
        if have < required:
            self.fail(f"J-12: {mark} is committed, but only {have} replicas have it")

    def answered(
        self,
        replica: CheckableReplicaProtocol,
        leader: LeaderStateMachine,
        fetch: FetchPosition,
        answer: FetchResponse,
        before: object,
    ) -> None:
        """Check a leader's response to a fetch. `before` is the `follower_state` from before the fetch."""
        name = replica.broker.name
        after = follower_state(leader, fetch.broker)
        stated = (fetch.broker_epoch, fetch.session, fetch.next_offset)
        if isinstance(answer, FetchFencedResponse):
            if before != after:
                self.fail(
                    f"J-13: a fenced fetch changed the follower state of {name} from {before} to {after}"
                )
            if answer.reason is FenceReason.NOT_LEADING and fetch.leader_epoch > leader.epoch:
                self.fail(f"J-13: {name} in epoch {leader.epoch} answers NOT_LEADING to the newer {fetch}")
            return
        newest = replica.fetches.get(fetch.broker, (0, 0, 0))
        if fetch.leader_epoch != leader.epoch or stated[:2] < newest[:2] or stated < newest:
            self.fail(f"J-13: {name} in epoch {leader.epoch} accepts the outdated {fetch} after {newest}")
        replica.fetches[fetch.broker] = (
            stated if isinstance(answer, FetchAcceptedResponse) else (*stated[:2], 0)
        )
        has_all = isinstance(answer, FetchAcceptedResponse) and fetch.next_offset >= len(
            replica.history.exposed
        )
        # A fetch that was sent before the follower lost data and restarted proves nothing.
        broker = self._brokers[fetch.broker]
        if has_all and fetch.broker_epoch == broker.epoch:
            has_synced = broker.durable_end(replica.where) >= len(replica.history.exposed)
            if has_synced or not replica.history.guarantees.synced:
                replica.history.unaware.discard(fetch.broker)
        progress = leader.followers[fetch.broker]
        if isinstance(answer, FetchAcceptedResponse) and progress.next_offset != fetch.next_offset:
            self.fail(f"J-11: {name} records the position {progress.next_offset} for {fetch}")

    # -- leases

    def fenced(self, name: str, epoch: int) -> None:
        """Check that the lease of a fenced broker has expired, unless the broker is shutting down."""
        broker = self._brokers[name]
        if broker.epoch == epoch and not broker.leaving and broker.lease.until > broker.now:
            self.fail(f"J-03: {name} is fenced at {broker.now}, its lease lasts until {broker.lease.until}")

    def leased(self, broker: CheckableBrokerProtocol) -> None:
        """Check a confirmed heartbeat: the broker must not be declared dead before its lease ends."""
        record = self.truth.brokers.get(broker.name)
        if record is None or record.epoch != broker.epoch or record.alive or broker.leaving:
            return
        if broker.lease.until > broker.now:
            self.fail(f"J-03: {broker.name} is fenced, and gets a lease until {broker.lease.until}")

    # ---- clients ----

    def acks(
        self, replica: CheckableReplicaProtocol, offset: int, record: int, policy: str, expected: int
    ) -> None:
        """Check an ack of a leader."""
        leader = replica.role
        history = replica.history
        name = replica.broker.name
        assert isinstance(leader, LeaderStateMachine)
        if expected not in (-1, offset):
            self.fail(f"J-16: {name} acks {record} at {offset}, but the expected offset was {expected}")
        epoch = leader.epoch
        if policy == "all":
            if epoch < history.unclean and history.guarantees.unclean_election:
                self.fail(
                    f"J-01: {name} acks {offset} in epoch {epoch}, after the unclean election "
                    f"{history.unclean}"
                )
            if epoch < history.unclean or history.losses_unknown:
                return
            if offset >= len(history.exposed) or history.exposed[offset][1] != record:
                self.fail(f"J-01: {name} acks {record} at {offset}, which is not committed there")
            if history.acked.setdefault(offset, record) != record:
                self.fail(f"J-02: {offset} is acked for {record}, and was for {history.acked[offset]}")
            return
        if replica.log.record(offset) not in ((epoch, record), None):
            self.fail(f"J-02: {name} acks {record} at {offset}, where it has {replica.log.record(offset)}")
        if history.by_leader.setdefault((offset, epoch), record) != record:
            self.fail(f"J-02: offset {offset} of epoch {epoch} is acked for {record} and another record")
        if history.guarantees.synced and replica.broker.durable_end(replica.where) <= offset:
            self.fail(f"J-03: {name} acks {offset} alone, before syncing it")
        now = self._world.scheduler.now
        later = next((when for other, when in history.leader_starts if other > epoch), now)
        committed = offset < len(history.exposed) and history.exposed[offset] == (epoch, record)
        if now > later + self._lease and epoch >= history.unclean and not committed:
            self.fail(f"J-03: {name} acks alone in epoch {epoch}, {now - later} us after another led")

    def committed(self, where: PartitionKey) -> int:
        """Return the number of committed records of a partition."""
        return len(self.histories[where].exposed)

    def may_be_removed(self, where: PartitionKey, record: int) -> bool:
        """Whether retention has removed this record on some broker, so that a cursor read may miss it."""
        exposed = self.histories[where].exposed
        offset = next((at for at, (_, each) in enumerate(exposed) if each == record), None)
        if offset is None:
            return True  # an unclean election has removed the record from the committed log
        logs = [broker.logs.get(where) for broker in self._brokers.values()]
        return any(log is not None and log.start_offset > offset for log in logs)

    def newest(self, replica: CheckableReplicaProtocol, committed: int) -> None:
        """Check that a cursor read is not stale.

        `committed` is the number of records that were committed when the read arrived.
        """
        role = replica.role
        history = replica.history
        assert role is not None
        if role.epoch < history.unclean or history.losses_unknown:
            return
        if role.high_watermark + 1 < min(committed, len(history.exposed)):
            self.fail(
                f"J-18: {replica.broker.name} serves up to {role.high_watermark} of {committed} records"
            )

    def read(self, replica: CheckableReplicaProtocol, start: int, records: list[tuple[int, int]]) -> None:
        """Check that the records that a client reads from offset `start` on are the committed ones."""
        role = replica.role
        history = replica.history
        assert role is not None
        if role.epoch < history.unclean or history.losses_unknown:
            return
        self.reads += len(records)
        if history.exposed[start : start + len(records)] != records:
            self.fail(f"J-05: {replica.broker.name} serves uncommitted records {records} from offset {start}")

    # ---- end of a run ----

    def kept(self, where: PartitionKey, brokers: Sequence[CheckableBrokerProtocol]) -> None:
        """Check that all replicas have everything committed and acked, and nothing else."""
        history = self.histories[where]
        end = len(history.exposed)
        for broker in brokers:
            log = broker.logs[where]
            if log.next_offset != end:
                self.fail(f"J-06: the log of {broker.name} ends at {log.next_offset}, committed is {end}")
            start = log.start_offset
            if list(log.records(start, end)) != history.exposed[start:end]:
                self.fail(f"J-06: the log of {broker.name} differs from the committed log")
        for offset, record in history.acked.items():
            if history.exposed[offset][1] != record:
                self.fail(f"J-08: {record}, acked at {offset}, is missing")
        self.lost_by_leaders(history)

    def lost_by_leaders(self, history: PartitionHistory) -> None:
        """Check that a record acked by the leader alone is lost only after a leader change or data loss."""
        for (offset, epoch), record in history.by_leader.items():
            if offset < len(history.exposed) and history.exposed[offset] == (epoch, record):
                continue
            self.lost += 1
            if max(history.appenders) <= epoch and not history.power_lost:
                self.fail(f"J-03: {record}, acked at {offset} by the leader of {epoch}, is lost")


def follower_state(leader: LeaderStateMachine, name: str) -> object:
    """Return the leader's high watermark and its view of one follower, for comparisons."""
    progress = leader.followers.get(name)
    if progress is None:
        return leader.high_watermark
    return (
        leader.high_watermark,
        progress.broker_epoch,
        progress.session,
        progress.verified,
        progress.next_offset,
        progress.synced_offset,
    )


def durable_end(records: Sequence[Any], *, torn: bool) -> int:
    """Return the end offset of a log from the durable records of its file.

    With `torn`, the log ends at the first damaged record, as it does after a power loss.
    """
    end = next((at for at, record in enumerate(records) if record is DAMAGED), -1) if torn else -1
    if not records or end == 0:
        return 0
    value = records[end - 1 if end > 0 else -1][0]
    return value.next_offset if isinstance(value, SimulatedBatch) else int(value)


def _same(one: Outcome | MetadataError, other: Outcome | MetadataError) -> bool:
    if isinstance(one, MetadataError) and isinstance(other, MetadataError):
        return one.text == other.text
    return one == other
