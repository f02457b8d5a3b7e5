"""A lane's window follows the rate of its leader, and connections share it fairly."""

from collections import Counter, deque

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from liftbridge.broker.publishing.admission import MAX_IN_FLIGHT, MIB, QUANTUM, AdmissionQueue
from liftbridge.native._wire import TARGET_DELAY, LaneShare, ShareTable

FIRST_WINDOW = 4 * MIB
MAX_WINDOW = MAX_IN_FLIGHT // 2


class Connection:
    """The key by which calls share their turns."""


class Server:
    """A lane whose leader answers requests in order."""

    def __init__(self, budget=1024 * MIB):
        self.shares = ShareTable()
        self.share = LaneShare(1)
        self.queue = AdmissionQueue(self.shares, budget)
        self.answered = Counter()  # the cost, by connection
        self.latency = None  # of the last request
        self._in_flight = deque()

    async def overload(self, rate, calls, seconds=10):
        """Answer `rate` bytes per second, while each call, a connection and a cost, publishes all it can."""
        with trio.move_on_after(seconds):
            async with trio.open_nursery() as nursery:
                for connection, cost in calls:
                    nursery.start_soon(self._publish, connection, cost)
                await wait_all_tasks_blocked()
                nursery.start_soon(self._answer, rate)
                while True:
                    await trio.sleep(TARGET_DELAY)
                    self.shares.adjust(TARGET_DELAY)

    async def _publish(self, connection, cost):
        while True:
            credit = await self.queue.wait_for_credit(self.share, connection, cost)
            for _ in range(credit // cost):
                self.shares.charge(self.share, cost)
                self._in_flight.append((connection, cost, trio.current_time()))

    async def _answer(self, rate):
        while True:
            connection, cost, admitted_at = self._in_flight.popleft()
            await trio.sleep(cost / rate)
            self.latency = trio.current_time() - admitted_at
            self.answered[connection] += cost
            self.answer(cost)

    def answer(self, cost):
        self.shares.record_answer(self.share, cost)
        self.shares.charge(self.share, -cost)


@pytest.mark.parametrize("rate", [24 * MIB, 64 * MIB])
async def test_admitted_messages_wait_for_the_target_delay(autojump_clock, rate):
    server = Server()
    await server.overload(rate, [(Connection(), QUANTUM) for _ in range(60)], seconds=3)
    assert server.latency == pytest.approx(TARGET_DELAY, rel=0.2)


@pytest.mark.parametrize("calls, cost", [(20, QUANTUM), (1, 4 * QUANTUM), (1, QUANTUM // 4)])
async def test_share_of_a_connection_depends_neither_on_its_calls_nor_on_their_requests(
    autojump_clock, calls, cost
):
    server = Server()
    plain = Connection()
    other = Connection()
    await server.overload(8 * MIB, [(other, cost)] * calls + [(plain, QUANTUM)])
    assert server.answered[other] == pytest.approx(server.answered[plain], rel=0.1)


async def test_request_larger_than_the_window_is_admitted():
    server = Server()
    assert await server.queue.wait_for_credit(server.share, Connection(), MAX_IN_FLIGHT + 1) > MAX_IN_FLIGHT


async def test_cancelled_call_passes_its_turn_on(autojump_clock, nursery):
    server = Server()
    connection = Connection()
    server.shares.charge(server.share, FIRST_WINDOW)

    async def wait(seconds):
        with trio.move_on_after(seconds):
            await server.queue.wait_for_credit(server.share, connection, 1)

    for seconds in (1, 100):
        nursery.start_soon(wait, seconds)
        await wait_all_tasks_blocked()
    await trio.sleep(2)
    assert server.queue.waiting_calls == 1
    server.answer(FIRST_WINDOW)
    await wait_all_tasks_blocked()
    assert (server.queue.waiting_calls, server.share.on_room) == (0, None)


async def test_call_does_not_wait_behind_one_for_another_lane(nursery):
    server = Server()
    connection = Connection()
    server.shares.charge(server.share, FIRST_WINDOW)
    nursery.start_soon(server.queue.wait_for_credit, server.share, connection, 1)
    await wait_all_tasks_blocked()
    assert await server.queue.wait_for_credit(LaneShare(1), connection, 1) == QUANTUM
    assert server.queue.waiting_calls == 1


@pytest.mark.parametrize("lanes", [1, 10, 100])
def test_silent_lanes_leave_memory_for_a_healthy_one(lanes):
    server = Server()
    silent = [LaneShare(lanes) for _ in range(lanes)]
    for share in silent:
        server.shares.charge(share, share.window)
        assert not server.shares.has_room(share)
    server.shares.adjust(TARGET_DELAY)  # the lanes were still active in this period
    server.shares.adjust(1)
    while with_room := list(filter(server.shares.has_room, silent)):
        for share in with_room:
            server.shares.charge(share, 1024)
    assert MAX_IN_FLIGHT / 2 <= server.shares.cost < MAX_IN_FLIGHT
    server.shares.charge(server.share, min(FIRST_WINDOW, MAX_IN_FLIGHT // (lanes + 1)) // 3)
    assert server.shares.has_room(server.share)


@pytest.mark.parametrize(
    "budget, answered, calls_wait, window",
    [
        (1024 * MIB, 0, False, FIRST_WINDOW),
        (1024 * MIB, 0, True, FIRST_WINDOW // 4),
        (1024 * MIB, MIB, True, FIRST_WINDOW),
        (1024 * MIB, 100 * MIB, False, MAX_WINDOW),
        (64 * MIB, 100 * MIB, True, 8 * MIB),
        (4 * MIB, 0, True, MIB // 2),
    ],
)
def test_window_stays_within_its_limits_and_shrinks_only_under_load(budget, answered, calls_wait, window):
    server = Server(budget)
    server.share.on_room = (lambda: None) if calls_wait else None
    server.shares.charge(server.share, 1)
    for _ in range(10):
        server.shares.charge(server.share, answered)
        server.answer(answered)
        server.shares.adjust(TARGET_DELAY)
    assert server.share.window == window
