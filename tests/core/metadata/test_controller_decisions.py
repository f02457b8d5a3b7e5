"""Decisions of the controller: sessions, fencing, elections and preferred leaders."""

from __future__ import annotations

import pytest
from controller_cases import STREAM, TICK, WHERE, Controlled

from liftbridge.core.metadata.broker_operations import (
    AdmitBrokerOperation,
    DrainBrokerOperation,
    FenceBrokerOperation,
    ShutdownKind,
    UnregisterBrokerOperation,
    WithdrawReplicasOperation,
)
from liftbridge.core.metadata.brokers import BrokerState
from liftbridge.core.metadata.comparison import LogEndPosition
from liftbridge.core.metadata.controller_decisions import (
    MAX_BROKER_OPERATIONS,
    MAX_CHANGES,
    MAX_REBALANCE_CHANGES,
    ControllerDecisionMaker,
    HeartbeatResult,
)
from liftbridge.core.metadata.replica_operations import ChangeLeadersOperation, ElectionMode, LeaderChange
from liftbridge.core.metadata.stalled import LeaderStall

# -- sessions


def test_broker_without_heartbeats_for_the_session_time_is_fenced():
    cluster = Controlled()
    cluster.up = {"b", "c"}
    assert cluster.run(3.0 - TICK) == []
    assert cluster.run(TICK) == [FenceBrokerOperation("a", cluster.epoch("a"))]
    assert cluster.partition.isr == ("b", "c")
    assert cluster.partition.leader == "b"


@pytest.mark.parametrize(("postponed", "silence"), [(1.0, 3.0), (4.0, 4.0), (100.0, 6.0)])
def test_fence_is_postponed_by_at_most_another_session(postponed, silence):
    cluster = Controlled()
    cluster.up = {"b", "c"}
    cluster.control.postpone_fence("a", cluster.now + postponed)
    assert cluster.run(silence - TICK) == []
    assert cluster.run(TICK) == [FenceBrokerOperation("a", cluster.epoch("a"))]


def test_next_due_is_in_time_for_the_end_of_a_session():
    cluster = Controlled()
    end = cluster.now + 3.0
    while not (operations := cluster.due()):
        cluster.now = cluster.control.next_poll_time()
        assert cluster.now <= end
        for name in "bc":
            cluster.beat(name)
    assert cluster.now == end
    assert operations == [FenceBrokerOperation("a", cluster.epoch("a"))]


def test_new_controller_does_not_count_silence_before_its_term():
    cluster = Controlled()
    cluster.up = set()
    cluster.now += 1000
    cluster.begin()
    assert cluster.run(3.0 - TICK) == []
    assert {operation.broker for operation in cluster.run(TICK)} == {"a", "b", "c"}


def test_suspended_controller_does_not_count_its_own_absence():
    cluster = Controlled()
    cluster.run(10)
    cluster.now += 60
    assert cluster.due() == []
    cluster.up = {"a", "b"}
    assert cluster.run(3.0 - TICK) == []
    assert cluster.run(TICK) == [FenceBrokerOperation("c", cluster.epoch("c"))]


def test_broker_that_sends_heartbeats_again_is_unfenced():
    cluster = Controlled()
    cluster.up = {"b", "c"}
    cluster.run(4)
    assert cluster.is_("a", BrokerState.FENCED)
    cluster.up = {"a", "b", "c"}
    assert cluster.beat("a") is HeartbeatResult.FENCED
    assert cluster.control.next_poll_time() <= cluster.now
    assert cluster.due() == [AdmitBrokerOperation("a", cluster.epoch("a"))]


def test_started_broker_is_unfenced_at_its_first_heartbeat():
    cluster = Controlled()
    cluster.register("a")
    assert cluster.due() == []
    assert cluster.beat("a") is HeartbeatResult.FENCED
    assert cluster.due() == [AdmitBrokerOperation("a", cluster.epoch("a"))]


def test_broker_with_an_old_heartbeat_stays_fenced():
    cluster = Controlled()
    cluster.register("a")
    cluster.beat("a")
    cluster.up = {"b", "c"}
    # Its operation is lost, and it is heard of no more.
    assert cluster.due() == [AdmitBrokerOperation("a", cluster.epoch("a"))]
    assert not any(isinstance(each, AdmitBrokerOperation) for each in cluster.run(10))


def test_silent_broker_leaves_the_isr_after_a_session():
    """While it is in the ISR, nothing can be committed."""
    cluster = Controlled()
    cluster.register("b")
    cluster.up = {"a", "c"}
    assert cluster.run(2) == []
    assert cluster.partition.isr == ("a", "b", "c")
    assert [type(each) for each in cluster.run(10)] == [FenceBrokerOperation]
    assert cluster.partition.isr == ("a", "c")


def test_heartbeat_of_an_unknown_old_or_removed_broker_is_refused():
    cluster = Controlled()
    old = cluster.epoch("a")
    assert cluster.beat("a") is HeartbeatResult.CONFIRMED
    assert cluster.control.record_heartbeat("z", 1, cluster.now) is HeartbeatResult.UNKNOWN
    assert cluster.control.record_heartbeat("a", old + 100, cluster.now) is HeartbeatResult.UNKNOWN
    cluster.register("a")
    assert cluster.control.record_heartbeat("a", old, cluster.now) is HeartbeatResult.REGISTERED_ANEW
    assert cluster.due() == []  # what the old run says is no sign of the new one
    cluster = Controlled("abcd")
    cluster.apply(UnregisterBrokerOperation("d", cluster.epoch("d")))
    assert cluster.beat("d") is HeartbeatResult.REMOVED


def test_heartbeat_is_not_confirmed_during_fencing():
    cluster = Controlled()
    cluster.up = {"b", "c"}
    cluster.run(3.0 - TICK)
    cluster.now += TICK
    (fence,) = cluster.due()
    assert isinstance(fence, FenceBrokerOperation)
    assert cluster.beat("a") is HeartbeatResult.FENCED
    # Nor after a long time: it may still take effect. It is asked for again, as it cannot be taken back.
    for _ in range(8):
        cluster.now += 0.5
        assert cluster.beat("a") is HeartbeatResult.FENCED
        again = [operation for operation in cluster.due() if operation == fence]
    cluster.beat("b")
    assert cluster.beat("a") is HeartbeatResult.FENCED
    # Until it is known that it has no effect.
    cluster.control.record_outcome(fence, cluster.now)
    assert cluster.beat("a") is HeartbeatResult.CONFIRMED
    assert again in ([], [fence])


def test_pending_operation_is_proposed_again_only_after_a_timeout():
    cluster = Controlled()
    cluster.up = {"b", "c"}
    cluster.run(3.0 - TICK)
    found = []
    for _ in range(24):
        cluster.now += TICK
        for name in "bc":
            cluster.beat(name)
        found += [(cluster.now, operation) for operation in cluster.due()]
    assert [operation for _, operation in found] == [FenceBrokerOperation("a", cluster.epoch("a"))] * 2
    assert found[1][0] - found[0][0] == 3.0


def test_brokers_are_fenced_in_batches():
    names = "".join(chr(ord("A") + number) for number in range(MAX_BROKER_OPERATIONS + 5))
    cluster = Controlled(names)
    cluster.up = set()
    cluster.run(3.0 - TICK)
    cluster.now += TICK
    assert len(cluster.due()) == MAX_BROKER_OPERATIONS
    assert cluster.control.next_poll_time() <= cluster.now
    assert len(cluster.due()) == 5


def test_silent_broker_is_not_elected_for_another_silent_one():
    cluster = Controlled(partitions=3)
    cluster.up = {"c"}
    done = cluster.run(3.0)
    assert [operation.broker for operation in done] == ["a", "b"]
    assert done[0].suggested == tuple((STREAM, number, "c") for number in range(3))
    assert cluster.partition.leader == "c"
    assert cluster.partition.leader_epoch == cluster.partition.epoch - 1  # of the first of both


# -- partitions without a leader


def test_returning_eligible_replica_leads():
    cluster = Controlled(min_isr=2)
    cluster.up = set()
    cluster.run(4)
    assert (cluster.partition.leader, set(cluster.partition.elr)) == ("", {"b", "c"})
    cluster.up = {"b"}
    cluster.run(TICK)
    cluster.state_positions()
    cluster.run(3.0 + TICK)
    assert cluster.partition.leader == "b"
    assert cluster.partition.unclean_epoch == 0


def test_available_eligible_replica_leads():
    cluster = Controlled(min_isr=2)
    cluster.isr("a", "b")
    cluster.isr("a")
    cluster.up = {"a", "c"}
    cluster.run(4)
    cluster.apply(WithdrawReplicasOperation("a", cluster.epoch("a"), (WHERE,)))
    partition = cluster.partition
    assert (partition.leader, set(partition.elr)) == ("", {"a", "b"})
    cluster.state_positions()
    done = cluster.run(4)  # the election gives b the time of a session to report its log end
    assert done == [ChangeLeadersOperation((LeaderChange(STREAM, 0, partition.epoch, "a"),))]
    assert cluster.partition.leader == "a"


def lose_power(cluster: Controlled, *names: str) -> None:
    """All servers stop without a proof of their end; those come back."""
    cluster.up = set(names)
    for name in "abc":
        cluster.register(name, ShutdownKind.UNCLEAN)


def test_most_complete_last_known_replica_leads_after_all_answers():
    cluster = Controlled(min_isr=2)
    lose_power(cluster, "a", "b")
    cluster.run(TICK)
    # A had registered when the others were in sync still.
    assert cluster.partition.last_known == ("b", "c")
    # One is still away.
    assert cluster.control.missing_log_ends() == {}
    cluster.up = {"a", "b", "c"}
    cluster.run(TICK)
    assert dict(cluster.control.missing_log_ends()) == {name: [WHERE] for name in "bc"}
    cluster.state_positions("b", b=(1, 9))
    assert dict(cluster.control.missing_log_ends()) == {"c": [WHERE]}
    assert cluster.run(10) == []
    cluster.state_positions("c", c=(2, 5))
    assert cluster.control.next_poll_time() <= cluster.now
    cluster.run(TICK)
    assert cluster.partition.leader == "c"
    assert cluster.partition.unclean_epoch == cluster.partition.leader_epoch
    assert cluster.control.missing_log_ends() == {}


def test_replica_that_lost_more_is_not_elected():
    cluster = Controlled(min_isr=2)
    lose_power(cluster, "a", "b", "c")
    cluster.run(TICK)
    cluster.state_positions(b=(1, 9), c=(1, 8), lost="b")
    cluster.run(TICK)
    assert cluster.partition.leader == "c"


def test_no_replica_leads_when_all_lost_committed_messages():
    cluster = Controlled(min_isr=2)
    lose_power(cluster, "a", "b", "c")
    cluster.run(TICK)
    cluster.state_positions(lost="bc")
    assert cluster.run(20) == []


def test_equal_replica_with_most_on_disk_is_elected():
    cluster = Controlled(min_isr=2)
    lose_power(cluster, "a", "b", "c")
    cluster.run(TICK)
    for name, synced in (("b", 3), ("c", 5)):
        position = LogEndPosition(1, 9, synced, False)
        cluster.control.record_log_ends(name, cluster.epoch(name), {WHERE: position})
    cluster.run(TICK)
    assert cluster.partition.leader == "c"


def test_position_of_an_earlier_run_is_ignored():
    cluster = Controlled(min_isr=2)
    lose_power(cluster, "a", "b", "c")
    cluster.run(TICK)
    old = cluster.epoch("c")
    cluster.state_positions("c", c=(9, 9))
    cluster.register("c", ShutdownKind.UNCLEAN)
    cluster.run(TICK)
    cluster.state_positions("b", b=(1, 1))
    cluster.run(TICK)
    assert cluster.partition.leader == ""
    cluster.control.record_log_ends("c", old, {WHERE: LogEndPosition(9, 9, 9, False)})
    assert dict(cluster.control.missing_log_ends()) == {"c": [WHERE]}
    cluster.state_positions("c", c=(0, 0))
    cluster.run(TICK)
    assert cluster.partition.leader == "b"


def test_unrequested_position_is_ignored():
    cluster = Controlled(min_isr=2)
    cluster.control.record_log_ends("a", cluster.epoch("a"), {WHERE: LogEndPosition(9, 9, 9, False)})
    cluster.control.record_log_ends("z", 1, {WHERE: LogEndPosition(9, 9, 9, False)})
    lose_power(cluster, "a", "b", "c")
    cluster.run(TICK)
    assert set(cluster.control.missing_log_ends()) == {"b", "c"}


def unclean_cluster() -> Controlled:
    """A is the only replica that has everything, and does not come back; b and c are there."""
    cluster = Controlled(min_isr=1, unclean_election=True)
    cluster.isr("a")
    cluster.up = {"b", "c"}
    cluster.run(3.0 + TICK)
    assert (cluster.partition.leader, cluster.partition.elr) == ("", ("a",))
    return cluster


def test_unclean_election_waits_for_returning_replicas():
    cluster = unclean_cluster()
    cluster.state_positions(b=(1, 4), c=(1, 6))
    assert cluster.run(3.0 - 2 * TICK) == []
    cluster.up = {"a", "b", "c"}
    cluster.run(TICK)
    cluster.state_positions(a=(1, 6))
    cluster.run(2 * TICK)
    assert cluster.partition.leader == "a"
    assert cluster.partition.unclean_epoch == 0


def test_unclean_election_chooses_the_most_complete_replica():
    cluster = unclean_cluster()
    cluster.state_positions(b=(1, 4), c=(1, 6))
    done = cluster.run(3.0)
    assert [change.mode for operation in done for change in operation.changes] == [ElectionMode.UNCLEAN]
    assert cluster.partition.leader == "c"


def test_unclean_election_limits_the_wait_for_answers():
    cluster = unclean_cluster()
    cluster.state_positions("b")
    assert cluster.run(4.0) == []
    cluster.run(2.0)
    assert cluster.partition.leader == "b"


def test_no_unclean_election_unless_the_stream_allows_it():
    cluster = Controlled(min_isr=1)
    cluster.isr("a")
    cluster.up = {"b", "c"}
    cluster.run(4.0)
    assert cluster.control.missing_log_ends() == {}
    cluster.state_positions()
    assert cluster.run(20.0) == []


def test_leaders_change_in_batches():
    cluster = Controlled(partitions=MAX_CHANGES + 10, min_isr=1)
    everywhere = tuple((STREAM, number) for number in range(MAX_CHANGES + 10))
    for number in range(MAX_CHANGES + 10):
        cluster.isr("a", partition=number)
    cluster.apply(WithdrawReplicasOperation("a", cluster.epoch("a"), everywhere))
    cluster.state_positions()
    (first,) = cluster.due()
    assert len(first.changes) == MAX_CHANGES
    assert cluster.control.next_poll_time() <= cluster.now
    (second,) = cluster.due()
    assert len(second.changes) == 10


# -- leaving


def test_leaving_broker_is_drained_then_fenced():
    cluster = Controlled(min_isr=2)
    cluster.leaving = {"a"}
    done = cluster.run(1.0)
    epoch = cluster.epoch("a")
    assert done == [DrainBrokerOperation("a", epoch), FenceBrokerOperation("a", epoch)]
    assert cluster.partition.leader == "b"
    assert cluster.partition.isr == ("b", "c")
    # It is still there, and stays fenced.
    assert cluster.run(5.0) == []


def test_leaving_broker_waits_for_another_in_sync_replica():
    cluster = Controlled(min_isr=2)
    cluster.isr("a")
    cluster.leaving = {"a"}
    assert [type(each) for each in cluster.run(1.0)] == [DrainBrokerOperation]
    cluster.isr("a", "b")
    done = cluster.run(1.0)
    assert [type(each) for each in done] == [ChangeLeadersOperation]
    assert cluster.partition.leader == "b"
    # Without it there would be one in sync, and nothing could be acked.
    cluster.isr("a", "b", "c")
    assert [type(each) for each in cluster.run(1.0)] == [FenceBrokerOperation]


def test_leaving_broker_is_released_when_another_leads():
    cluster = Controlled(min_isr=1)
    cluster.isr("a")
    cluster.leaving = {"a"}
    cluster.run(1.0)
    cluster.isr("a", "b")
    assert [type(each) for each in cluster.run(1.0)] == [ChangeLeadersOperation, FenceBrokerOperation]


def test_leaving_broker_waits_for_a_limited_time():
    cluster = Controlled(min_isr=2)
    cluster.isr("a")
    cluster.leaving = {"a"}
    assert [type(each) for each in cluster.run(11.0)] == [DrainBrokerOperation]
    assert [type(each) for each in cluster.run(2.0)] == [FenceBrokerOperation]


def test_last_broker_leaves_without_waiting():
    cluster = Controlled(min_isr=1)
    cluster.up = {"a"}
    cluster.run(4.0)
    cluster.leaving = {"a"}
    assert [type(each) for each in cluster.run(1.0)] == [DrainBrokerOperation, FenceBrokerOperation]
    assert cluster.partition.elr == ("a",)


def test_leaving_broker_is_not_elected():
    cluster = Controlled(min_isr=1)
    cluster.leaving = {"a", "b"}
    cluster.run(1.0)
    assert cluster.partition.leader == "c"
    assert cluster.partition.isr == ("c",)


# -- preferred leaders


def test_preferred_leader_leads_again_after_a_stable_time():
    cluster = Controlled()
    cluster.up = {"b", "c"}
    cluster.run(4)
    assert cluster.partition.leader == "b"
    cluster.up = {"a", "b", "c"}
    cluster.run(1)
    cluster.isr("a", "b", "c")
    assert cluster.run(10.5) == []
    done = cluster.run(5)
    assert [type(each) for each in done] == [ChangeLeadersOperation]
    assert cluster.partition.leader == "a"


def test_preferred_leader_does_not_lead_again_without_rebalancing():
    cluster = Controlled()
    cluster.control = ControllerDecisionMaker(cluster.state, cluster.now, rebalance_leaders=False)
    cluster.apply(ChangeLeadersOperation((LeaderChange(STREAM, 0, cluster.partition.epoch, "b"),)))
    assert cluster.run(30) == []


def test_stalled_leader_does_not_lead_again_soon():
    """If it is still unreachable, each new attempt would interrupt the partition."""
    cluster = Controlled()
    cluster.run(13)
    report = {(STREAM, 0): LeaderStall(cluster.partition.leader_epoch, True)}
    for name in "bc":
        cluster.control.stalls.record_report(name, cluster.epoch(name), report, cluster.now)
    cluster.apply(*cluster.control.poll(cluster.now))
    cluster.isr("a", "b", "c")
    assert cluster.run(590) == []
    cluster.run(15)
    assert cluster.partition.leader == "a"


def test_leaderships_move_back_a_few_at_a_time():
    cluster = Controlled(partitions=2 * MAX_REBALANCE_CHANGES + 1)
    for number in range(2 * MAX_REBALANCE_CHANGES + 1):
        epoch = cluster.state.partition("orders", number).epoch
        cluster.apply(ChangeLeadersOperation((LeaderChange(STREAM, number, epoch, "b"),)))
    done = cluster.run(12)
    assert [len(each.changes) for each in done] == [MAX_REBALANCE_CHANGES]
    done = cluster.run(6)
    assert [len(each.changes) for each in done] == [MAX_REBALANCE_CHANGES, 1]
    assert cluster.state.load("b").leaders == 0


@pytest.mark.parametrize("how", ["silent", "leaving", "not in sync"])
def test_leaderships_do_not_move_to_inactive_brokers(how):
    cluster = Controlled()
    cluster.run(13)
    if how == "silent":
        cluster.up = {"b", "c"}
        cluster.run(1)
    cluster.apply(ChangeLeadersOperation((LeaderChange(STREAM, 0, cluster.partition.epoch, "b"),)))
    if how == "leaving":
        cluster.leaving = {"a"}
    elif how == "not in sync":
        cluster.isr("b", "c")
    done = cluster.run(10)
    assert not [each for each in done if isinstance(each, ChangeLeadersOperation)]


def test_controller_without_brokers_proposes_nothing():
    cluster = Controlled()
    empty = ControllerDecisionMaker(type(cluster.state)(), 5.0)
    assert empty.poll(5.0) == []
    assert 5.0 < empty.next_poll_time() <= 5.0 + 3.0
