"""The order of the calls that wait to send, and the limit on what is written ahead of them."""

from types import SimpleNamespace

import trio.testing

from liftbridge.net.rpc.send_queue import SendQueue

KIB = 1024
READ = 256 * KIB


class Connection:
    """The flow control, the socket and the send buffer of a connection. A test opens its window."""

    def __init__(self):
        self.room = self.sent = self.queued = 0
        self.output = SimpleNamespace(queued=0, when_sent=lambda _: None)
        self.queue = SendQueue(self, self, 1 << 20, limits_unsent=True)
        self.order = []

    def send_room(self):
        return self.room

    def limit_unsent(self, size):
        self.kernel_limit = size

    async def send(self, name, size, times=1):
        response = None
        for _ in range(times):
            response = self.queue.place(size, response)
            await self.queue.wait_for_turn(response, size)
            self.room -= 1
            self.order.append(name)
            self.queue.on_written(response, size)

    async def allow(self, writes):
        for _ in range(writes):
            await trio.testing.wait_all_tasks_blocked()
            self.room = 1
            self.queue.pass_on()
        await trio.testing.wait_all_tasks_blocked()

    def write(self, size, *, fills_socket):
        self.sent += size
        self.output.queued = int(fills_socket)
        self.queue.on_written(self.queue.place(size, None), size)


async def with_backlogs(nursery, count):
    connection = Connection()
    for number in range(count):
        nursery.start_soon(connection.send, number, READ, 1000)
    await connection.allow(6 * count)
    assert all(5 <= connection.order.count(number) <= 7 for number in range(count))
    connection.order.clear()
    return connection


async def test_quiet_call_overtakes_backlogs_even_with_a_large_response(nursery, mock_clock):
    connection = await with_backlogs(nursery, 10)
    nursery.start_soon(connection.send, "large", READ)
    nursery.start_soon(connection.send, "ack", 30)
    await connection.allow(2)
    assert connection.order == ["ack", "large"]


async def test_small_responses_do_not_starve_backlogs(nursery, mock_clock):
    connection = await with_backlogs(nursery, 2)
    nursery.start_soon(connection.send, "live", 127 * KIB, 1000)
    await connection.allow(400)
    assert {0, 1} < set(connection.order)


async def test_new_calls_do_not_starve_backlogs(nursery, mock_clock):
    connection = await with_backlogs(nursery, 1)
    for _ in range(30):
        nursery.start_soon(connection.send, "unary", READ)
        await connection.allow(1)
    assert 0 in connection.order


async def test_cancelled_call_leaves_the_queue_and_passes_its_turn_on(nursery):
    connection = Connection()
    async with trio.open_nursery() as cancelled:
        cancelled.start_soon(connection.send, "cancelled", 1)
        nursery.start_soon(connection.send, "next", READ)
        await trio.testing.wait_all_tasks_blocked()
        cancelled.cancel_scope.cancel()
        connection.room = 1
        connection.queue.pass_on()
    await trio.testing.wait_all_tasks_blocked()
    assert (connection.order, connection.queue.waiting) == (["next"], [])


async def test_limit_follows_a_full_socket_and_recovers_however_busy_the_server_is(autojump_clock):
    connection = Connection()
    largest = connection.max_queued
    for _ in range(100):
        connection.write(20 * KIB, fills_socket=True)
        await trio.sleep(0.01)
    assert 25 * KIB < connection.max_queued == connection.kernel_limit < 100 * KIB
    for _ in range(30):
        connection.write(connection.max_queued, fills_socket=False)
        await trio.sleep(1)
    assert connection.max_queued == connection.kernel_limit == largest
