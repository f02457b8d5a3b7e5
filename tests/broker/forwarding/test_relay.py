"""The relay of forwarded calls, and their connection, against a gRPC server in the same process."""

from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
import trio

from liftbridge.broker.forwarding.relay import BUSY_WINDOW, ResponseRelay
from liftbridge.broker.forwarding.upstreams import INITIAL_WINDOW, ForwardedCall
from liftbridge.broker.peers.link_connection import LinkConnection
from liftbridge.client.errors import RpcError, StatusCode
from liftbridge.net.rpc import RawGrpcService, RpcLimits, RpcServer, rpc_error
from liftbridge.net.rpc.budget import BufferBudget
from liftbridge.net.sockets import ReadCycle
from liftbridge.protocol.grpc_messages import PREFIX, message_frame, split_messages
from liftbridge.protocol.http2_windows import ConnectionWindow
from liftbridge.protocol.reasons import Reason

HOST = "127.0.0.1"
SMALL = message_frame(b"small")


async def until(condition):
    while not condition():  # the sockets signal no event
        await trio.sleep(0.001)


class Reader:
    """The sink and the outlet of a relay, which record what they get."""

    def __init__(self):
        self.room = BUSY_WINDOW
        self.accepts = True
        self.gate = trio.Event()
        self.gate.set()
        self.received = []  # (path, bytes)
        self.error = None
        self.ended = trio.Event()

    @property
    def data(self):
        return b"".join(data for _, data in self.received)

    @property
    def paths(self):
        return [path for path, _ in self.received]

    def send_at_once(self, data):
        if self.accepts:
            self.received.append(("outlet", data))
        return self.accepts

    async def sink(self, data, *, is_complete):
        self.received.append(("sink" if is_complete else "part", bytes(data)))
        await self.gate.wait()


class Upstream:
    """A server whose calls send what a test tells them, and a connection to it."""

    def __init__(self, nursery, limits):
        self.nursery = nursery
        self.budget = BufferBudget(limits)
        self.read_cycle = ReadCycle()
        service = RawGrpcService("test", {"Read": self._serve}, 1024)
        self.server = RpcServer([service], limits=limits, read_cycle=self.read_cycle)
        self.in_flight = ConnectionWindow(INITIAL_WINDOW)
        self.serving = 0
        self._accepted, self._commands = trio.open_memory_channel(100)

    async def _serve(self, call):
        commands, received = trio.open_memory_channel(100)
        self._accepted.send_nowait(commands)
        self.serving += 1
        try:
            async for command in received:
                if isinstance(command, Exception):
                    raise command
                await call.stream.send_reserved(command, is_complete=True)
        finally:
            self.serving -= 1

    async def relay(self, reader):
        """Begin a call that `reader` reads. Return it, and the channel for what the server is to send."""
        call = self.connection.call(ForwardedCall, "/test/Read", {})
        call.in_flight = self.in_flight
        request = SimpleNamespace(outlet=SimpleNamespace(connection=self))

        async def run():
            try:
                with ResponseRelay(request, call) as relay:
                    await relay.pass_to(reader.sink, reader)
            except (RpcError, ZeroDivisionError) as error:
                reader.error = error
            self.connection.cancel(call)
            reader.ended.set()

        self.nursery.start_soon(run)
        return call, await self._commands.receive()


@asynccontextmanager
async def connected(**limits):
    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            upstream = Upstream(nursery, RpcLimits(**limits))
            listeners = await trio.open_tcp_listeners(0, host=HOST)
            await nursery.start(upstream.server.serve, listeners)
            port = listeners[0].socket.getsockname()[1]
            upstream.connection = await LinkConnection.connect(
                HOST, port, None, upstream.read_cycle, window=INITIAL_WINDOW, in_flight=upstream.in_flight
            )
            nursery.start_soon(upstream.connection.run)
            await upstream.connection.ready()
            yield upstream
            nursery.cancel_scope.cancel()


async def deliver(commands, reader, data):
    expected = reader.data + data
    commands.send_nowait(data)
    await until(lambda: reader.data == expected)


async def test_messages_pass_without_the_task_for_many_windows():
    async with connected() as upstream:
        _, commands = await upstream.relay(reader := Reader())
        for number in range(40):
            await deliver(commands, reader, message_frame(bytes([number]) * 1000 * number))
        commands.close()
        await reader.ended.wait()
        assert set(reader.paths) == {"outlet"}
        assert all(split_messages(data) for _, data in reader.received)
        assert (reader.error, upstream.budget.reserved) == (None, 0)


@pytest.mark.parametrize("change", [{"room": 0}, {"accepts": False}])
async def test_declined_messages_go_to_the_sink_and_later_ones_wait_for_it(change):
    async with connected() as upstream:
        call, commands = await upstream.relay(reader := Reader())
        vars(reader).update(change, gate=trio.Event())
        await deliver(commands, reader, SMALL)
        vars(reader).update(room=BUSY_WINDOW, accepts=True)
        commands.send_nowait(SMALL)
        await until(lambda: call.waiting)
        assert reader.paths == ["sink"]
        reader.gate.set()
        await until(lambda: call.needed)
        await deliver(commands, reader, SMALL)
        assert reader.paths == ["sink", "sink", "outlet"]


async def test_stalled_reader_holds_only_its_window_and_delays_no_other_call():
    async with connected() as upstream:
        stalled = Reader()
        vars(stalled).update(room=0, gate=trio.Event())
        call, commands = await upstream.relay(stalled)
        backlog = message_frame(bytes(1000)) * 5000
        commands.send_nowait(backlog)
        await until(lambda: not call.receive_window)
        _, others = await upstream.relay(reader := Reader())
        await deliver(others, reader, SMALL)
        assert len(stalled.data) + call.waiting <= INITIAL_WINDOW + upstream.budget.reserved
        assert INITIAL_WINDOW + upstream.budget.reserved <= BUSY_WINDOW + upstream.in_flight.growth
        stalled.gate.set()
        await until(lambda: stalled.data == backlog)


@pytest.mark.parametrize(("max_unsent", "is_whole"), [(4 * BUSY_WINDOW, True), (1, False)])
async def test_large_message_is_passed_in_parts_only_without_a_reservation(max_unsent, is_whole):
    async with connected(max_unsent=max_unsent) as upstream:
        _, commands = await upstream.relay(reader := Reader())
        await deliver(commands, reader, message_frame(bytes(range(256)) * 2000) + SMALL)
        assert ("part" not in reader.paths) == is_whole
        await deliver(commands, reader, SMALL)
        assert reader.paths[-1] == "outlet"


async def test_compressed_messages_pass_whole_and_unchanged():
    compressed = PREFIX.pack(1, 600) + bytes(600)
    whole = compressed + SMALL + compressed * 2
    async with connected(max_unsent=1) as upstream:
        _, commands = await upstream.relay(reader := Reader())
        commands.send_nowait(whole + compressed[:-1])
        await until(lambda: reader.received)
        assert reader.received == [("outlet", whole)]
        large = PREFIX.pack(1, 3 * INITIAL_WINDOW) + bytes(3 * INITIAL_WINDOW)
        commands.send_nowait(compressed[-1:] + large)
        await until(lambda: reader.data == whole + compressed + large)
        assert reader.paths[-2:] == ["part", "sink"]


async def test_error_follows_the_whole_messages_and_drops_an_incomplete_one():
    async with connected() as upstream:
        call, commands = await upstream.relay(reader := Reader())
        commands.send_nowait(SMALL + SMALL[:-1])
        await until(lambda: call.waiting)
        upstream.connection.close("the test says so")
        await reader.ended.wait()
        assert (reader.data, reader.error.code) == (SMALL, StatusCode.UNAVAILABLE)


async def test_status_of_the_server_is_raised():
    async with connected() as upstream:
        _, commands = await upstream.relay(reader := Reader())
        commands.send_nowait(SMALL)
        commands.send_nowait(rpc_error(Reason.NOT_LEADER, "ask another"))
        await reader.ended.wait()
        assert (reader.data, reader.error.reason) == (SMALL, Reason.NOT_LEADER)


async def test_exception_of_an_outlet_ends_only_its_call():
    async with connected() as upstream:
        _, commands = await upstream.relay(broken := Reader())
        _, others = await upstream.relay(reader := Reader())
        broken.send_at_once = lambda _: 1 / 0
        commands.send_nowait(SMALL)
        await broken.ended.wait()
        assert isinstance(broken.error, ZeroDivisionError)
        assert not broken.received
        await until(lambda: upstream.serving == 1)
        await deliver(others, reader, SMALL)


async def test_connection_stays_below_the_limit_of_the_server():
    async with connected(max_concurrent_streams=3) as upstream:
        connection = upstream.connection
        await upstream.relay(Reader())
        assert connection.has_room(2)
        assert not connection.has_room(1)
        call, _ = await upstream.relay(Reader())
        assert not connection.has_room(100)
        connection.cancel(call)
        assert connection.has_room(100)


async def test_retired_connection_closes_after_its_last_call():
    async with connected() as upstream:
        _, commands = await upstream.relay(reader := Reader())
        upstream.connection.retire()
        assert not upstream.connection.has_room(100)
        await deliver(commands, reader, SMALL)
        commands.close()
        await reader.ended.wait()
        assert reader.error is None
        assert upstream.connection.error is not None


async def test_goaway_closes_an_idle_connection():
    async with connected(idle_timeout=0.2) as upstream:
        await until(lambda: upstream.connection.error)
        assert "connect again" in str(upstream.connection.error)
