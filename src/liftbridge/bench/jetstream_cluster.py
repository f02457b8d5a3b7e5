"""A JetStream cluster as a target: each stream has a replica on every server.

Each server is configured like the single server in `jetstream_target.py`. A run begins when all replicas have
caught up, and its publishers connect to the leader of the stream, so no message is forwarded. JetStream acks
when a majority has a message. Liftbridge waits for all in-sync replicas.
"""

from __future__ import annotations

import argparse
import socket
import tempfile
from collections.abc import AsyncIterator, Mapping
from contextlib import ExitStack, asynccontextmanager
from dataclasses import replace
from pathlib import Path

import trio

from liftbridge.bench.errors import BenchError
from liftbridge.bench.jetstream_target import JetStreamTarget, start_jetstream
from liftbridge.bench.server import START_SECONDS, ServerUnderTest

HOST = "127.0.0.1"
POLL_INTERVAL = 0.05
# Short, because a JetStream cluster leaves some requests unanswered until it has elected a leader.
READY_REQUEST_TIMEOUT = 0.5


class JetStreamCluster(JetStreamTarget):
    """A benchmark target that consists of several JetStream servers, keyed by name."""

    def __init__(self, servers: Mapping[str, ServerUnderTest]) -> None:
        first, *others = servers.values()
        super().__init__(replace(first, others=tuple(others)))
        self._servers = servers
        self.replicas = len(servers)

    async def wait_ready(self) -> None:
        """Wait until a stream can have a replica on each server. Raises BenchError."""
        trial = f'{{"name": "trial", "storage": "memory", "num_replicas": {self.replicas}}}'.encode()
        reason: object = "no answer"
        with trio.move_on_after(START_SECONDS):
            while True:
                try:
                    answer = await trio.to_thread.run_sync(
                        self._ask, "$JS.API.STREAM.CREATE.trial", trial, READY_REQUEST_TIMEOUT
                    )
                except BenchError as error:
                    answer = {"error": error}
                if "error" not in answer:
                    await self._call("STREAM.DELETE.trial", {})
                    return
                reason = answer["error"]
                await trio.sleep(POLL_INTERVAL)
        raise BenchError(f"the JetStream cluster is not ready after {START_SECONDS:.0f} s: {reason}")

    @asynccontextmanager
    async def stream(self, partitions: int = 1) -> AsyncIterator[str]:
        """Create a stream for the duration of the block, and point `server` at its leader."""
        async with super().stream() as name:
            self.server = self.server.led_by(self._servers[await self._leader(name)].grpc)
            yield name

    async def _leader(self, stream: str) -> str:
        """Wait until all followers of the stream have caught up, and return the name of its leader."""
        with trio.move_on_after(START_SECONDS):
            while True:
                cluster = (await self._call(f"STREAM.INFO.{stream}", {}))["cluster"]
                current = sum(replica["current"] for replica in cluster.get("replicas", ()))
                if cluster.get("leader") and current == self.replicas - 1:
                    return str(cluster["leader"])
                await trio.sleep(POLL_INTERVAL)
        raise BenchError(f"JetStream's replicas of {stream} did not catch up within {START_SECONDS:.0f} s")


@asynccontextmanager
async def jetstream_cluster(
    options: argparse.Namespace, sync: str, count: int
) -> AsyncIterator[JetStreamCluster]:
    """Run a cluster for the block, and remove its files afterwards. Raises BenchError."""
    ports = _free_ports(count)
    routes = [f"nats://{HOST}:{port}" for port in ports]
    with tempfile.TemporaryDirectory(prefix="liftbridge-bench-", dir=options.data_dir) as parent:
        async with trio.open_nursery() as nursery:
            servers = {}
            for number, port in enumerate(ports, 1):
                name = f"s{number}"
                directory = Path(parent).resolve() / name
                directory.mkdir()
                cluster = {"name": "bench", "host": HOST, "port": port, "routes": routes}
                settings = {"server_name": name, "cluster": cluster}
                servers[name] = await start_jetstream(nursery, directory, sync, settings)
            target = JetStreamCluster(servers)
            await target.wait_ready()
            yield target
            nursery.cancel_scope.cancel()


def _free_ports(count: int) -> list[int]:
    """Return unused ports. Cluster ports are chosen in advance, because every server must list them all."""
    with ExitStack() as stack:
        return [stack.enter_context(socket.create_server((HOST, 0))).getsockname()[1] for _ in range(count)]
