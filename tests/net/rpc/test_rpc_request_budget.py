"""Clients get their windows out of the server's budget, so one that obeys flow control is only slowed down.

The clock stands still unless a test advances it, so nothing here relies on the end of stalled calls
without saying so.
"""

import gzip
import random
from collections.abc import Callable
from functools import partial

import pytest
import trio
import trio.testing
from hyperframe.frame import DataFrame, SettingsFrame, WindowUpdateFrame
from rpc_support import Api, length_prefixed, serve

from liftbridge.client import Options, RpcError, StatusCode
from liftbridge.client._connections.connection import GrpcClientConnection, open_connection
from liftbridge.net.rpc import RpcLimits, RpcServer
from liftbridge.proto import api_pb2

KIB, MIB = 1 << 10, 1 << 20
CALL_BYTES = 16 * KIB  # what a call may hold outside the budget
BUDGET = 8 * MIB
LIMITS = RpcLimits(max_held=BUDGET)
INITIAL_WINDOW_SIZE = 4

pytestmark = pytest.mark.usefixtures("mock_clock")


def request(size: int, action: str = "echo") -> bytes:
    return api_pb2.PublishRequest(stream=action, value=bytes(size)).SerializeToString()


async def settle() -> None:
    """Wait until the clients have sent all that they may."""
    await trio.testing.wait_all_tasks_blocked(0.05)


class Load:
    """A server, and clients that record how their calls end."""

    def __init__(self, nursery: trio.Nursery, api: Api, server: RpcServer, port: int) -> None:
        self.nursery, self.state, self.server, self.port = nursery, api.state, server, port
        self.ended: list[StatusCode] = []
        self.sent = 0

    @classmethod
    async def start(cls, nursery: trio.Nursery, limits: RpcLimits = LIMITS) -> "Load":
        api = Api()
        return cls(nursery, api, *await serve(nursery, api, limits=limits))

    async def connect(self) -> GrpcClientConnection:
        connection = await open_connection(f"127.0.0.1:{self.port}", None, Options(keepalive_interval=3600))
        self.nursery.start_soon(connection.run)
        await connection.ready()
        return connection

    async def call(
        self, connection: GrpcClientConnection, method: str, data: bytes, last: bool = True
    ) -> None:
        try:
            with await connection.call(method) as call:
                for start in range(0, len(data), 4 * KIB):
                    piece = data[start : start + 4 * KIB]
                    await call.send(piece, last=last and start + len(piece) == len(data))
                    self.sent += len(piece)
                while await call.receive():
                    pass
        except RpcError as error:
            self.ended.append(error.code)
        else:
            self.ended.append(StatusCode.OK)

    def begin(self, connection: GrpcClientConnection, method: str, data: bytes, last: bool = True) -> None:
        self.nursery.start_soon(self.call, connection, method, data, last)

    async def until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            await settle()

    async def advance(self, clock: trio.testing.MockClock, periods: int) -> None:
        for _ in range(periods):
            clock.jump(LIMITS.stall_timeout)
            await settle()


@pytest.fixture
async def load(nursery):
    return await Load.start(nursery)


@pytest.mark.parametrize("size", [KIB, 512 * KIB])
@pytest.mark.parametrize("connections", [1, 40])
async def test_burst_waits_within_the_budget(load, connections, size):
    clients = [await load.connect() for _ in range(connections)]
    data = length_prefixed(request(size, "stall"), *[request(size)] * (512 * KIB // size))
    for number in range(40):
        load.begin(clients[number % connections], "PublishAsync", data)
    await settle()
    assert load.ended == []
    assert MIB < load.sent <= BUDGET + 40 * CALL_BYTES
    load.state.release.set()
    await load.until(lambda: len(load.ended) == 40)
    assert set(load.ended) == {StatusCode.OK}
    assert load.server.bytes_held == 0


@pytest.mark.parametrize("connections", [1, 20])
async def test_partial_requests_do_not_wait_for_each_other(load, connections):
    """The clients interleave requests that together are ten times the budget."""
    clients = [await load.connect() for _ in range(connections)]
    for number in range(80):
        load.begin(clients[number % connections], "Publish", length_prefixed(request(MIB)))
    await load.until(lambda: len(load.ended) == 80)
    assert set(load.ended) == {StatusCode.OK}


async def test_unary_requests_count_until_they_are_answered(load):
    client = await load.connect()
    for _ in range(300):
        load.begin(client, "Publish", length_prefixed(request(60 * KIB, "wait")))
    await settle()
    assert 2 * load.state.running * 60 * KIB <= BUDGET
    assert load.server.bytes_held <= BUDGET
    load.state.release.set()
    await load.until(lambda: len(load.ended) == 300)
    assert set(load.ended) == {StatusCode.OK}


async def test_request_that_is_larger_than_the_budget_passes_alone(nursery):
    load = await Load.start(nursery, RpcLimits(max_held=MIB))
    for _ in range(3):
        load.begin(await load.connect(), "Publish", length_prefixed(request(3 * MIB)))
    await load.until(lambda: len(load.ended) == 3)
    assert set(load.ended) == {StatusCode.OK}


async def test_compressed_requests_wait_before_they_are_expanded(load, connect):
    client = await connect(load.port)
    body = gzip.compress(request(3 * MIB, "wait"))
    heads = [client.headers("/proto.API/Publish", grpc_encoding="gzip") for _ in range(10)]
    for head in heads:
        message = b"\1" + len(body).to_bytes(4, "big") + body
        await client.send(head, DataFrame(head.stream_id, message, flags=["END_STREAM"]))
    await settle()
    assert load.state.running == 1
    load.state.release.set()
    ends = [await client.until(lambda frame: "END_STREAM" in frame.flags) for _ in heads]
    assert {end.fields["grpc-status"] for end in ends} == {"0"}


async def test_one_connection_leaves_room_for_others(load):
    greedy = await load.connect()
    for _ in range(100):
        load.begin(greedy, "Publish", length_prefixed(request(256 * KIB, "sleep")))
    await settle()
    await load.call(await load.connect(), "Publish", length_prefixed(request(64 * KIB)))
    assert load.ended == [StatusCode.OK]


async def test_stalled_calls_do_not_block_their_connection(nursery):
    load = await Load.start(nursery, RpcLimits())
    client = await load.connect()
    for _ in range(20):
        load.begin(client, "PublishAsync", length_prefixed(*[request(8 * KIB, "sleep")] * 200))
    await settle()
    await load.call(client, "Publish", length_prefixed(request(MIB)))
    assert load.ended == [StatusCode.OK]


STALLS = {
    "client stops sending": length_prefixed(request(MIB))[: 8 * KIB],
    "handler is stuck": length_prefixed(request(MIB, "sleep")),
}


@pytest.mark.parametrize("stall", STALLS)
@pytest.mark.parametrize("shared", [False, True], ids=["own connections", "through a proxy"])
async def test_stalled_calls_make_room_for_a_healthy_one(load, mock_clock, stall, shared):
    client = await load.connect()
    for _ in range(3 if shared else 5):
        load.begin(client if shared else await load.connect(), "PublishAsync", STALLS[stall], last=False)
    load.begin(client, "PublishAsync", length_prefixed(request(KIB)), last=False)  # idle, and holds nothing
    await settle()
    await load.advance(mock_clock, 3)
    assert load.ended == []  # nobody needs their memory
    load.begin(client, "Publish", length_prefixed(request(MIB)))
    await settle()
    await load.call(client, "Publish", length_prefixed(request(4 * KIB)))
    assert load.ended == [StatusCode.OK]  # small requests never wait
    await load.advance(mock_clock, 2)
    assert load.ended == [StatusCode.OK, *[StatusCode.UNAVAILABLE] * (3 if shared else 5), StatusCode.OK]


async def test_call_that_begins_to_wait_late_in_a_period_ends_no_other_call(load, mock_clock):
    load.begin(await load.connect(), "Publish", length_prefixed(request(3 * MIB, "sleep")))
    await settle()
    await load.advance(mock_clock, 3)
    load.server.budget.on_shortage()  # begins a period, as a window that cannot grow does
    await settle()
    mock_clock.jump(LIMITS.stall_timeout - 0.1)
    load.begin(await load.connect(), "Publish", length_prefixed(request(3 * MIB)))
    await settle()
    mock_clock.jump(0.2)
    await settle()
    assert load.ended == []
    await load.advance(mock_clock, 1)
    await load.until(lambda: len(load.ended) == 2)
    assert load.ended == [StatusCode.UNAVAILABLE, StatusCode.OK]


async def test_slow_client_keeps_its_reservation(load, mock_clock):
    data = length_prefixed(request(3 * MIB))
    slow = await (await load.connect()).call("PublishAsync")
    await slow.send(data[: 32 * KIB])
    await settle()
    load.begin(await load.connect(), "Publish", data)
    for start in range(32 * KIB, 160 * KIB, 32 * KIB):
        await slow.send(data[start : start + 32 * KIB])
        await settle()
        await load.advance(mock_clock, 1)
    assert load.ended == []
    await slow.send(data[160 * KIB :], last=True)
    assert await slow.receive()
    await load.until(lambda: load.ended == [StatusCode.OK])


async def test_request_that_waits_too_long_may_be_repeated(nursery, mock_clock):
    load = await Load.start(nursery, RpcLimits(max_held=BUDGET, request_timeout=1))
    for action in ("sleep", "echo"):
        load.begin(await load.connect(), "Publish", length_prefixed(request(3 * MIB, action)))
        await settle()
    mock_clock.jump(1)
    await settle()
    assert load.ended == [StatusCode.UNAVAILABLE]


async def test_idle_connections_lose_their_windows_to_a_busy_one(nursery, mock_clock):
    load = await Load.start(nursery, RpcLimits(max_held=64 * MIB))
    data = length_prefixed(*[request(8 * KIB)] * 256)
    for _ in range(30):
        await load.call(await load.connect(), "PublishAsync", data)
    busy = await load.connect()
    await load.call(busy, "PublishAsync", data)
    assert busy.writer.window < MIB
    await load.advance(mock_clock, 2)
    assert load.server.budget.extra_window == 0
    await load.call(busy, "PublishAsync", data * 8)
    assert busy.writer.window > 4 * MIB
    assert (await busy.call("PublishAsync")).send_window == LIMITS.stream_window


async def test_client_that_ignores_the_narrow_window_gets_no_more(nursery, connect):
    load = await Load.start(nursery, RpcLimits(max_held=256 * KIB))
    client = await connect(load.port)
    settings = await client.until(lambda frame: isinstance(frame, SettingsFrame))
    assert settings.settings[INITIAL_WINDOW_SIZE] == CALL_BYTES
    for _ in range(4):
        await client.call("PublishAsync", request(15 * KIB, "sleep"), end=False)
    await client.ping()
    assert not [
        frame for frame in client.frames if isinstance(frame, WindowUpdateFrame) and not frame.stream_id
    ]
    await client.send(SettingsFrame(0, flags=["ACK"]))
    await client.until(lambda frame: isinstance(frame, WindowUpdateFrame) and not frame.stream_id)


@pytest.mark.parametrize("seed", range(3))
async def test_cancelled_calls_and_lost_connections_return_everything(load, seed):
    draw = random.Random(seed)
    clients = [await load.connect() for _ in range(6)]
    scopes = [trio.CancelScope() for _ in range(60)]

    async def call(scope: trio.CancelScope) -> None:
        method = draw.choice(["Publish", "PublishAsync"])
        sizes = draw.choices([100, 20 * KIB, 300 * KIB], k=1 if method == "Publish" else 4)
        with scope:
            await load.call(draw.choice(clients), method, length_prefixed(*map(request, sizes)))

    async with trio.open_nursery() as calls:
        for scope in scopes:
            calls.start_soon(call, scope)
        faults = [scope.cancel for scope in scopes[:25]] + [partial(clients[0].close, "lost")]
        for fault in draw.sample(faults, len(faults)):
            for _ in range(draw.randrange(8)):
                await trio.lowlevel.checkpoint()
            fault()
    assert set(load.ended) <= {StatusCode.OK, StatusCode.UNAVAILABLE}
    for client in clients:
        client.close("done")
    await load.until(lambda: not load.server.connections)
    budget = load.server.budget
    assert (budget.held, budget.extra_window, budget.has_waiters) == (0, 0, False)
    assert budget.has_room(2 * BUDGET)  # no reservation is left
