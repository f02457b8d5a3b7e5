"""The rules of a queue that depend on exact times and on the order of writes."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from queue_leader import Leader, started

from liftbridge.core.queues.core import MAX_UNCONFIRMED, RECENTLY_DEAD
from liftbridge.core.queues.delays import SECOND
from liftbridge.core.queues.leases import LOST_REPORT_TIME, MAX_UNHURRIED
from liftbridge.core.queues.state import ClockReading
from liftbridge.core.queues.stored import offsets_of, ranges_of
from liftbridge.core.queues.table import Answer, QueueStateTable, Request
from liftbridge.native._wire import jobs_in
from liftbridge.proto import api_pb2, queue_state_pb2
from liftbridge.proto import queue_pb2 as pb
from liftbridge.protocol.grpc_messages import message_frame


def test_delays_double_up_to_their_limit():
    leader = Leader(1)
    call = leader.open("w", max_deliver=9, max_retry_delay_ms=5000)
    assert leader.deliver() == {"w": [0]}
    for seconds in (1, 2, 4, 5, 5):
        leader.send(call, retry=[pb.Failure(offset=0)])
        leader.wait(seconds - 0.1, call)
        assert not leader.deliver()
        leader.wait(0.1, call)
        assert leader.deliver() == {"w": [0]}


def test_job_that_is_released_twice_after_its_start_goes_to_the_back():
    leader = Leader(3)
    for _ in range(2):
        call = leader.open("w", 1)
        assert leader.deliver() == {"w": [0]}
        leader.send(call, start=[0])
        leader.send(call, release=[0], credit=0)
    leader.write()
    for each in (leader, Leader(3, leader.parts)):
        call, order = each.open("w", 1), []
        while delivered := each.deliver():
            order += delivered["w"]
            each.queue.end = 5
            each.send(call, done=delivered["w"])
        assert order == [1, 2, 0, 3, 4]


def test_retention_loses_jobs_and_a_purge_does_not():
    leader = Leader(10)
    leader.queue.trim(7, purged=4)
    leader.write()
    counts = Leader(10, leader.parts).queue.state.counts
    assert (counts.removed, counts.lost) == (7, 3)
    leader.queue.tick(ClockReading(SECOND, LOST_REPORT_TIME + 1))
    assert leader.queue.state.counts.lost == 0


def test_stored_state_has_no_reasons():
    leader = Leader(1)
    call = leader.open("w")
    leader.deliver()
    leader.send(call, reject=[pb.Failure(offset=0, reason="ann@example.org is no address")])
    assert b"ann@" not in b"".join(leader.write().values())
    assert Leader(1, leader.parts).queue.dying() == [0]


def test_few_jobs_go_to_the_workers_that_hold_the_fewest():
    leader = Leader(3)
    leader.open("busy")
    leader.deliver()
    leader.open("a")
    leader.open("b")
    leader.queue.end = 5
    assert leader.deliver() == {"a": [3], "b": [4]}


def test_result_is_confirmed_by_a_write_that_begins_after_it():
    leader = Leader(1)
    call = leader.open("w")
    leader.deliver()
    leader.queue.begin_write()
    leader.send(call, done=[0])
    leader.queue.end_write()
    assert not call.confirmed
    leader.write()
    assert call.confirmed == call.received


def test_unhurried_results_are_gathered_until_they_are_many():
    leader = Leader(MAX_UNHURRIED)
    call = leader.open("w", MAX_UNHURRIED)
    *first, last = leader.deliver()["w"]
    leader.send(call, done=first, unhurried=True)
    assert (leader.queue.changed, leader.queue.urgent) == (True, False)
    leader.send(call, done=[last], unhurried=True)
    assert leader.queue.urgent


@pytest.mark.parametrize("fields", [{"done": [1]}, {"retry": [pb.Failure(offset=1)], "unhurried": True}])
def test_awaited_result_and_failure_are_stored_at_once(fields):
    leader = Leader(3)
    call = leader.open("w")
    leader.deliver()
    leader.send(call, **fields)
    leader.send(call, done=[2], unhurried=True)
    assert leader.queue.urgent


def test_no_more_jobs_leave_while_many_results_are_not_stored():
    leader = Leader(10**6)
    call = leader.open("w", 10_000)
    while delivered := leader.deliver():
        leader.send(call, done=delivered["w"])
    assert leader.queue.state.counts.done == MAX_UNCONFIRMED
    leader.write()
    assert leader.deliver()


def test_frozen_server_ends_no_leases():
    leader = Leader(1)
    call = leader.open("w")
    leader.deliver()
    leader.queue.tick(ClockReading(60 * SECOND, 60 * SECOND))
    assert (call.ended, call.lost) == ("", set())


def test_new_leader_waits_for_the_workers_of_the_old_one():
    old = Leader(9)
    old.open("back", 3)
    old.open("dead", 3)
    old.deliver()  # this is not stored
    new = Leader(9, old.parts)
    call = new.open("back", 9, working=started(1))
    new.wait(3.9, call)
    assert not new.deliver()
    new.wait(0.2, call)
    assert new.deliver() == {"back": [0, 2, 3, 4, 5, 6, 7, 8]}
    assert not call.lost


def test_late_worker_keeps_a_job_that_nobody_else_has():
    leader = Leader(2)
    leader.send(leader.open("late"), start=leader.deliver()["late"])
    leader.wait(13)
    leader.open("other", 1)
    assert leader.deliver() == {"other": [0]}
    call = leader.open("late", working=started(0, 1))
    assert (call.lost, call.worker.started, leader.queue.state.jobs.failures(1)) == ({0}, {1}, 0)


def test_done_is_not_confirmed_for_a_job_that_died_long_ago():
    count = RECENTLY_DEAD + 10
    leader = Leader(count)
    call = leader.open("w", count)
    leader.send(call, reject=[pb.Failure(offset=offset) for offset in leader.deliver()["w"]])
    assert not leader.queue.dying()
    leader.write()
    leader.queue.buried(leader.queue.dying(), (), count)
    leader.write()
    assert Leader(count, leader.parts).open("late", working=started(0, count - 1)).lost == {0, count - 1}


def test_write_has_only_what_has_changed():
    leader = Leader(60_000)
    call = leader.open("w", 10_000)
    leader.dues = dict.fromkeys(range(50_000), 3600 * SECOND)
    jobs = leader.deliver()["w"]
    leader.write()
    leader.send(call, start=jobs, done=jobs[:5000])
    assert sum(map(len, leader.write().values())) < 100
    state = Leader(60_000, leader.parts).queue.state
    assert (len(state.jobs.delayed), state.spans.count) == (10_000, 40_000)


@pytest.mark.parametrize(
    ("epochs", "end", "first"), [([(1, 0)], 2, 2), ([(1, 0), (5, 3)], 9, 3), ([(5, 6)], 9, 6)]
)
def test_queue_goes_back_if_the_log_has_lost_messages(epochs, end, first):
    old = Leader(6)
    old.queue.state.log_epoch = 1
    call = old.open("w")
    old.send(call, done=old.deliver()["w"][:5])
    old.write()
    new = Leader(end, old.parts)
    assert new.queue.check_log(epochs, end) == (first < 6)
    assert new.queue.state.next == first
    assert new.open("w", working=started(5)).lost == ({5} if first < 6 else set())


def test_table_refuses_earlier_leaders_and_applies_a_write_once():
    table = QueueStateTable()

    def ask(kind, epoch, run, number=0, stream_id=b"1", **parts):
        name = queue_state_pb2.Name(stream="s", group="a,b")
        fence = queue_state_pb2.Fence(name=name, stream_id=stream_id, epoch=epoch, run=run, number=number)
        answer, records = table.decide(Request(kind=kind, fence=fence, parts=parts))
        table.apply(records)
        return answer

    assert ask(Request.OPEN, 1, 1).outcome == Answer.MISSING
    ask(Request.CREATE, 1, 1)
    for number in (1, 2, 1):
        assert ask(Request.WRITE, 1, 1, number, head=b"%d" % number).outcome == Answer.OK
    assert ask(Request.WRITE, 1, 1, 4).outcome == Answer.FENCED
    assert ask(Request.OPEN, 2, 2).parts["head"] == b"2"
    assert ask(Request.WRITE, 1, 1, 3).outcome == ask(Request.OPEN, 1, 3).outcome == Answer.FENCED
    assert not ask(Request.CREATE, 3, 4, stream_id=b"2").parts
    assert "head" not in ask(Request.READ, 3, 5, stream_id=b"2").parts
    ask(Request.DELETE, 3, 4, stream_id=b"2")
    assert not list(table.fences())


@settings(derandomize=True, deadline=None)
@given(st.sets(st.integers(0, 60) | st.integers(0, 2**62)))
def test_ranges_keep_their_offsets(offsets):
    assert offsets_of(ranges_of(offsets)) == offsets


def test_stored_messages_become_the_field_jobs():
    messages = [
        api_pb2.Message(value=bytes(300_000), headers={"Liftbridge-Delay-Not": b"1"}),
        api_pb2.Message(offset=5, timestamp=9, headers={"LIFTBRIDGE-DELAY": b""}),
    ]
    frames = b"".join(message_frame(each.SerializeToString()) for each in messages)
    encoded, offsets, positions, delays, _ = jobs_in(frames)
    assert (offsets, delays) == ([0, 5], [(5, 9, None, b"")])
    assert len(pb.WorkResponse.FromString(encoded).jobs[0].value) == 300_000
    assert [job.offset for job in pb.WorkResponse.FromString(encoded[positions[1] : positions[2]]).jobs] == [
        5
    ]
    for broken in (frames[:3], frames[:-1], message_frame(b"\x4a\x05")):
        with pytest.raises(ValueError, match="a message is"):
            jobs_in(broken)
