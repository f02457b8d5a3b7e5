"""The admission window follows the rate of the leaders, and connections share it fairly."""

from collections import Counter, deque
from types import SimpleNamespace

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from liftbridge.broker.publishing.admission import (
    FIRST_WINDOW,
    MAX_WINDOW,
    MIB,
    MIN_WINDOW,
    QUANTUM,
    TARGET_DELAY,
    AdmissionWindow,
)


class Connection:
    """The key by which calls share their turns."""


class Server:
    """A window, and the counters of lanes whose leaders answer requests in order."""

    def __init__(self, budget=1024 * MIB):
        self.lanes = SimpleNamespace(active_cost=0, answered_cost=0, waiting_calls=0)
        self.window = AdmissionWindow(self.lanes, budget)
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
                    self.window.adjust(TARGET_DELAY)

    async def _publish(self, connection, cost):
        while True:
            credit = await self.window.wait_for_credit(connection, cost)
            for _ in range(credit // cost):
                self.lanes.active_cost += cost
                self._in_flight.append((connection, cost, trio.current_time()))

    async def _answer(self, rate):
        while True:
            connection, cost, admitted_at = self._in_flight.popleft()
            await trio.sleep(cost / rate)
            self.latency = trio.current_time() - admitted_at
            self.answered[connection] += cost
            self.lanes.active_cost -= cost
            self.lanes.answered_cost += cost
            self.window.on_room()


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
    assert await Server().window.wait_for_credit(Connection(), 2 * MAX_WINDOW + 1) > 2 * MAX_WINDOW


async def test_cancelled_call_passes_its_turn_on(autojump_clock, nursery):
    server = Server()
    connection = Connection()
    server.lanes.active_cost = server.lanes.window

    async def wait(seconds):
        with trio.move_on_after(seconds):
            await server.window.wait_for_credit(connection, 1)

    for seconds in (1, 100):
        nursery.start_soon(wait, seconds)
        await wait_all_tasks_blocked()
    await trio.sleep(2)
    assert server.lanes.waiting_calls == 1
    server.lanes.active_cost = 0  # as when parts are parked, which only the next adjustment notices
    server.window.adjust(TARGET_DELAY)
    await wait_all_tasks_blocked()
    assert server.lanes.waiting_calls == 0


@pytest.mark.parametrize(
    "budget, answered, waiting_calls, window",
    [
        (1024 * MIB, 0, 0, FIRST_WINDOW),
        (1024 * MIB, 0, 1, MIN_WINDOW),
        (1024 * MIB, MIB, 1, FIRST_WINDOW),
        (1024 * MIB, 100 * MIB, 0, MAX_WINDOW),
        (64 * MIB, 100 * MIB, 1, 8 * MIB),
        (4 * MIB, 0, 1, MIB // 2),
    ],
)
def test_window_stays_within_its_limits_and_shrinks_only_under_load(budget, answered, waiting_calls, window):
    server = Server(budget)
    server.lanes.waiting_calls = waiting_calls
    for _ in range(10):
        server.lanes.answered_cost += answered
        server.window.adjust(TARGET_DELAY)
    assert server.lanes.window == window
