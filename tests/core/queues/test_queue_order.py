"""An ordered queue runs the jobs of each key one at a time, in offset order."""

import random
import tracemalloc

import pytest
from queue_leader import Leader, started

from liftbridge.core.queues import commands
from liftbridge.core.queues.core import MAX_BEHIND_KEYS
from liftbridge.core.queues.delays import SECOND
from liftbridge.core.queues.reads import ReadKind
from liftbridge.proto import queue_pb2 as pb
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.queue_settings import QueueSettings


def with_worker(keys, *, ordered=True, max_open=100_000, **fields):
    leader = Leader(len(keys), max_open=max_open)
    leader.keys = keys
    return leader, leader.open("w", ordered=ordered, **fields)


def settle(leader):
    """Deliver, and make the writes that somebody waits for. Return the delivered jobs."""
    offsets = []
    while True:
        offsets += [offset for share in leader.deliver().values() for offset in share]
        if not leader.queue.urgent:
            return sorted(offsets)
        leader.write()


def finish(leader, call, *offsets):
    leader.send(call, done=offsets)
    return settle(leader)


def bury(leader, call, offset):
    leader.send(call, reject=[pb.Failure(offset=offset)])
    assert settle(leader) == []
    leader.queue.buried([offset], [], 1)
    return settle(leader)


def test_next_job_of_a_key_runs_once_the_result_is_stored():
    leader, call = with_worker("aab--ab")
    assert settle(leader) == [0, 2, 3, 4]
    leader.queue.begin_write()
    leader.send(call, done=[0], unhurried=True)
    leader.queue.end_write()
    assert leader.deliver() == {}
    assert settle(leader) == [1]
    assert finish(leader, call, 1, 2) == [5, 6]


def test_write_is_hurried_only_when_a_job_waits_for_it():
    leader, call = with_worker("a")
    settle(leader)
    leader.send(call, done=[0], unhurried=True)
    assert not leader.queue.urgent
    leader.keys, leader.queue.end = "aa", 2
    assert (leader.deliver(), settle(leader)) == ({}, [1])


def test_retry_holds_back_only_its_key():
    leader, call = with_worker("abab")
    settle(leader)
    leader.send(call, retry=[pb.Failure(offset=0)])
    assert finish(leader, call, 1) == [3]
    leader.wait(1, call)
    assert (settle(leader), finish(leader, call, 0)) == ([0], [2])


@pytest.mark.parametrize("result", [{"retry": [pb.Failure(offset=0, after_ms=0)]}, {"release": [0]}])
def test_started_job_moves_to_another_worker_only_after_a_write(result):
    leader, call = with_worker("aa")
    settle(leader)
    leader.send(call, start=[0], **result)
    assert (leader.deliver(), settle(leader)) == ({}, [0])


@pytest.mark.parametrize("failover", [False, True])
def test_retried_dead_jobs_run_after_the_current_job_and_before_the_waiting_ones(failover):
    leader, call = with_worker("aaaa")
    assert (settle(leader), bury(leader, call, 0), bury(leader, call, 1)) == ([0], [1], [2])
    for offset in (1, 0):
        assert (leader.queue.revive({offset: offset}), settle(leader)) == (1, [])
    if failover:
        leader = leader.successor()
        call = leader.open("w", working=started(2))
        assert settle(leader) == []
    assert [finish(leader, call, offset) for offset in (2, 0, 1, 3)] == [[0], [1], [3], []]


def test_order_that_an_operator_turns_off_releases_each_waiting_job_once_and_keeps_its_delay():
    leader, call = with_worker("aaaab")
    leader.dues = {2: 2 * SECOND}
    assert settle(leader) == [0, 4]
    leader.send(call, start=[0, 4])
    leader.write()
    off = QueueSettings(ordered=False)
    assert not leader.queue.declare(off)
    leader = leader.successor()
    leader.queue.state.declared = off
    with pytest.raises(MetadataError, match="turned off the order"):
        leader.open("w", ordered=True)
    call = leader.open("w", working=started(0, 4))
    assert settle(leader) == [1, 3]
    leader.wait(2, call)
    assert (settle(leader), leader.queue.state.ordered) == ([2], False)
    leader.keys, leader.queue.end = "aaaabaa", 7
    assert settle(leader) == [5, 6]


def test_delayed_job_keeps_its_place():
    leader, call = with_worker("aaabb-", max_open=5)
    leader.dues = {1: 100 * SECOND, 3: 2 * SECOND, 4: "no time", 5: 2 * SECOND}
    assert settle(leader) == [0]
    with pytest.raises(MetadataError, match="has not reached job 1"):
        commands.make_due(leader.queue, 1)
    assert finish(leader, call, 0) == []
    commands.make_due(leader.queue, 1)
    assert (settle(leader), finish(leader, call, 1)) == ([1], [2])
    leader.wait(2, call)
    assert (settle(leader), finish(leader, call, 3), leader.queue.dying()) == ([3, 5], [], [4])


def test_long_line_blocks_no_other_key_and_needs_little_memory():
    leader, _ = with_worker("a" * 100_001 + "bc", max_open=10)
    tracemalloc.start()
    delivered, (memory, _) = settle(leader), tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert delivered == [0, 100_001, 100_002]
    assert memory < 1_500_000
    assert sum(map(len, leader.write().values())) < 20_000
    leader = leader.successor()
    call = leader.open("w", working=started(0))
    assert (settle(leader), finish(leader, call, 0)) == ([100_001, 100_002], [1])
    assert sum(map(len, leader.write().values())) < 1000
    assert leader.offsets_read < 201_000


@pytest.mark.slow
def test_reading_stops_at_the_limit_of_waiting_jobs():
    leader, _ = with_worker("a" * 2 * MAX_BEHIND_KEYS, credit=2)
    assert settle(leader) == [0]
    assert 1 <= leader.queue.congestion < 1.01


def test_new_leader_accepts_jobs_whose_delivery_was_not_stored():
    leader, call = with_worker("aaa")
    assert (settle(leader), finish(leader, call, 0)) == ([0], [1])
    leader.keys, leader.queue.end = "aaabb", 5
    assert settle(leader) == [3]
    leader = leader.successor()
    call = leader.open("w", working=started(1, 3))
    leader.send(call, done=[3])
    assert (call.lost, leader.deliver(), settle(leader), finish(leader, call, 1)) == (set(), {}, [4], [2])


def test_abandoned_call_that_arrives_late_takes_no_job_from_its_worker():
    leader, call = with_worker("aa", attempt=2)
    leader.send(call, start=settle(leader))
    with pytest.raises(MetadataError, match="a newer call"):
        leader.open("w", attempt=1)
    assert (settle(leader), finish(leader, call, 0)) == ([], [1])


def test_claim_from_before_a_seek_does_not_overtake():
    leader, call = with_worker("aa")
    assert (settle(leader), finish(leader, call, 0)) == ([0], [1])
    commands.seek(leader.queue, 0, dropped=0, absent=0)
    assert (leader.open("w", working=started(1)).lost, settle(leader)) == ({1}, [0])


@pytest.mark.parametrize("failover", [False, True])
def test_silent_worker_keeps_a_job_that_it_may_have_started_for_its_lease(failover):
    leader, _ = with_worker("aa")
    assert settle(leader) == [0]
    leader = leader.successor() if failover else leader
    other = leader.open("other")
    leader.wait(9.9, other)
    assert settle(leader) == []
    leader.wait(0.2, other)
    assert settle(leader) == [0]


def test_blocked_worker_loses_the_jobs_that_it_has_not_started():
    leader, _ = with_worker("ab")
    settle(leader)
    other = leader.open("other")
    for _ in range(6):
        leader.queue.extend(pb.ExtendRequest(worker="w", working=started(0)), leader.now)
        leader.wait(1, other)
    assert settle(leader) == [1]


def test_new_leader_waits_for_a_running_job_whose_key_it_cannot_read():
    leader, _ = with_worker("aaa")
    settle(leader)
    leader.write()
    leader.keys = "  a"
    leader = leader.successor()
    call = leader.open("w", working=started(0))
    assert (settle(leader), leader.queue.awaited_jobs()) == ([], [0])
    assert (finish(leader, call, 0), leader.queue.state.counts.removed) == ([2], 1)


@pytest.mark.parametrize("count", [1, 200])
def test_removed_job_frees_its_key_before_its_retry_is_due(count):
    keys = "".join(chr(100 + number) for number in range(count))
    leader, call = with_worker(keys * 2, credit=1000)
    leader.send(call, retry=[pb.Failure(offset=each, after_ms=3_600_000) for each in settle(leader)])
    assert settle(leader) == []
    leader.keys = keys[:-1] + " " + keys
    for _ in range(4):
        leader.wait(1, call)
        assert leader.deliver() == {}, "the removal has to be stored first"
    assert (settle(leader), leader.queue.state.counts.removed) == ([2 * count - 1], 1)


@pytest.mark.parametrize("failover", [False, True])
@pytest.mark.parametrize(("key_count", "depth"), [(1, 50_000), (100, 100), (2000, 1)])
def test_removed_backlog_costs_few_writes(key_count, depth, failover):
    keys = "".join(chr(100 + number) for number in range(key_count))
    leader, call = with_worker(keys * (depth + 1) + keys[0], credit=key_count + 1)
    running = settle(leader)
    leader.write()
    removed = key_count * depth
    leader.keys = keys + " " * removed + keys[0]
    if failover:
        leader = leader.successor()
        call = leader.open("w", working=started(*running))
    leader.send(call, credit=1)
    assert finish(leader, call, *running) == [key_count + removed]
    assert leader.queue.written < 25
    leader.write()
    stored = leader.successor().queue.state
    assert (stored.counts.removed, stored.order.waiting) == (removed, 0)


def test_search_for_removed_jobs_does_not_wait_for_unreadable_dead_letters():
    leader, call = with_worker("aaa")
    queue = leader.queue
    assert (settle(leader), bury(leader, call, 0), bury(leader, call, 1)) == ([0], [1], [2])
    queue.revive({0: 0, 1: 1})
    assert settle(leader) == []
    leader.send(call, retry=[pb.Failure(offset=2, after_ms=3_600_000)])
    plan = queue.plan_next_read()
    assert plan == (ReadKind.REMOVAL_SEARCH, 2, 3)
    queue.offer(plan, 3, [], {}, leader.now, [])  # the message has expired
    leader.write()
    queue.end = 4
    assert queue.plan_next_read() == (ReadKind.REMOVAL_SEARCH, 0, 2)
    queue.postpone([0, 1], leader.now.wall + SECOND)
    assert queue.plan_next_read() == (ReadKind.NEW_JOBS, 3, 4)


def test_one_removed_job_does_not_have_its_whole_line_read():
    leader, call = with_worker("a" * 5000)
    settle(leader)
    leader.keys = "a " + "a" * 4998
    leader.offsets_read = 0
    assert finish(leader, call, 0) == [2]
    assert leader.offsets_read < 20


@pytest.mark.parametrize("seed", range(10))
def test_jobs_between_removed_ones_run_once_and_in_order(seed):
    chance = random.Random(seed)
    keys = "".join(chance.choices("aaaabbc", k=400))
    leader, call = with_worker(keys)
    running, done = settle(leader), []
    while running:
        leader.keys = "".join(" " if chance.random() < 0.05 else key for key in leader.keys)
        done.append(running.pop(chance.randrange(len(running))))
        running += finish(leader, call, done[-1])
    assert sorted(done, key=keys.__getitem__) == sorted(set(done), key=lambda each: (keys[each], each))
    assert {offset for offset, key in enumerate(leader.keys) if key != " "} <= set(done)
    assert len(done) + leader.queue.state.counts.removed == len(keys)


def test_queue_with_open_jobs_becomes_ordered():
    leader, call = with_worker("aaaaab", ordered=False, credit=4)
    assert settle(leader) == [0, 1, 2, 3]
    leader.open("other", credit=0, ordered=True)
    leader.send(call, retry=[pb.Failure(offset=2)], release=[3])
    assert (settle(leader), finish(leader, call, 0), finish(leader, call, 1)) == ([], [], [5])
    leader.wait(1, call)
    assert (settle(leader), finish(leader, call, 2), finish(leader, call, 3)) == ([2], [3], [4])


def test_waiting_jobs_are_dropped_trimmed_rewound_and_purged():
    leader, call = with_worker("a" * 10)
    queue, counts = leader.queue, leader.queue.state.counts
    settle(leader)
    assert (commands.state_of(queue, 4), commands.count_below(queue, 5)) == (pb.WAITING, 5)
    commands.drop(queue, 4)
    queue.trim(4, purged=2)
    assert (counts.purged, counts.removed, counts.lost, finish(leader, call, 0)) == (1, 3, 2, [5])
    queue.end = 8
    leader = leader.successor()
    assert leader.queue.check_log([], 8)
    assert commands.purge(leader.queue) == 3
    leader.write()
    assert not leader.successor().queue.state.order.waiting


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(40))
def test_random_results_commands_and_leader_changes(seed):
    chance = random.Random(seed)
    keys = "".join(chance.choices("aaaabbcdef", k=80))
    leader, call = with_worker(keys, credit=4, max_deliver=1000)
    running, newest, revived, dead, handled = {}, {}, set(), set(), set()
    for step in range(2000):
        queue, action = leader.queue, chance.randrange(12 if step < 300 else 6)
        offset = chance.choice(list(running)) if running else None
        if action < 3 and running:
            leader.send(call, done=[offset])
        elif action < 6:
            leader.write()
            dead.update(dying := queue.dying())
            queue.buried(dying, [], 1)
        elif action < 8 and running:
            leader.send(call, **{("retry", "reject")[action % 2]: [pb.Failure(offset=offset, after_ms=0)]})
        elif action == 8 and dead:
            revived.add(chosen := dead.pop())
            queue.revive({chosen: 0})
        elif action == 9 and (chosen := chance.randrange(len(keys))) not in running:
            if commands.state_of(queue, chosen) == pb.WAITING:
                commands.drop(queue, chosen)
                handled.add(chosen)
        elif action == 10:
            leader, running = leader.successor(), running if chance.random() < 0.7 else {}
            call = leader.open("w", credit=4, working=running.values())
            assert not call.lost
        running = {each: claim for each, claim in running.items() if each in call.worker.started}
        for offset in leader.deliver().get("w", ()):
            assert keys[offset] not in [keys[each] for each in running]
            if offset not in revived:
                assert offset >= newest.get(keys[offset], 0)
                newest[keys[offset]] = offset
            (running[offset],) = started(offset, delivery=leader.queue.state.jobs.failures(offset) + 1)
            handled.add(offset)
            leader.send(call, start=[offset])
        if step > 300 and all(map(leader.queue.has_ended, range(len(keys)))):
            break
    assert (len(handled), len(leader.queue.state.jobs), leader.queue.state.order.waiting) == (len(keys), 0, 0)
