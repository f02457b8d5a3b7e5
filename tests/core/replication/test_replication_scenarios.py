"""Failures of the original server's replication, played event by event.

A name such as `test_r01_...` gives the id of the failure, here W-R01. Two of them need real servers and are
tested in tests/system/clustering: W-R14 in test_cluster.py, W-R16 in test_deposed_leader.py. W-R18 and W-R19
are planted bugs in tests/planted/replication.py.

    W-R01  after two failovers, a returning leader keeps a message that the others lack
    W-R02  a follower that asks before the new leader listens truncates to its old high watermark and
           loses committed messages
    W-R03  a leader that lost power continues in its old epoch and reuses offsets that followers have
    W-R04  a replica that lost messages stays in sync, leads, and makes the others truncate
    W-R05  a server that leads again commits using stale follower positions
    W-R06  the high watermark of a follower is beyond its log, and its readers fail
    W-R07  a follower appends data that is damaged, follows a gap or has the wrong epoch
    W-R08  a follower with more than its leader counts as caught up
    W-R09  a replica enters the ISR without the newest committed messages
    W-R10  under steady load a healthy follower leaves the ISR, because it never has the newest message
    W-R11  an ISR change of a deposed leader removes the new leader
    W-R12  reports about a leader outlive it, and a single one deposes the next
    W-R13  a dead server becomes leader, and the dead previous leader blocks commits for half a minute
    W-R14  a message just below the limit grows when stored, and blocks replication
    W-R15  one lost response costs a follower ten seconds
    W-R16  a deposed leader appends waiting messages after it truncated its log
    W-R18  with fewer in-sync replicas than `minIsr` a leader still commits
    W-R19  a leader that is cut off acks `LEADER` indefinitely

`World` checks its invariants at every step. So a scenario has only the events and the expected result.
"""

from __future__ import annotations

from dataclasses import replace

from world import BROKERS, MAX_LAG, STREAM, World

from liftbridge.core.metadata.broker_operations import ShutdownKind
from liftbridge.core.metadata.controller_decisions import ControllerDecisionMaker
from liftbridge.core.metadata.replica_operations import ElectionMode
from liftbridge.core.metadata.replicas import PartitionChangeRefusal
from liftbridge.core.metadata.stalled import LeaderStall, StalledLeaderTracker
from liftbridge.core.replication.follower import (
    BatchRejectReason,
    FollowerStateMachine,
    ResetLogAction,
    RestartSessionAction,
    TruncateLogAction,
)
from liftbridge.core.replication.leader import LeaderStateMachine
from liftbridge.core.replication.lease import PartitionLeaderLease


def written(world: World, count: int = 10) -> None:
    """Publish records. All replicas get them and learn that they are committed."""
    world.publish(world.partition.leader, count)
    world.pump()


def lead(world: World, name: str, *others: str) -> None:
    """Make `name` the leader, and inform all servers."""
    assert world.transfer(name).refusal is None
    for each in (name, *others):
        world.learn(each)


def equal(world: World) -> bool:
    a, b, c = (world.nodes[name].log.records for name in BROKERS)
    return a == b == c


def test_r01_replicas_are_equal_after_two_failovers():
    world = World(min_isr=1)
    written(world)
    world.publish("a")  # only a has offset 10
    world.crash("a")
    world.fence("a")  # b leads
    assert world.partition.leader == "b"
    world.learn("b")
    world.learn("c")
    world.publish("b", 2)
    world.pump("b", "c")
    lead(world, "c", "b")
    # In the original c would tell a that epoch 1 ends at 10, with a's own 10 in it.
    world.start("a", ShutdownKind.CLEAN)
    world.actions.clear()
    world.pump()
    # a's offset 10 is in one batch of its own.
    assert TruncateLogAction(10) in world.actions
    assert equal(world)
    assert max(world.nodes["a"].log.records) == 11
    world.stabilize()


def test_r02_follower_with_old_high_watermark_keeps_committed_records():
    world = World(min_isr=2)
    written(world)
    world.publish("a")
    while world.send("a", "b") | world.send("a", "c"):
        pass
    for name in ("b", "c"):
        while world.deliver("a", name):
            pass
        while world.deliver(name, "a"):
            pass
    # All have offset 10 and a has committed it; b and c were not told yet.
    assert world.nodes["a"].leader.high_watermark == 10
    assert world.nodes["b"].follower.high_watermark == 9
    world.crash("a")
    world.fence("a")
    leader = world.partition.leader
    other = "c" if leader == "b" else "b"
    # The follower hears first, and asks a leader that does not lead yet.
    world.learn(other)
    world.pump(leader, other)
    assert 10 in world.nodes[other].log.records
    world.learn(leader)
    world.connect(other)
    world.pump(leader, other)
    assert world.nodes[leader].leader.high_watermark == 10
    assert TruncateLogAction(10) not in world.actions
    world.stabilize()


def test_r03_leader_with_lost_tail_starts_a_new_epoch():
    world = World(min_isr=3)
    written(world, 8)
    for name in BROKERS:
        world.sync(name)
    written(world, 2)
    before = world.partition.leader_epoch
    world.crash("a", power=True)  # 8 and 9 are gone there, and acked
    world.start("a", ShutdownKind.UNCLEAN)
    assert world.partition.leader_epoch > before
    assert world.partition.leader != "a"
    assert "a" not in world.partition.isr
    world.unfence("a")
    for name in BROKERS:
        world.learn(name)
    world.publish(world.partition.leader)
    world.pump()
    assert equal(world)
    world.stabilize()
    assert set(world.exposed) == set(range(11))


def test_r03_the_same_broker_leading_again_has_a_new_epoch():
    world = World(min_isr=1)
    written(world)
    for name in ("b", "c"):
        world.crash(name)
        world.fence(name)
    before = world.partition.leader_epoch
    world.crash("a")
    world.start("a", ShutdownKind.CLEAN)
    world.unfence("a")
    assert (world.partition.leader, world.partition.isr) == ("a", ("a",))
    assert world.partition.leader_epoch > before
    world.learn("a")
    world.stabilize()


def test_r04_replica_with_lost_data_leaves_isr():
    world = World(min_isr=2)
    written(world)
    world.crash("b", power=True)
    world.start("b", ShutdownKind.UNCLEAN)
    assert world.partition.isr == ("a", "c")
    world.unfence("b")
    world.crash("a")
    world.fence("a")
    assert world.partition.leader == "c"
    world.stabilize()
    assert set(world.exposed) >= set(range(10))


def test_r04_replaced_disk_is_detected_despite_a_clean_registration():
    world = World(min_isr=2)
    written(world)
    world.crash("c")
    world.fence("c")
    world.learn("a")
    world.crash("b")
    world.wipe("b")
    world.start("b", ShutdownKind.CLEAN)  # what it says is wrong
    world.doubtful.add("b")
    world.unfence("b")
    assert (world.partition.isr, world.partition.elr) == (("a", "b"), ())
    world.learn("a")
    world.learn("b")
    world.deliver("b", "a")
    # It states less than what is committed, so it is neither in sync nor eligible any more.
    assert world.alter_isr("a").refusal is None
    assert (world.partition.isr, world.partition.elr) == (("a",), ())
    world.crash("a")
    world.fence("a")
    assert world.partition.leader == ""
    world.doubtful.discard("b")
    world.stabilize()
    assert set(world.exposed) >= set(range(10))


def test_committed_records_survive_a_crash_of_all_brokers():
    """This holds for each leader and each server that stays down, without an unclean election."""
    for leader in BROKERS:
        for absent in BROKERS:
            world = World(min_isr=1, synced=True)
            if leader != "a":
                lead(world, leader, *(name for name in BROKERS if name != leader))
            written(world)
            for name in BROKERS:
                world.sync(name)
            world.pump()
            for name in BROKERS:
                world.crash(name, power=True)
            for name in BROKERS:
                if name != absent:
                    world.start(name, ShutdownKind.UNCLEAN)
                    world.unfence(name)
            world.fence(absent)
            assert world.partition.leader not in ("", absent)
            assert world.partition.unclean_epoch == 0
            world.stabilize()
            assert set(world.exposed) == set(range(10))


def test_r05_reelected_leader_does_not_reuse_follower_positions():
    world = World(min_isr=2)
    world.publish("a", 3)
    world.pump()
    world.publish("a", 3)
    world.send("a", "b")
    world.send("a", "c")
    for name in ("b", "c"):
        while world.deliver("a", name):
            pass
        while world.deliver(name, "a"):
            pass
    assert world.nodes["a"].leader.high_watermark == 5
    lead(world, "b", "c", "a")
    lead(world, "a")
    again = world.nodes["a"].leader
    assert again.high_watermark == 5
    world.publish("a")
    assert again.commit() == 5
    assert all(not progress.verified for progress in again.followers.values())
    world.learn("b")
    world.pump("a", "b")
    assert again.high_watermark == 5  # c is in sync, and has said nothing
    world.learn("c")
    world.pump()
    assert again.high_watermark == 6
    world.stabilize()


def test_r06_high_watermark_of_a_follower_stops_at_its_log_end():
    world = World(min_isr=1)
    written(world)
    world.crash("b")
    world.fence("b")
    world.learn("a")
    world.publish("a", 5)
    world.pump("a", "c")
    assert world.nodes["a"].leader.high_watermark == 14
    world.start("b", ShutdownKind.CLEAN)
    world.pump("b", "a")
    follower = world.nodes["b"].follower
    assert follower.high_watermark == 14
    assert world.nodes["b"].log.next_offset == 15
    world.crash("b", power=True)
    world.doubtful.discard("b")
    world.start("b", ShutdownKind.UNCLEAN)
    # The leader tells 14 at once; the log has less.
    world.deliver("b", "a")
    world.deliver("a", "b")
    assert world.nodes["b"].follower.high_watermark < world.nodes["b"].log.next_offset < 15
    world.stabilize()


def test_r07_batch_that_does_not_continue_the_log_is_not_appended():
    """The original appends after a gap, and batches of a lower or a future epoch."""
    world = World(min_isr=2)
    written(world)
    follower, log = world.nodes["b"].follower, world.nodes["b"].log
    world.publish("a")
    world.send("a", "b")
    lost, _ = world.links["a", "b"].pop()  # offset 10, which never arrives
    world.publish("a")
    world.send("a", "b")
    behind, _ = world.links["a", "b"].pop()
    (batch,) = lost.batches
    for data, reason in (
        (behind, BatchRejectReason.GAP),
        (replace(lost, batches=(replace(batch, epoch=batch.epoch + 1),)), BatchRejectReason.FUTURE_EPOCH),
        (replace(lost, batches=(replace(batch, epoch=batch.epoch - 1),)), BatchRejectReason.FALLING_EPOCH),
    ):
        session = follower.begin().session
        assert follower.receive(replace(data, session=session)) == RestartSessionAction(reason)
        assert log.next_offset == 10
    world.connect("b")
    world.pump()
    assert equal(world)
    world.stabilize()


def test_r08_follower_ahead_of_leader_is_not_caught_up():
    world = World(min_isr=1)
    written(world)
    world.publish("a", 5)  # only there
    world.fence("a")  # it was cut off, and lives
    world.learn("b")
    world.learn("c")
    world.learn("a")
    leader = world.nodes[world.partition.leader].leader
    world.unfence("a")
    world.learn(leader.broker)
    world.deliver("a", leader.broker)
    assert not leader.followers["a"].verified
    assert leader.followers["a"].last_caught_up == float("-inf")
    assert world.alter_isr(leader.broker) is None
    world.pump()
    assert equal(world)
    world.alter_isr(leader.broker)
    assert set(world.partition.isr) == set(BROKERS)
    world.stabilize()


def test_r09_replica_without_committed_records_does_not_join_isr():
    world = World(min_isr=1)
    written(world)
    world.crash("b")
    world.fence("b")
    world.crash("c")
    world.fence("c")
    world.learn("a")
    world.start("b", ShutdownKind.CLEAN)
    world.unfence("b")
    world.learn("a")
    world.learn("b")
    world.pump("a", "b")  # caught up now, and lately
    world.now += MAX_LAG / 2
    world.publish("a", 100)  # committed by a alone
    assert world.nodes["a"].leader.high_watermark == 109
    world.state_position("b")
    world.deliver("b", "a")
    assert world.alter_isr("a") is None
    world.pump("a", "b")
    assert world.alter_isr("a").refusal is None
    assert world.partition.isr == ("a", "b")
    world.crash("a")
    world.fence("a")
    assert world.partition.leader == "b"
    world.stabilize()
    assert len(world.exposed) == 110


def test_r10_replicas_stay_in_sync_under_continuous_load():
    world = World(min_isr=2)
    for _ in range(100):
        world.now += MAX_LAG / 20
        world.publish("a")
        for name in ("b", "c"):
            world.send("a", name, 1)
            while world.deliver("a", name):
                pass
        # Before what they say arrives there is more again.
        world.publish("a")
        for name in ("b", "c"):
            while world.deliver(name, "a"):
                pass
            world.send("a", name)
            while world.deliver("a", name):
                pass
        world.publish("a")
        for name in ("b", "c"):
            while world.deliver(name, "a"):
                pass
        assert world.alter_isr("a") is None
    assert world.partition.isr == BROKERS
    world.stabilize()


def test_r11_isr_change_of_a_deposed_leader_has_no_effect():
    world = World(min_isr=1)
    written(world)
    world.now += 2 * MAX_LAG
    shrink = world.nodes["a"].leader.propose(world.now)  # of everybody but a
    assert [broker for broker, _ in shrink.isr] == ["a"]
    lead(world, "b")
    before = world.partition
    assert world.decide("a", shrink).refusal is PartitionChangeRefusal.LEADER_EPOCH
    assert world.partition == before
    assert world.partition.isr == BROKERS
    world.stabilize()


def test_r11_isr_change_for_an_outdated_state_has_no_effect():
    world = World(min_isr=1)
    written(world)
    world.now += 2 * MAX_LAG
    shrink = world.nodes["a"].leader.propose(world.now)
    world.crash("c")
    world.fence("c")
    assert world.decide("a", shrink).refusal is PartitionChangeRefusal.PARTITION_EPOCH
    assert world.partition.isr == ("a", "b")
    world.stabilize()


def test_r12_reports_about_earlier_leader_do_not_depose_the_next():
    """Reports depose a leader. A single new report, together with the old ones, must not depose the next."""
    world = World(min_isr=1)
    written(world)
    stalled = StalledLeaderTracker(world.state, session=3.0)

    def says(name: str, leader_epoch: int) -> None:
        stalled.record_report(
            name, world.nodes[name].epoch, {(STREAM, 0): LeaderStall(leader_epoch, True)}, world.now
        )

    first = world.partition.leader_epoch
    says("b", first)
    says("c", first)
    (deposed,) = stalled.poll(world.now)
    world.apply(deposed)
    assert (world.partition.leader, world.partition.isr) == ("b", ("b", "c"))
    for name in ("b", "c", "a"):
        world.learn(name)
    world.pump()
    assert world.alter_isr("b").refusal is None
    before = world.partition
    assert before.isr == BROKERS
    says("a", before.leader_epoch)  # as a glitch of its connection would have it
    says("c", first)  # what it sent before it heard of the new leader
    assert stalled.poll(world.now) == []
    world.apply(deposed)  # and who decided may have sent this twice
    assert world.partition == before
    world.stabilize()


def test_r13_silent_broker_is_not_elected_and_dead_leader_leaves_isr():
    """The leader and the preferred next leader die together. The original elects the second, and keeps the
    first in sync."""
    world = World(min_isr=1)
    written(world)
    control = ControllerDecisionMaker(world.state, 0.0, session=3.0)
    for name in BROKERS:
        control.record_heartbeat(name, world.nodes[name].epoch, 0.0)
    world.crash("a")
    world.crash("b")
    time = 0.0
    while world.partition.leader == "a":
        time += 0.25
        assert time < 4.0
        control.record_heartbeat("c", world.nodes["c"].epoch, time)
        for operation in control.poll(time):
            world.apply(operation)
            control.record_outcome(operation, time)
            assert world.partition.leader in ("a", "c")
    world.learn("c")
    world.publish("c")
    assert "a" not in world.partition.isr
    for operation in control.poll(time):  # what is left to be said of b
        world.apply(operation)
    world.learn("c")
    assert world.partition.isr == ("c",)
    assert world.nodes["c"].leader.commit() == 10
    world.stabilize()


def test_r15_lost_connection_costs_one_fetch_position():
    world = World(min_isr=2)
    written(world)
    world.publish("a", 3)
    world.send("a", "b")
    world.connect("b")  # what was on its way is lost
    world.send("a", "b")
    world.actions.clear()
    assert world.deliver("b", "a")
    assert world.send("a", "b")
    while world.deliver("a", "b"):
        pass
    assert world.nodes["b"].log.next_offset == 13
    world.stabilize()


def test_disconnected_leader_acks_nothing_after_its_lease():
    world = World(min_isr=2)
    lease = PartitionLeaderLease(2.0)
    lease.renew(0, 0.0)
    written(world)
    leader = world.nodes["a"].leader
    assert leader.acks(lease, 1.0).leader == 9
    world.fence("a")
    world.learn("b")
    world.learn("c")
    world.publish("a")
    assert leader.acks(lease, 2.5).leader == 9
    assert leader.acks(lease, 2.5).all == 9
    world.pump()
    world.learn("a")
    world.pump()
    assert equal(world)
    world.stabilize()


def test_eligible_replicas_lead_without_in_sync_replicas():
    world = World(min_isr=2)
    written(world)
    for name in ("c", "b"):
        world.crash(name)
        world.fence(name)
    assert (world.partition.isr, world.partition.elr) == (("a",), ("b",))
    world.crash("a")
    world.fence("a")
    assert (world.partition.leader, world.partition.isr, world.partition.elr) == ("", (), ("a", "b"))
    world.start("c")
    world.unfence("c")
    assert world.partition.leader == ""  # c is not known to have everything
    world.start("b")
    world.unfence("b")
    assert (world.partition.leader, world.partition.isr, world.partition.elr) == ("b", ("b",), ("a",))
    assert world.partition.unclean_epoch == 0
    world.stabilize()
    assert set(world.exposed) >= set(range(10))


def test_unclean_election_is_recorded_and_followed():
    world = World(min_isr=1)
    written(world)
    world.crash("c")
    world.fence("c")
    world.learn("a")
    world.publish("a", 5)
    world.pump("a", "b")
    assert world.nodes["b"].follower.high_watermark == 14
    for name in ("b", "a"):
        world.crash(name)
        world.fence(name)
    world.start("c")
    world.unfence("c")
    assert world.transfer("c").refusal is PartitionChangeRefusal.NOT_ELIGIBLE
    assert world.transfer("c", ElectionMode.UNCLEAN).refusal is PartitionChangeRefusal.NOT_ALLOWED
    assert world.transfer("c", ElectionMode.FORCED).refusal is None
    assert world.partition.unclean_epoch == world.partition.leader_epoch
    world.learn("c")
    world.publish("c")
    world.start("a")
    world.start("b")
    world.stabilize()
    assert equal(world)
    assert max(world.exposed) == 10


def test_follower_away_beyond_retention_restarts_at_log_start():
    world = World(min_isr=1)
    written(world)
    world.crash("c")
    world.fence("c")
    world.learn("a")
    for _ in range(4):
        world.publish("a", 5)
    world.pump("a", "b")
    world.sync("a")
    world.nodes["a"].log.retain(20)
    world.start("c")
    world.pump("a", "c")
    assert ResetLogAction(20) in world.actions
    assert min(world.nodes["c"].log.records) == 20
    assert isinstance(world.nodes["c"].role, FollowerStateMachine)
    assert isinstance(world.nodes["a"].role, LeaderStateMachine)
    world.stabilize()
