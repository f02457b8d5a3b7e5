"""`liftbridge.net.poller`, the task that reads all sockets."""

import itertools
import math
import os
import socket
import threading
from functools import partial

import pytest
import trio
import trio.testing

from liftbridge.net import poller
from liftbridge.net.poller import current_poller, read_ready
from liftbridge.net.sockets import ReadCycle

needs_poller = pytest.mark.skipif(not poller.POSSIBLE, reason="there is no poller")


@pytest.fixture
def pair():
    ours, theirs = socket.socketpair()
    ours.setblocking(False)
    with ours, theirs:
        yield ours, theirs


@pytest.fixture(params=["poller", "no poller"])
def either_way(request, monkeypatch):
    """Systems without epoll have no poller."""
    monkeypatch.setattr(poller, "POSSIBLE", request.param == "poller")


async def test_a_reader_is_called_until_it_returns_false(nursery, pair, either_way):
    ours, theirs = pair
    received = []

    def on_readable():
        received.append(ours.recv(1))
        return received[-1] != b"3"

    theirs.send(b"12345")
    with trio.fail_after(10):
        await read_ready(ours.fileno(), on_readable, ReadCycle())
        assert received == [b"1", b"2", b"3"]
        received.clear()
        theirs.send(b"3")
        await read_ready(ours.fileno(), on_readable, ReadCycle())
    assert received == [b"4", b"5", b"3"]


async def test_exception_of_a_reader_reaches_its_task(pair, either_way):
    ours, theirs = pair
    theirs.send(b"x")

    def on_readable():
        raise ValueError("no protocol that we know")

    with trio.fail_after(10):
        with pytest.raises(ValueError, match="no protocol"):
            await read_ready(ours.fileno(), on_readable, ReadCycle())
        await read_ready(ours.fileno(), lambda: False, ReadCycle())  # the socket can be read by another one


async def test_cancelled_reader_is_not_called(nursery, pair, either_way):
    ours, theirs = pair
    calls = []
    with trio.CancelScope() as scope:
        nursery.start_soon(trio.testing.wait_all_tasks_blocked)
        scope.cancel()
        await read_ready(ours.fileno(), lambda: calls.append(1) or True, ReadCycle())
    theirs.send(b"x")
    await trio.testing.wait_all_tasks_blocked()
    assert calls == []


async def test_reader_can_cancel_itself_and_others(nursery, pair):
    """A protocol error closes a connection while its data is being read."""
    scopes = [trio.CancelScope() for _ in range(2)]
    ended = []
    others = socket.socketpair()

    async def read(scope, fd):
        with scope:
            await read_ready(fd, cancel_both, ReadCycle())
        ended.append(scope.cancelled_caught)

    def cancel_both():
        for scope in scopes:
            scope.cancel()
        return True

    with others[0], others[1]:
        async with trio.open_nursery() as readers:
            readers.start_soon(read, scopes[0], pair[0].fileno())
            readers.start_soon(read, scopes[1], others[0].fileno())
            await trio.testing.wait_all_tasks_blocked()
            pair[1].send(b"x")
            others[1].send(b"x")
    assert ended == [True, True]


async def test_busy_socket_does_not_starve_other_tasks(nursery, pair):
    ours, theirs = pair
    theirs.send(b"x")
    calls = 0

    def on_readable():  # never takes what is there
        nonlocal calls
        calls += 1
        return True

    with trio.fail_after(10):
        async with trio.open_nursery() as busy:
            busy.start_soon(read_ready, ours.fileno(), on_readable, ReadCycle())
            for _ in range(20):
                await trio.lowlevel.checkpoint()
            await trio.sleep(0.01)
            busy.cancel_scope.cancel()
    assert calls > 2


async def test_descriptor_number_can_be_reused(pair, nursery):
    ours, theirs = pair
    theirs.send(b"x")
    with trio.fail_after(10):
        await read_ready(ours.fileno(), lambda: False, ReadCycle())
        again, other = socket.socketpair()
        with again, other:
            os.dup2(again.fileno(), ours.fileno())  # closes it first
            other.send(b"y")
            await read_ready(ours.fileno(), lambda: ours.recv(1) != b"y", ReadCycle())


@needs_poller
async def test_every_loop_has_one_poller():
    assert current_poller() is current_poller() is not None


@needs_poller
async def test_output_of_a_poll_round_is_sent_at_its_end(nursery):
    """Messages from many clients are sent to NATS with one system call."""
    read_cycle, sent, read = ReadCycle(), [], []
    pairs = [socket.socketpair() for _ in range(3)]

    def send():
        sent.append(len(read))

    def on_readable(ours):
        read.append(ours.recv(1))
        assert read_cycle.later(send)
        return False

    async with trio.open_nursery() as readers:
        for ours, _ in pairs:
            readers.start_soon(read_ready, ours.fileno(), partial(on_readable, ours), read_cycle)
        await trio.testing.wait_all_tasks_blocked()
        for _, theirs in pairs:
            theirs.send(b"x")
    assert (len(read), sent) == (3, [3])
    for pair in pairs:
        for each in pair:
            each.close()


@needs_poller
async def test_a_task_of_the_same_pass_waits_for_one_round_at_most(pair):
    ours, theirs = pair
    calls = []
    theirs.send(b"x")
    async with trio.open_nursery() as busy:
        busy.start_soon(
            read_ready, ours.fileno(), lambda: calls.append(None) or len(calls) < 1000, ReadCycle()
        )
        for _ in range(100):  # Trio runs the tasks of a pass in a random order
            before = len(calls)
            await trio.lowlevel.checkpoint()
            assert len(calls) - before <= 2
        busy.cancel_scope.cancel()


class Passes(trio.abc.Instrument):
    count = 0

    def before_io_wait(self, timeout):
        self.count += 1


@needs_poller
async def test_the_poller_keeps_the_thread_while_trio_has_nothing_to_do(pair):
    ours, theirs = pair
    passes, seen = Passes(), []
    trio.lowlevel.add_instrument(passes)
    theirs.send(b"x")
    await read_ready(ours.fileno(), lambda: seen.append(passes.count) or len(seen) < 200, ReadCycle())
    assert len(set(seen)) < 50


@needs_poller
@pytest.mark.parametrize("cause", ["task", "thread", "timer"])
async def test_work_of_trio_waits_for_one_poll_iteration_at_most(pair, cause):
    ours, theirs = pair
    calls, woken, scope = [], trio.Event(), trio.CancelScope()
    theirs.send(b"x")

    def on_readable():  # never takes what is there
        calls.append(None)
        if len(calls) == 5 and cause == "task":
            woken.set()
        elif len(calls) == 5 and cause == "thread":
            if poller.POSSIBLE:
                poller.current_poller().task_scheduled(None)  # the task that has just started the thread
            trio.lowlevel.current_trio_token().run_sync_soon(woken.set)
        elif len(calls) == 5:
            scope.deadline = trio.current_time() + 1e-6
            poller.recheck_deadlines()
        return True

    async with trio.open_nursery() as busy:
        busy.start_soon(read_ready, ours.fileno(), on_readable, ReadCycle())
        with scope:
            await woken.wait()
        assert len(calls) <= 9  # Trio may run the poller once more in each pass
        busy.cancel_scope.cancel()


@needs_poller
async def test_the_end_of_a_thread_that_a_client_waits_for_is_noticed_after_one_poll_iteration(pair):
    ours, theirs = pair
    calls, noticed_at, token = [], [], trio.lowlevel.current_trio_token()
    may_end = threading.Event()
    theirs.send(b"x")

    def on_readable():
        calls.append(None)
        if len(calls) == 20_000:  # several slices after the last task
            token.run_sync_soon(lambda: noticed_at.append(len(calls)) or may_end.set())
        return True

    async with trio.open_nursery() as busy:
        busy.start_soon(read_ready, ours.fileno(), on_readable, ReadCycle())
        await poller.run_in_thread(may_end.wait)
        busy.cancel_scope.cancel()
    assert noticed_at[0] <= 20_004


@pytest.mark.parametrize("cause", ["thread", "timer"])
async def test_work_of_trio_that_the_poller_does_not_expect_runs_after_its_slice(pair, cause):
    ours, theirs = pair
    calls, woken, scope = itertools.count(), trio.Event(), trio.CancelScope()
    theirs.send(b"x")

    def on_readable():
        if next(calls) == 50_000:  # several slices after the last task
            trio.lowlevel.current_trio_token().run_sync_soon(woken.set if cause == "thread" else int)
            scope.deadline = trio.current_time() + 1e-6 if cause == "timer" else math.inf
        return True

    async with trio.open_nursery() as busy:
        busy.start_soon(read_ready, ours.fileno(), on_readable, ReadCycle())
        with scope:
            await woken.wait()
        assert woken.is_set() == (cause == "thread")
        busy.cancel_scope.cancel()


async def test_a_socket_of_trio_is_served_beside_a_busy_one(pair):
    ours, theirs = pair
    calls = []
    theirs.send(b"x")

    def on_readable():  # never takes what is there
        calls.append(None)
        return len(calls) != 5 or ours.send(b"y") == 1

    async with trio.open_nursery() as busy:
        busy.start_soon(read_ready, ours.fileno(), on_readable, ReadCycle())
        await trio.lowlevel.wait_readable(theirs)
        busy.cancel_scope.cancel()


async def spins_for(pair, messages):
    """Return how often the poller spins while a publisher sends messages with long pauses."""
    ours, theirs = pair
    read_cycle = ReadCycle()

    def on_readable():
        read_cycle.stored = True
        return ours.recv(1) == b"x"

    async with trio.open_nursery() as readers:
        readers.start_soon(read_ready, ours.fileno(), on_readable, read_cycle)
        for _ in range(messages):
            theirs.send(b"x")
            await trio.testing.wait_all_tasks_blocked(0.001)
        theirs.send(b".")
    return current_poller().spins


@needs_poller
async def test_spins_in_vain_become_rare(pair, monkeypatch):
    monkeypatch.setattr(poller, "usable_processors", lambda: 2)
    poller.allow_spinning()
    assert 1 <= await spins_for(pair, 200) <= 10


@needs_poller
async def test_answers_that_come_soon_do_not_excuse_spins_in_vain(pair, monkeypatch):
    """A leader gets a report soon after each message, and then nothing for long."""
    monkeypatch.setattr(poller, "usable_processors", lambda: 2)
    poller.allow_spinning()
    ours, theirs = pair
    read_cycle = ReadCycle()

    def on_readable():
        read_cycle.stored = True
        received = ours.recv(1)
        if received == b"m":
            theirs.send(b"r")
        return received != b"."

    async with trio.open_nursery() as readers:
        readers.start_soon(read_ready, ours.fileno(), on_readable, read_cycle)
        for _ in range(200):
            theirs.send(b"m")
            await trio.testing.wait_all_tasks_blocked(0.001)
        theirs.send(b".")
    assert current_poller().spins <= 40


@needs_poller
async def test_no_spin_under_a_quota_of_less_than_two_processors(pair, monkeypatch):
    monkeypatch.setattr(poller, "usable_processors", lambda: 1.5)
    poller.allow_spinning()
    assert await spins_for(pair, 10) == 0


async def test_call_at_rest_comes_once_after_the_reader_in_a_turn(pair, either_way):
    ours, theirs = pair
    read_cycle, events = ReadCycle(), []

    def rest():
        events.append(("rest", read_cycle.is_open))

    def on_readable():
        read_cycle.when_idle(rest)
        read_cycle.when_idle(rest)
        events.append(("read", read_cycle.is_open))
        return False

    theirs.send(b"x")
    with trio.fail_after(10):
        await read_ready(ours.fileno(), on_readable, read_cycle)
    read_cycle.when_idle(rest)
    assert events == [("read", True), ("rest", True), ("rest", False)]
