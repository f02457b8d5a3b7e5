"""The properties that are checked at each step of a simulated cluster.

They are the invariants J-01 to J-22 that fault injection checks too. The checks see everything, including
what no broker knows: the agreed metadata (`truth`), all logs and all disks. Most of them start from what a
leader has shown to be committed. From then on, every log that may count must contain it, and every reader
there must get it.

| name | where |
|---|---|
| J-01, J-05, J-07 | `leads`, `looked`: what was exposed stays, and every leader has it |
| J-02, J-12 | `acks`, `_exposes`: an offset is acked for one message; nothing is committed by too few |
| J-03 | `lost_by_leaders`: what a leader acked alone is lost only with its leadership, or power |
| | `fenced`, `leased`, `acks`: another is made for its silence when its lease is over |
| J-04, J-05, J-15, J-17 | `reads` here, and the consumer, which goes on behind what it has read |
| J-06, J-10 | `appended`: records of the same epoch and offset are the same, and so is what is before them |
| J-08, J-09 | `kept`, and who publishes: what was acked is there, and in the order of sending |
| | `cluster_copies`: a message that was sent again is there once, and a lane has its order |
| J-11 | `_members`: who is in sync, or eligible, has everything that is committed, on disk if that counts |
| J-13 | `answered`: what is old is fenced, and what is fenced changes nothing |
| J-14 | `cuts`: nothing exposed is cut off |
| J-16 | `acks`: who expects an offset gets it, or nothing |
| J-18 | `newest`, and the client of cursors |
| J-19 | `_groups`: a partition belongs to one member at most |
| J-20 | `entry`, `agreed`: an operation has the same outcome on every broker |
| J-21, J-22 | the run (`cluster.py`) |

Losses through an unclean election are permitted. They are counted, and each must have a cause.

Invariant: the checks never change what a broker does.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from liftbridge.core.metadata.broker_operations import Ended, FenceBroker, RegisterBroker, WithdrawReplicas
from liftbridge.core.metadata.model import Guarantees, Partition, PartitionKey
from liftbridge.core.metadata.operations import DeleteStream, Operation
from liftbridge.core.metadata.replica_operations import AlterIsr, ChangeLeaders
from liftbridge.core.metadata.state import ClusterState, Outcome
from liftbridge.core.replication.follower import Follower
from liftbridge.core.replication.leader import Leader
from liftbridge.core.replication.messages import Accepted, Answer, Fence, Fenced, FetchPosition
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.sim.cluster.copies import Committed
from liftbridge.sim.cluster.replica_log import Stored
from liftbridge.sim.disk import DAMAGED
from liftbridge.sim.world import Violation, World

if TYPE_CHECKING:
    from liftbridge.sim.cluster.broker import Broker
    from liftbridge.sim.cluster.replica import Replica


class Story:
    """The history of a partition.

    Attributes:
        guarantees: those of its stream.
        copies: how many replicas have at least had each committed message.
        exposed: epoch and record of committed offsets.
        once: the committed messages that must not be stored again.
        acked: records that were acked as committed, by offset.
        by_leader: records that only a leader has acked, by offset and epoch.
        appenders: the leader of each epoch.
        made: when the leader of each epoch started to act, in order.
        written: record, and epoch of the previous record, by epoch and offset.
        doubtful: brokers that may lack messages and whose loss is not in the metadata yet.
        robbed: brokers whose disk has lost synced data, not in the metadata yet.
        unaware: brokers whose log has silently lost its end.
        stated: the positions that were reported since the partition lost its leader.
        choice: the candidates at the last election.
        moved: whether the last leader was replaced while it was alive. Servers hand over their messages
            first, which the simulation leaves out.
        losers: brokers that have lost data since they were in sync.
        unclean: leader epoch of the last unclean election; `given_up`: the last one whose losses are known.
        power_lost: whether an unsynced log has ever lost data.
    """

    def __init__(self, guarantees: Guarantees) -> None:
        self.guarantees = guarantees
        self.copies = guarantees.min_isr
        self.exposed: list[tuple[int, int]] = []
        self.once = Committed()
        self.acked: dict[int, int] = {}
        self.by_leader: dict[tuple[int, int], int] = {}
        self.appenders: dict[int, str] = {}
        self.made: list[tuple[int, int]] = []
        self.written: dict[tuple[int, int], tuple[int, int]] = {}
        self.doubtful: set[str] = set()
        self.robbed: set[str] = set()
        self.unaware: set[str] = set()
        self.stated: set[str] = set()
        self.choice: set[str] = set()
        self.moved = False
        self.losers: set[str] = set()
        self.unclean = 0
        self.given_up = 0
        self.power_lost = False

    @property
    def losses_unknown(self) -> bool:
        """Whether the losses of an unclean election are not known yet."""
        return self.given_up < self.unclean


class HopelessError(Exception):
    """A disk has lost data, and no complete replica returned in time. No server could have known it."""


class ClusterChecks:
    """All claims that were made in a run.

    Attributes:
        truth: the committed metadata.
        partitions: the existing partitions.
        stories: the histories of all partitions, including deleted ones.
        unclean: number of unclean elections.
        lost: number of lost messages that only a leader had acked.
        reads: number of records read.
        copies: number of acked messages that were not stored again.
        direct: number of messages that leaders have taken directly.
    """

    def __init__(self, world: World, lease: int) -> None:
        self.truth = ClusterState()
        self.stories: dict[PartitionKey, Story] = {}
        self.unclean = 0
        self.lost = 0
        self.reads = 0
        self.copies = 0
        self.direct = 0
        self._world = world
        self._lease = lease
        self._brokers: dict[str, Broker] = {}
        self._index = 0
        self._outcomes: dict[int, Outcome | MetadataError] = {}
        self.partitions: dict[PartitionKey, Partition] = {}

    def begin(self, state: bytes, index: int, brokers: dict[str, Broker]) -> None:
        """Start with this metadata, applied up to the given index."""
        self.truth.restore(state)
        self._index = index
        self._brokers = brokers
        self._look_at_partitions(None)

    def fail(self, what: str) -> None:
        """Raise a Violation."""
        raise Violation(what)

    # -- the metadata

    def entry(self, index: int, operation: Operation, outcome: Outcome | MetadataError) -> None:
        """Check an operation that a broker has applied."""
        if index <= self._index:
            if not _same(self._outcomes[index], outcome):
                self.fail(
                    f"J-20: {operation} at {index} has become {self._outcomes[index]} and then {outcome}"
                )
            return
        self._index = index
        try:
            self.truth.apply(index, operation)
        except MetadataError:
            pass
        else:
            self._look_at_partitions(operation)
        self._outcomes[index] = outcome

    def _look_at_partitions(self, operation: Operation | None) -> None:
        if isinstance(operation, FenceBroker):
            self.fenced(operation.broker, operation.broker_epoch)
        elif isinstance(operation, RegisterBroker):
            self._registered(operation)
        elif isinstance(operation, WithdrawReplicas) and operation.lost:
            for where in operation.replicas:
                self.stories[where].doubtful.discard(operation.broker)
                self.stories[where].robbed.discard(operation.broker)
        elif isinstance(operation, DeleteStream):
            for where in [where for where in self.partitions if where[0] == operation.stream_id]:
                del self.partitions[where]
        for stream in self.truth.streams.values():
            for partition in stream.partitions:
                where = (stream.stream_id, partition.id)
                before = self.partitions.get(where)
                if before is partition:
                    continue
                self.partitions[where] = partition
                story = self.stories.get(where)
                if story is None:
                    story = self.stories[where] = Story(stream.guarantees)
                if before is not None:
                    new = set(partition.replicas) - set(before.replicas)
                    if not new <= {*partition.adding, *partition.isr}:
                        self.fail(f"J-11: {partition} has got {new}, which are not in sync")
                if before is not None and isinstance(operation, AlterIsr):
                    story.losers -= set(partition.isr) - set(before.isr)
                    missing = set(before.adding) - set(partition.isr)
                    if missing and not partition.adding:
                        self.fail(f"J-11: {before} has moved, and {missing} are not in sync")
                if before is not None and before.leader_epoch != partition.leader_epoch:
                    by_hand = isinstance(operation, ChangeLeaders)
                    story.moved = by_hand and self.truth.registry.alive(before.leader)
                if before is not None and isinstance(operation, ChangeLeaders):
                    self._recovered(where, before, partition)
                self._changed(where, story, before, partition)
        if isinstance(operation, RegisterBroker):
            # Also if nothing has changed, because the loss of a disk may only be known now.
            for where, partition in self.partitions.items():
                self._members(where, self.stories[where], partition)

    def _registered(self, operation: RegisterBroker) -> None:
        broker = self._brokers[operation.broker]
        if operation.ended is not Ended.CLEAN:
            for story in self.stories.values():
                if operation.ended is Ended.LOST or not story.guarantees.synced:
                    story.losers.add(broker.name)  # as far as this can be known
        if broker.incarnation == operation.incarnation:
            for where, story in self.stories.items():
                log = broker.logs.get(where)
                if log is None or not log.lost:
                    story.doubtful.discard(broker.name)
                    story.robbed.discard(broker.name)

    def _changed(self, where: PartitionKey, story: Story, before: Partition | None, after: Partition) -> None:
        if bool(after.isr) != bool(after.leader) or after.leader not in (*after.isr, ""):
            self.fail(f"J-11: led by {after.leader!r}, in sync are {after.isr}")
        if before is not None and after.leader and after.leader_epoch > before.leader_epoch:
            story.choice = {name for name in before.isr if self.truth.registry.alive(name)} | story.stated
            story.stated = set()
        if after.unclean_epoch > story.unclean:
            self.unclean += 1
            story.unclean = after.unclean_epoch
            if story.exposed and len(story.losers) < story.copies and not story.guarantees.unclean_election:
                self.fail(
                    f"J-01: an unclean election when {story.losers} lost something: {before}, now {after}"
                )
        self._members(where, story, after)

    def _recovered(self, where: PartitionKey, before: Partition, after: Partition) -> None:
        """Check that the most complete replica leads if all incomplete ones were asked."""
        if after.unclean_epoch == before.unclean_epoch or after.leader not in before.last_known:
            return
        ends = {
            name: (log.last_epoch, log.next_offset)
            for name in before.last_known
            if (log := self._brokers[name].logs.get(where)) is not None and not log.lost
        }
        if after.leader in ends and max(ends.values()) > ends[after.leader]:
            self.fail(f"J-01: {after.leader} leads for want of anybody with everything, and they have {ends}")

    def _members(self, where: PartitionKey, story: Story, partition: Partition) -> None:
        """Check that in-sync and eligible replicas have everything committed."""
        if story.losses_unknown or not story.exposed:
            return
        last = len(story.exposed) - 1
        for name in (*partition.isr, *partition.elr):
            broker = self._brokers[name]
            log = broker.logs.get(where)
            if name in story.robbed or name in story.unaware or log is None:
                continue
            sound = name in story.doubtful or log.record(last) == story.exposed[last]
            if not sound and story.unaware and not self._is_there(where, last):
                raise HopelessError(f"{name} leads, and nobody who has {last} is there")
            if not sound and last >= log.start_offset:
                self.fail(f"J-11: {name} is in sync or eligible and lacks {last}: {partition}")
            if story.guarantees.synced and broker.durable_end(where) <= last:
                self.fail(f"J-11: {name} is in sync or eligible and has not {last} on disk: {partition}")

    def agreed(self, brokers: list[Broker]) -> None:
        """At the end, check that all brokers have equal states, and that a snapshot restores them."""
        copy = ClusterState()
        expected = self.truth.snapshot()
        copy.restore(expected)
        if copy.snapshot() != expected:
            self.fail("J-20: a snapshot restored is another state")
        for broker in brokers:
            if broker.machine.cluster.snapshot() != expected:
                self.fail(f"J-20: {broker.name} has another state")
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

    def gone(self, broker: Broker, *, power: bool) -> None:
        """A process has ended, perhaps with its machine."""
        if not power:
            return
        for where, log in broker.logs.items():
            story = self.stories[where]
            story.doubtful.add(broker.name)
            story.power_lost = story.power_lost or log.unsynced

    def robbed(self, broker: Broker, where: PartitionKey) -> None:
        """A disk has lost synced data."""
        story = self.stories[where]
        for names in (story.doubtful, story.robbed, story.losers):
            names.add(broker.name)
        story.power_lost = True

    def shortened(self, broker: Broker, where: PartitionKey) -> None:
        """A log has silently lost its end."""
        story = self.stories[where]
        story.unaware.add(broker.name)
        story.losers.add(broker.name)
        story.power_lost = True

    # ---- logs ----

    def leads(self, replica: Replica, leader: Leader) -> None:
        """A leader has started to act."""
        name = replica.broker.name
        story = replica.story
        if story.appenders.setdefault(leader.epoch, name) != name:
            self.fail(
                f"J-10: {name} leads in epoch {leader.epoch}, and so does {story.appenders[leader.epoch]}"
            )
        story.made.append((leader.epoch, self._world.scheduler.now))
        replica.exposed = leader.high_watermark
        log, exposed = replica.log, story.exposed
        if story.losses_unknown and leader.epoch >= story.unclean:
            story.given_up = story.unclean
            story.losers.discard(name)
            keep = min(len(exposed), log.next_offset)
            while keep > log.start_offset and log.record(keep - 1) != exposed[keep - 1]:
                keep -= 1
            del exposed[keep:]
            story.once.truncate(keep)
            story.acked = {offset: record for offset, record in story.acked.items() if offset < keep}
        last = len(exposed) - 1
        newest = leader.epoch > max((epoch for epoch, _ in story.made[:-1]), default=0)  # not a late one
        sound = story.losses_unknown or last < log.start_offset or log.record(last) == exposed[last]
        misled = newest and not sound and name in story.unaware
        if misled and (story.moved or not self._could_lead(replica, last)):
            raise HopelessError(f"{name} leads, and nobody who has {last} is there")
        if sound:
            story.unaware.discard(name)
        if newest and not sound:
            self.fail(f"J-07: {name} leads in epoch {leader.epoch} and lacks {last}, which was committed")

    def _is_there(self, where: PartitionKey, offset: int) -> bool:
        """Whether a running broker has this committed record. One that is cut off and declared dead cannot
        report it."""
        alive = self.truth.registry.alive
        there = (each for name, each in self._brokers.items() if each.host.runs and alive(name))
        logs = (each.logs.get(where) for each in there)
        return any(
            log is not None and log.record(offset) == self.stories[where].exposed[offset] for log in logs
        )

    def stated(self, where: PartitionKey, name: str) -> None:
        """The controller receives the position of a replica of a partition without leader."""
        if where in self.stories:
            self.stories[where].stated.add(name)

    def _could_lead(self, replica: Replica, last: int) -> list[str]:
        """Return the brokers that have everything committed up to `last` and could have been elected
        instead."""
        story, where = replica.story, replica.where
        logs = {name: self._brokers[name].logs.get(where) for name in story.choice}
        return [
            name
            for name, log in logs.items()
            if log is not None and last < log.next_offset and log.record(last) in (story.exposed[last], None)
        ]

    def appended(self, replica: Replica, batch: Stored, *, led: bool) -> None:
        """A batch was appended to a log; `led`: by its leader."""
        name, story, log = replica.broker.name, replica.story, replica.log
        if led and story.appenders.get(batch.epoch) != name:
            self.fail(f"J-10: {name} appends in epoch {batch.epoch} of {story.appenders.get(batch.epoch)}")
        before = log.record(batch.first - 1)
        previous = before[0] if before is not None else -1
        for offset, record in enumerate(batch.records, batch.first):
            known = story.written.setdefault((batch.epoch, offset), (record, previous))
            other = -1 not in (known[1], previous) and known[1] != previous
            if known[0] != record or other:
                self.fail(
                    f"J-06: {name} has {record} behind {previous} at {offset} in {batch.epoch}, not {known}"
                )
            previous = batch.epoch

    def cuts(self, replica: Replica, offset: int) -> None:
        """Check a truncation by a follower, or the removal of its log."""
        story, log = replica.story, replica.log
        if replica.epoch < story.unclean or story.losses_unknown or story.unclean > log.last_epoch:
            return
        after = self.partitions.get(replica.where)
        relied = after is None or replica.broker.name in (*after.isr, *after.elr)
        if after is not None and replica.epoch < after.leader_epoch and not relied:
            return  # it still follows an earlier leader, and a later one has committed without it
        end = min(len(story.exposed), log.next_offset)
        for at in range(max(offset, log.start_offset), end):
            if log.record(at) == story.exposed[at]:
                self.fail(f"J-14: {replica.broker.name} cuts off {at}, which was committed")

    def looked(self, replica: Replica) -> None:
        """Check the high watermark of a role, which may have moved."""
        role = replica.role
        assert role is not None
        mark, log = role.high_watermark, replica.log
        if mark >= log.next_offset:
            self.fail(f"J-15: {replica.broker.name} exposes {mark}, its log ends at {log.next_offset}")
        story = replica.story
        if isinstance(role, Leader):
            if mark < replica.exposed:
                self.fail(f"J-07: {replica.broker.name} exposes {mark}, and has exposed {replica.exposed}")
            replica.exposed = mark
        if mark < 0 or role.epoch < story.unclean or story.losses_unknown:
            return
        exposed = story.exposed
        if isinstance(role, Leader) and mark >= len(exposed):
            self._exposes(replica, role, story, mark)
        elif isinstance(role, Follower) and not role.readable:
            return
        if mark >= len(exposed):
            self.fail(f"J-15: {replica.broker.name} exposes {mark}, committed is up to {len(exposed) - 1}")
        if mark >= log.start_offset and log.record(mark) != exposed[mark]:
            self.fail(
                f"J-05: {replica.broker.name} exposes {log.record(mark)} at {mark}, not {exposed[mark]}"
            )

    def _exposes(self, replica: Replica, leader: Leader, story: Story, mark: int) -> None:
        required = leader.isr.required(story.guarantees)
        story.copies = min(story.copies, required)
        if len(leader.isr.committed) < required:
            self.fail(f"J-12: {mark} is committed, in sync are only {leader.isr.committed}")
        story.once.add(replica.log.between(len(story.exposed), mark + 1))
        story.exposed += replica.log.records(len(story.exposed), mark + 1)
        partition = self.partitions[replica.where]
        self._members(replica.where, story, partition)
        # A replica may have lost the record after it reported it, which the leader may not know yet.
        have = len(lost := story.doubtful | story.unaware | (set(leader.isr.committed) - set(partition.isr)))
        for name, broker in self._brokers.items():
            log = broker.logs.get(replica.where)
            if name not in lost and log is not None and log.record(mark) == story.exposed[mark]:
                have += 1
        if have < required:
            self.fail(f"J-12: {mark} is committed, and {have} replicas have it")

    def answered(
        self, replica: Replica, leader: Leader, fetch: FetchPosition, answer: Answer, before: object
    ) -> None:
        """Check a leader's answer to a fetch position. `before`: the state of the follower that it knew."""
        name, after = replica.broker.name, known(leader, fetch.broker)
        stated = (fetch.broker_epoch, fetch.session, fetch.next_offset)
        if isinstance(answer, Fenced):
            if before != after:
                self.fail(f"J-13: {name} knew {before}, and after a fenced fetch position {after}")
            if answer.reason is Fence.NOT_LEADING and fetch.leader_epoch > leader.epoch:
                self.fail(f"J-13: {name} in {leader.epoch} cannot know that it does not lead {fetch}")
            return
        newest = replica.fetches.get(fetch.broker, (0, 0, 0))
        if fetch.leader_epoch != leader.epoch or stated[:2] < newest[:2] or stated < newest:
            self.fail(f"J-13: {name} in {leader.epoch} takes {fetch}, and had {newest}")
        replica.fetches[fetch.broker] = stated if isinstance(answer, Accepted) else (*stated[:2], 0)
        has_all = isinstance(answer, Accepted) and fetch.next_offset >= len(replica.story.exposed)
        # Until its restart, its reports from before the loss count.
        broker = self._brokers[fetch.broker]
        if has_all and fetch.broker_epoch == broker.epoch:
            has_synced = broker.durable_end(replica.where) >= len(replica.story.exposed)
            if has_synced or not replica.story.guarantees.synced:
                replica.story.unaware.discard(fetch.broker)
        progress = leader.followers[fetch.broker]
        if isinstance(answer, Accepted) and progress.next_offset != fetch.next_offset:
            self.fail(f"J-11: {name} takes {progress.next_offset} for what {fetch} says")

    # -- leases

    def fenced(self, name: str, epoch: int) -> None:
        """A broker is declared dead. Its lease must have ended, unless it requested this."""
        broker = self._brokers[name]
        if broker.epoch == epoch and not broker.leaving and broker.lease.until > broker.now:
            self.fail(f"J-03: {name} is fenced at {broker.now}, its lease lasts until {broker.lease.until}")

    def leased(self, broker: Broker) -> None:
        """Check a confirmed heartbeat: the broker must not be declared dead before its lease ends."""
        record = self.truth.brokers.get(broker.name)
        if record is None or record.epoch != broker.epoch or record.alive or broker.leaving:
            return
        if broker.lease.until > broker.now:
            self.fail(f"J-03: {broker.name} is fenced, and gets a lease until {broker.lease.until}")

    # ---- clients ----

    def acks(self, replica: Replica, offset: int, record: int, policy: str, expected: int) -> None:
        """Check an ack of a leader."""
        leader, story = replica.role, replica.story
        name = replica.broker.name
        assert isinstance(leader, Leader)
        if expected not in (-1, offset):
            self.fail(f"J-16: {name} acks {record} at {offset}, expected was {expected}")
        epoch = leader.epoch
        if policy == "all":
            if epoch < story.unclean and story.guarantees.unclean_election:
                self.fail(
                    f"J-01: {name} acks {offset} in epoch {epoch}, replaced without it by {story.unclean}"
                )
            if epoch < story.unclean or story.losses_unknown:
                return
            if offset >= len(story.exposed) or story.exposed[offset][1] != record:
                self.fail(f"J-01: {name} acks {record} at {offset}, which is not committed there")
            if story.acked.setdefault(offset, record) != record:
                self.fail(f"J-02: {offset} is acked for {record}, and was for {story.acked[offset]}")
            return
        if replica.log.record(offset) not in ((epoch, record), None):
            self.fail(f"J-02: {name} acks {record} at {offset}, where it has {replica.log.record(offset)}")
        if story.by_leader.setdefault((offset, epoch), record) != record:
            self.fail(f"J-02: {offset} of {epoch} is acked for {record} and another")
        if story.guarantees.synced and replica.broker.durable_end(replica.where) <= offset:
            self.fail(f"J-03: {name} acks {offset} alone, and has it not on disk")
        now = self._world.scheduler.now
        later = next((when for other, when in story.made if other > epoch), now)
        committed = offset < len(story.exposed) and story.exposed[offset] == (epoch, record)
        if now > later + self._lease and epoch >= story.unclean and not committed:
            self.fail(f"J-03: {name} acks alone in epoch {epoch}, {now - later} us after another led")

    def committed(self, where: PartitionKey) -> int:
        """Return the number of committed records of a partition."""
        return len(self.stories[where].exposed)

    def may_be_removed(self, where: PartitionKey, record: int) -> bool:
        """Whether retention has removed a committed record on some broker. This does not happen to real
        cursors."""
        exposed = self.stories[where].exposed
        offset = next((at for at, (_, each) in enumerate(exposed) if each == record), None)
        if offset is None:
            return True  # it was lost with the last leader, and is not committed any more
        logs = [broker.logs.get(where) for broker in self._brokers.values()]
        return any(log is not None and log.start_offset > offset for log in logs)

    def newest(self, replica: Replica, committed: int) -> None:
        """Check a read that must be current: the leader must know everything that was committed at the
        request."""
        role, story = replica.role, replica.story
        assert role is not None
        if role.epoch < story.unclean or story.losses_unknown:
            return
        if role.high_watermark + 1 < min(committed, len(story.exposed)):
            self.fail(
                f"J-18: {replica.broker.name} answers up to {role.high_watermark}, {committed} were there"
            )

    def read(self, replica: Replica, start: int, records: list[tuple[int, int]]) -> None:
        """Check committed records that a client receives from an offset on."""
        role, story = replica.role, replica.story
        assert role is not None
        if role.epoch < story.unclean or story.losses_unknown:
            return
        self.reads += len(records)
        if story.exposed[start : start + len(records)] != records:
            self.fail(f"J-05: {replica.broker.name} gives {records} from {start} on, committed was other")

    # ---- end of a run ----

    def kept(self, where: PartitionKey, brokers: list[Broker]) -> None:
        """Check that all replicas have everything committed and acked, and nothing else."""
        story = self.stories[where]
        end = len(story.exposed)
        for broker in brokers:
            log = broker.logs[where]
            if log.next_offset != end:
                self.fail(f"J-06: the log of {broker.name} ends at {log.next_offset}, committed is {end}")
            start = log.start_offset
            if list(log.records(start, end)) != story.exposed[start:end]:
                self.fail(f"J-06: the log of {broker.name} is another")
        for offset, record in story.acked.items():
            if story.exposed[offset][1] != record:
                self.fail(f"J-08: {record}, acked at {offset}, is not there")
        self.lost_by_leaders(story)

    def lost_by_leaders(self, story: Story) -> None:
        """Check records that only a leader has acked: they exist, or the leadership ended or power failed
        since."""
        for (offset, epoch), record in story.by_leader.items():
            if offset < len(story.exposed) and story.exposed[offset] == (epoch, record):
                continue
            self.lost += 1
            if max(story.appenders) <= epoch and not story.power_lost:
                self.fail(f"J-03: {record}, acked at {offset} by the leader of {epoch}, is lost")


def known(leader: Leader, name: str) -> object:
    """Return the committed state of a follower that a leader knows."""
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
    """Return the end of a log on the medium, from the records of its file. `torn`: whether power has
    failed."""
    end = next((at for at, record in enumerate(records) if record is DAMAGED), -1) if torn else -1
    if not records or end == 0:
        return 0
    value = records[end - 1 if end > 0 else -1][0]
    return value.next_offset if isinstance(value, Stored) else int(value)


def _same(one: Outcome | MetadataError, other: Outcome | MetadataError) -> bool:
    if isinstance(one, MetadataError) and isinstance(other, MetadataError):
        return one.text == other.text
    return one == other
