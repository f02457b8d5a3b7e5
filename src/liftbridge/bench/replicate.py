"""`liftbridge-bench replicate`: messages that are acked when every in-sync replica has them.

Three servers run on one machine with one NATS server. Streams with one and with three replicas are measured
alternately, and the difference is the cost of replication. Everything else is as in `publish`: ack policy
`ALL`, every ack checked, and every message stored once. The servers share the processors with the load
generator, so the result shows what one machine can do, not three. gRPC publishers connect to the leader,
and "server CPU" is that of the leader.

With `--against jetstream`, the streams with three replicas alternate with those of a JetStream cluster of
three servers, whose publishers connect to the leader as well.
"""

from __future__ import annotations

import argparse
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager

import trio

from liftbridge.bench import common, publish, rounds, streams
from liftbridge.bench.errors import BenchError
from liftbridge.bench.jetstream_cluster import jetstream_cluster
from liftbridge.bench.liftbridge_target import LiftbridgeTarget
from liftbridge.bench.report import WorkloadResult
from liftbridge.bench.server import ServerUnderTest, own_cluster
from liftbridge.bench.target import BenchmarkTarget
from liftbridge.proto import api_pb2

SERVERS = 3
REPLICAS = (1, 3)


class ReplicatedBenchmarkTarget(LiftbridgeTarget):
    """A benchmark target that creates streams with a fixed number of replicas in a Liftbridge cluster."""

    def __init__(
        self,
        server: ServerUnderTest,
        apis: Mapping[tuple[str, int], streams.StreamAdminClient],
        replicas: int,
    ) -> None:
        super().__init__(server, apis[server.grpc])
        self.name = f"{replicas} replica{'s' if replicas > 1 else ''}"
        self._apis = apis
        self._replicas = replicas

    @asynccontextmanager
    async def stream(self) -> AsyncIterator[str]:
        """Create a replicated stream for the duration of the block, and point `server` at its leader."""
        async with self._api.temporary(self._replicas) as name:
            self.server = self.server.led_by(await self._leader(name))
            yield name

    async def stored(self, stream: str) -> tuple[int, int]:
        """Return how many messages of a stream are committed and stored at its leader."""
        high_watermark, newest = await self._apis[await self._leader(stream)].offsets(stream)
        return high_watermark + 1, newest + 1

    async def _leader(self, stream: str) -> tuple[str, int]:
        with trio.fail_after(streams.CALL_SECONDS):
            found = await self._api.api.FetchMetadata(api_pb2.FetchMetadataRequest(streams=[stream]))
        leader = found.streamMetadata[0].partitions[0].leader
        (broker,) = (broker for broker in found.brokers if broker.id == leader)
        return broker.host, broker.port


def add_arguments(parser: argparse.ArgumentParser) -> None:
    common.add_arguments(parser, size=256)
    common.add_sync(parser, default="both")
    rounds.add_arguments(parser)
    publish.add_load_arguments(parser, window=publish.DEFAULT_WINDOW)
    parser.set_defaults(messages=None, ack_policy="all")


async def run(options: argparse.Namespace) -> list[WorkloadResult]:
    if options.server is not None:
        raise BenchError("replicate runs servers of its own, so it takes no --server")
    return await publish.measure(options, _targets)


@asynccontextmanager
async def _targets(options: argparse.Namespace, sync: str) -> AsyncIterator[list[BenchmarkTarget]]:
    common.check_data_dir(options)
    async with own_cluster(sync, options.data_dir, SERVERS) as server, AsyncExitStack() as stack:
        apis = {
            each.grpc: await stack.enter_async_context(streams.connect(each))
            for each in (server, *server.others)
        }
        if options.against:
            other = await stack.enter_async_context(jetstream_cluster(options, sync, SERVERS))
            yield [ReplicatedBenchmarkTarget(server, apis, SERVERS), other]
        else:
            yield [ReplicatedBenchmarkTarget(server, apis, replicas) for replicas in REPLICAS]
