"""Replay through a server that forwards, compared with replay from the leader, and the memory of that server
while subscribers do not read.

The readers take turns on both ways. `buffers` only counts bytes, so it shows the limit of the servers.
`python` is the client with its messages.

    python benchmarks/forwarding.py [--messages 1000000] [--size 256] [--repeat 3] [--stalled 100] [--tls]
"""

from __future__ import annotations

import argparse
import os
import ssl
import statistics
import sys
import tempfile
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import anyio

sys.path.insert(0, str(Path(__file__).parents[1] / "tests" / "support"))

from harness import Nats, Server
from ports import free_port
from secured import Files

from liftbridge import client as lc
from liftbridge.client._connections.connection import GrpcClientCall, GrpcClientConnection, open_connection
from liftbridge.proto import api_pb2
from liftbridge.protocol.grpc_messages import message_frame

STREAM = "replay0"
MIB = 1 << 20


def cpu_seconds(server: Server) -> float:
    fields = Path(f"/proc/{server.pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def resident_bytes(server: Server) -> int:
    return int(Path(f"/proc/{server.pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


async def fill(address: str, tls: ssl.SSLContext | None, count: int, size: int) -> None:
    async with lc.connect(address, tls=tls) as client:
        await client.create_stream(STREAM)
        async with client.publisher(STREAM) as publisher:
            for first in range(0, count, 1000):
                await publisher.send_batch([bytes(size)] * min(1000, count - first))


async def subscribe(connection: GrpcClientConnection) -> GrpcClientCall:
    request = api_pb2.SubscribeRequest(stream=STREAM, startPosition="EARLIEST", stopPosition="STOP_LATEST")
    call = await connection.call("Subscribe")
    await call.send(message_frame(request.SerializeToString()), last=True)
    return call


async def read_buffers(address: str, tls: ssl.SSLContext | None, options: argparse.Namespace) -> None:
    connection, size = await open_connection(address, tls, lc.Options()), 0
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(connection.run)
        await connection.ready()
        call = await subscribe(connection)
        with suppress(lc.ResourceExhaustedError):  # the stop position
            while True:
                size += len(await call.receive_bytes())
        connection.close("done")
    assert size > options.messages * options.size, f"only {size} bytes"


async def read_messages(address: str, tls: ssl.SSLContext | None, options: argparse.Namespace) -> None:
    count = 0
    async with lc.connect(address, tls=tls) as client:
        async with client.subscribe(STREAM, start="earliest", stop="latest") as messages:
            while batch := await messages.batch():
                count += len(batch)
    assert count == options.messages, f"only {count} messages"


async def stall(server: Server, tls: ssl.SSLContext | None, count: int) -> int:
    """Return by how much the server grows while subscribers do not read."""
    before = resident_bytes(server)
    connection = await open_connection(server.address, tls, lc.Options(stream_window=65536))
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(connection.run)
        await connection.ready()
        for _ in range(count):
            await (await subscribe(connection)).receive()
        await anyio.sleep(3)
        grown = resident_bytes(server) - before
        connection.close("done")
    return grown


def compare(leader: Server, entry: Server, tls: ssl.SSLContext | None, options: argparse.Namespace) -> None:
    for name, read in (("buffers", read_buffers), ("python", read_messages)):
        rates: dict[Server, list[float]] = {leader: [], entry: []}
        before = cpu_seconds(leader), cpu_seconds(entry)
        for server in (leader, entry) * options.repeat:
            began = time.perf_counter()
            anyio.run(read, server.address, tls, options)
            rates[server].append(options.messages / (time.perf_counter() - began))
        direct, forwarded = statistics.median(rates[leader]), statistics.median(rates[entry])
        per_message = 1e9 / (options.messages * options.repeat)
        print(
            f"{name}: direct {direct:,.0f} messages/s, forwarded {forwarded:,.0f} "
            f"({forwarded / direct:.0%}); CPU per message: leader "
            f"{(cpu_seconds(leader) - before[0]) * per_message / 2:.0f} ns, forwarding server "
            f"{(cpu_seconds(entry) - before[1]) * per_message:.0f} ns"
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    for name, default in (("messages", 1_000_000), ("size", 256), ("repeat", 3), ("stalled", 100)):
        parser.add_argument(f"--{name}", type=int, default=default)
    parser.add_argument("--tls", action="store_true", help="for clients and between the servers")
    options = parser.parse_args()
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        nats, port, tls = stack.enter_context(Nats(directory / "nats")), free_port(), None
        # Clients that dial the second server are told that it is the only address.
        config = {"nats.servers": [nats.url], "external.addresses": [f"*=127.0.0.1:{port}"]}
        config |= {"streams.sync.policy": "never", "clustering.session.timeout": "15s"}
        if options.tls:
            files = Files(directory / "files")
            config |= files.config(authz=False, clustering_tls_ca=str(files.directory / "ca.pem"))
            tls = files.context("reader")
        leader = stack.enter_context(Server(directory / "leader", config, embedded=False))
        anyio.run(fill, leader.address, tls, options.messages, options.size)
        config |= {"clustering.raft.bootstrap.seed": False, "listen": f"127.0.0.1:{port}"}
        entry = stack.enter_context(Server(directory / "entry", config, embedded=False))
        compare(leader, entry, tls, options)
        grown = anyio.run(stall, entry, tls, options.stalled)
        print(f"{options.stalled} stalled subscribers: the forwarding server grows by {grown / MIB:.0f} MiB")


if __name__ == "__main__":
    main()
