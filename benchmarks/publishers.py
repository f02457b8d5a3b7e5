"""How servers treat a burst of publishers, and a publisher that is far away.

    python benchmarks/publishers.py [--only burst|distance] [--python OTHER/bin/python]

- burst: 60 publishers each send 48,000 messages of 100 bytes to six partitions with three replicas, without
  waiting for acks. Meanwhile, a client of each server publishes to another stream ten times a second.
- distance: one call sends 300 MB to a server without syncs, through a relay that adds 50 ms per round trip.
"""

from __future__ import annotations

import argparse
import math
import re
import statistics
import sys
import tempfile
import urllib.request
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path

import deployments
import trio
from deployments import Deployment, Settings

from liftbridge.client import Options, connect
from liftbridge.client._connections.connection import GrpcClientConnection, open_connection
from liftbridge.proto import api_pb2
from liftbridge.protocol.grpc_messages import message_frame
from liftbridge.util.addresses import split_address

TIMEOUT = 120.0
PUBLISHERS = 60
ROUND_TRIP = 0.05


@asynccontextmanager
async def connected(address: str) -> AsyncIterator[GrpcClientConnection]:
    connection = await open_connection(address, None, Options(keepalive_timeout=TIMEOUT))
    async with trio.open_nursery() as tasks:
        tasks.start_soon(connection.run)
        await connection.ready()
        yield connection
        tasks.cancel_scope.cancel()


def batch(count: int, size: int, partition: int = 0) -> bytes:
    messages = [{"value": bytes(size)}] * count
    request = api_pb2.PublishBatchRequest(
        stream="logs", partition=partition, ackPolicy="ALL", messages=messages
    )
    return message_frame(request.SerializeToString())


async def publish(address: str, requests: list[bytes], outcomes: Counter[str]) -> None:
    async def send() -> None:
        for number, request in enumerate(requests, 1):
            await call.send(request, last=number == len(requests))

    async with connected(address) as connection, trio.open_nursery() as tasks:
        call = await connection.call("PublishBatches")
        tasks.start_soon(send)
        while responses := await call.receive():
            for response in map(api_pb2.PublishBatchResponse.FromString, responses):
                outcomes["acked"] += len(response.offsets)
                for refusal in response.refusals:
                    outcomes["acked"] -= len(refusal.indexes)
                    outcomes[refusal.error.reasonCode] += len(refusal.indexes)


async def publish_quietly(address: str, seconds: list[float]) -> None:
    request = api_pb2.PublishRequest(stream="quiet", ackPolicy="ALL").SerializeToString()
    async with connected(address) as connection:
        while True:
            began = trio.current_time()
            try:
                await connection.unary("Publish", request, TIMEOUT)
            finally:
                seconds.append(trio.current_time() - began)
            await trio.sleep(0.1)


def count_leaderships(cluster: Deployment) -> int:
    """Return how often a server has become the controller or the leader of a partition."""
    logs = "".join((server.directory / "log").read_text() for server in cluster.servers)
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(str(cluster.servers[0].health).replace("readyz", "metrics")) as response:
        (term,) = re.findall(r"^liftbridge_metadata_term (\d+)", response.read().decode(), re.MULTILINE)
    assert " leads at offset " in logs, "the servers log their leaderships"
    return int(term) + logs.count(" leads at offset ")


async def burst(cluster: Deployment) -> str:
    async with connect(cluster.address) as client:
        while sum(each.votes for each in (await client.cluster.status()).brokers) < len(cluster.servers):  # noqa: ASYNC110
            await trio.sleep(0.1)
        await client.create_stream("logs", partitions=6, replication_factor=3)
        await client.create_stream("quiet", replication_factor=3)
    addresses = [server.address for server in cluster.servers]
    requests = [batch(4000, 100, partition) for partition in range(6)] * 2
    outcomes = Counter[str]()
    quiet: list[float] = []
    before = count_leaderships(cluster)
    began = trio.current_time()
    async with trio.open_nursery() as others:
        for address in addresses:
            others.start_soon(publish_quietly, address, quiet)
        async with trio.open_nursery() as publishers:
            for number in range(PUBLISHERS):
                publishers.start_soon(publish, addresses[number % len(addresses)], requests, outcomes)
        others.cancel_scope.cancel()
    seconds = trio.current_time() - began
    changes = count_leaderships(cluster) - before
    return (
        f"{dict(outcomes)} in {seconds:.1f} s; {changes} leader changes; acks of the other stream took "
        f"{statistics.median(quiet):.2f} s, at most {max(quiet):.2f} s"
    )


async def relay(address: str, client: trio.SocketStream) -> None:
    async def delay(source: trio.SocketStream, target: trio.SocketStream) -> None:
        async def deliver() -> None:
            async for due, data in delayed:
                await trio.sleep_until(due)
                with suppress(trio.BrokenResourceError):
                    await target.send_all(data)

        queue, delayed = trio.open_memory_channel[tuple[float, bytes]](math.inf)
        tasks.start_soon(deliver)
        with queue, suppress(trio.BrokenResourceError):
            while data := await source.receive_some(1 << 18):
                queue.send_nowait((trio.current_time() + ROUND_TRIP / 2, data))

    async with await trio.open_tcp_stream(*split_address(address)) as server, trio.open_nursery() as tasks:
        tasks.start_soon(delay, client, server)
        tasks.start_soon(delay, server, client)


async def distance(server: Deployment) -> str:
    async with connect(server.address) as client:
        await client.create_stream("logs")
    outcomes = Counter[str]()
    async with trio.open_nursery() as tasks:
        (listener,) = await tasks.start(
            partial(trio.serve_tcp, partial(relay, server.address), 0, host="127.0.0.1")
        )
        began = trio.current_time()
        await publish(f"127.0.0.1:{listener.socket.getsockname()[1]}", [batch(100, 1000)] * 3000, outcomes)
        tasks.cancel_scope.cancel()
    return f"{outcomes['acked'] / 1000 / (trio.current_time() - began):.0f} MB/s"


def main() -> None:
    workloads = {
        "burst": (burst, Settings(servers=3, sync="always", config={"logging.level": "info"})),
        "distance": (distance, Settings()),
    }
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--only", choices=workloads, help="run one workload")
    parser.add_argument("--python", default=sys.executable, help="the interpreter that runs the servers")
    options = parser.parse_args()
    for name in [options.only] if options.only else workloads:
        measure, settings = workloads[name]
        with (
            tempfile.TemporaryDirectory(prefix="liftbridge-bench-") as folder,
            deployments.liftbridge(settings, Path(folder), Path(folder), options.python) as deployment,
        ):
            print(f"{name}: {trio.run(measure, deployment)}")


if __name__ == "__main__":
    main()
