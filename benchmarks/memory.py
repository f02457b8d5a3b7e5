"""Whether servers stay within the manual's formula for memory, and serve other clients, under four loads.

    python benchmarks/memory.py [--scale 1 10] [--share 0.1]

All clients use one server of a cluster of three, one of which is down. The budgets are those of a container
with 512 MiB, and each client has quotas of 1 MiB/s. The loads run at once, with `--scale` times these
clients:

- one publishes 900 kB to each of 600 partitions (several divide these among them);
- 15 subscribe to a backlog in 100 partitions, and read one message a second;
- two send batches whose acks cannot come, with correlation ids of 4 MB and of 4 kB;
- one has 600 calls of `FetchKey` for a history of 1 MB.

Meanwhile a well-behaved client publishes 20 kB ten times a second, and reads it. The benchmark fails if one
of its calls fails, or if a server's peak exceeds the formula. Each client has a loopback address of its own,
which needs Linux.
"""

from __future__ import annotations

import itertools
import socket
import statistics
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from ipaddress import IPv4Address

import trio
from deployments import Deployment, Settings
from runner import Runner, option_parser, print_table, run

from liftbridge.broker.config.memory_limits import BASE_BYTES
from liftbridge.client import Options, RpcError, connect
from liftbridge.client._connections.connection import GrpcClientConnection, open_connection
from liftbridge.proto import api_pb2
from liftbridge.protocol.grpc_messages import message_frame
from liftbridge.util.addresses import split_address

KIB = 1024
MIB = 1024 * KIB
# These loads use no other budget.
BUDGETS = {
    "limits.inflight.max.bytes": 85 * MIB,
    "limits.unsent.max.bytes": 21 * MIB,
    "streams.read.cache.max.bytes": 5 * MIB,
}
QUOTAS = {"quotas.client.publish.bytes": MIB, "quotas.client.read.bytes": MIB}
TENANTS = 600
LOGS = 100
READERS = 15
HISTORIES = 600
TIMEOUT = 60.0
SECONDS = 30.0  # of all loads together, after the last reader has begun

_sources = (str(IPv4Address("127.1.0.1") + number) for number in itertools.count())


def formula(scale: int, *, forwards: bool) -> int:
    """Return the bytes that docs/operations/deployment.md allows one of the two servers."""
    subscriptions = scale * READERS * LOGS
    histories = scale * HISTORIES
    relayed = subscriptions // 2 + histories
    calls = 32 * (subscriptions + histories) + 64 * relayed if forwards else 32 * relayed
    connections = 256 * scale * (READERS + 4)
    return BASE_BYTES + sum(BUDGETS.values()) + KIB * (40 * (TENANTS + LOGS) // 2 + connections + calls)


@asynccontextmanager
async def new_client(address: str) -> AsyncIterator[GrpcClientConnection]:
    """Connect from an address that has not used its quotas yet, with the default window of HTTP/2."""

    async def dial(*_: object) -> socket.socket:
        connected = socket.create_connection(split_address(address), source_address=(next(_sources), 0))
        connected.setblocking(False)
        return connected

    options = Options(stream_window=64 * KIB, keepalive_timeout=TIMEOUT)
    # At its own address, a server would redirect this client instead of forwarding its calls.
    connection = await open_connection("balancer:1", None, options, connect=dial)
    async with trio.open_nursery() as tasks:
        tasks.start_soon(connection.run)
        await connection.ready()
        yield connection
        tasks.cancel_scope.cancel()


async def publish(address: str, count: int, **fields: object) -> None:
    request = api_pb2.PublishRequest(**fields).SerializeToString()
    async with new_client(address) as client:
        for _ in range(count):
            await client.unary("Publish", request, TIMEOUT)


async def publish_large_messages(address: str, partitions: range) -> None:
    for partition in partitions:
        await publish(address, 1, stream="tenants", partition=partition, value=bytes(900_000))


async def read_slowly(address: str, task_status: trio.TaskStatus[None]) -> None:
    async with new_client(address) as client:
        calls = []
        for partition in range(LOGS):
            request = api_pb2.SubscribeRequest(stream="logs", partition=partition, startPosition="EARLIEST")
            calls.append(call := await client.call("SubscribeBatches"))
            await call.send(message_frame(request.SerializeToString()), last=True)
            await call.receive()
        task_status.started()
        for call in itertools.cycle(calls):
            await trio.sleep(1)
            await call.receive()


async def send_long_ids(address: str, length: int) -> None:
    batch = api_pb2.PublishBatchRequest(
        stream="orders", ackPolicy="ALL", correlationId="c" * length, messages=[{"value": b"x"}]
    )
    frame = message_frame(batch.SerializeToString())
    async with new_client(address) as client:
        call = await client.call("PublishBatches")
        with suppress(RpcError):  # the server may refuse this client
            for _ in range(400_000_000 // length):
                await call.send(frame)
        await trio.sleep_forever()


async def fetch_histories(address: str) -> None:
    frame = message_frame(api_pb2.FetchKeyRequest(stream="accounts", key=b"ann").SerializeToString())
    async with new_client(address) as client:
        calls = []
        for _ in range(HISTORIES):
            calls.append(call := await client.call("FetchKey"))
            await call.send(frame, last=True)
        for call in calls:
            await call.response()


async def behave_well(address: str, seconds: list[float], task_status: trio.TaskStatus[None]) -> None:
    """Add the time from each publish to its delivery to `seconds`."""
    async with connect(address) as client, client.subscribe("quiet") as messages:
        task_status.started()
        while True:
            began = trio.current_time()
            await client.publish("quiet", bytes(20_000))
            await anext(messages)
            seconds.append(trio.current_time() - began)
            await trio.sleep(0.1)


async def prepare(cluster: Deployment) -> None:
    async with connect(cluster.address, options=Options(timeout=TIMEOUT)) as client:
        with trio.fail_after(TIMEOUT):
            while sum(each.votes for each in (await client.cluster.status()).brokers) < len(cluster.servers):  # noqa: ASYNC110
                await trio.sleep(0.1)
            await client.create_stream("orders", replication_factor=3, min_isr=3)
            cluster.servers[-1].kill()
            while "n2" in (await client.partition("orders")).isr:  # noqa: ASYNC110
                await trio.sleep(0.1)
        await client.create_stream("quiet", replication_factor=2)
        await client.create_stream("accounts", keyed=True)
        await client.create_stream("tenants", partitions=TENANTS)
        await client.create_stream("logs", partitions=LOGS)
    await publish(cluster.address, 100, stream="accounts", key=b"ann", value=bytes(10_000))
    for partition in range(LOGS):
        await publish(cluster.address, 100, stream="logs", partition=partition, value=bytes(10_000))


async def run_loads(address: str, scale: int, duration: float) -> list[float]:
    """Run the loads until all have begun, and for `duration` more. Return the good client's latencies."""
    latencies: list[float] = []
    async with trio.open_nursery() as loads:
        await loads.start(behave_well, address, latencies)
        async with trio.open_nursery() as starting:
            for number in range(scale):
                starting.start_soon(publish_large_messages, address, range(number, TENANTS, scale))
                loads.start_soon(send_long_ids, address, 4_000_000)
                loads.start_soon(send_long_ids, address, 4_000)
                loads.start_soon(fetch_histories, address)
                for _ in range(READERS):
                    starting.start_soon(loads.start, read_slowly, address)
                await trio.sleep(1)
        await trio.sleep(duration)
        loads.cancel_scope.cancel()
    return latencies


def measure(runner: Runner) -> int:
    rows, fits = [], True
    for scale in runner.options.scale:
        with runner.deploy("liftbridge", Settings(servers=3, config=BUDGETS | QUOTAS)) as cluster:
            trio.run(prepare, cluster)
            latencies = trio.run(run_loads, cluster.address, scale, SECONDS * runner.options.share)
            row = [f"{scale}"]
            for server in cluster.servers[:2]:
                peak = KIB * server.memory_kib("VmHWM")
                allowed = formula(scale, forwards=server is cluster.servers[0])
                fits &= peak <= allowed
                row.append(f"{peak // MIB} of {allowed // MIB}")
            rows.append([*row, f"{1000 * statistics.median(latencies):.0f}", f"{1000 * max(latencies):.0f}"])
    print_table(["scale", "clients' server, MiB", "other server, MiB", "median ms", "longest ms"], rows)
    return 0 if fits else 1


def main() -> int:
    parser = option_parser(__doc__, has_workloads=False)
    parser.add_argument(
        "--scale", type=int, nargs="+", default=[1, 10], help="factors for the clients (1 10)"
    )
    return run(parser, measure)


if __name__ == "__main__":
    sys.exit(main())
