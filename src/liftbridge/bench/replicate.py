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
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

from liftbridge.bench import common, publish, rounds, running, streams
from liftbridge.bench.errors import BenchError
from liftbridge.bench.jetstream_cluster import jetstream_cluster
from liftbridge.bench.liftbridge_target import LiftbridgeTarget
from liftbridge.bench.report import WorkloadResult
from liftbridge.bench.rounds import OTHERS
from liftbridge.bench.server import ServerUnderTest, own_cluster
from liftbridge.bench.target import BenchmarkTarget

SERVERS = 3
REPLICAS = (1, 3)


class ReplicatedBenchmarkTarget(LiftbridgeTarget):
    """A benchmark target whose publishers connect to the leader of the stream's only partition."""

    def __init__(self, server: ServerUnderTest, api: streams.StreamAdminClient, replicas: int) -> None:
        super().__init__(server, api, replicas)
        self.name = f"{replicas} replica{'s' if replicas > 1 else ''}"

    @asynccontextmanager
    async def stream(self, partitions: int = 1) -> AsyncIterator[str]:
        """Create a replicated stream for the duration of the block, and point `server` at its leader."""
        async with super().stream(partitions) as name:
            self.server = self.server.led_by(self._leaders[0])
            yield name

    def _publisher_addresses(self) -> list[tuple[str, int]]:
        return [self.server.grpc]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    common.add_arguments(parser, size=256)
    common.add_sync(parser, default="both")
    rounds.add_arguments(parser)
    publish.add_load_arguments(parser, window=publish.DEFAULT_WINDOW)
    parser.set_defaults(messages=None, ack_policy="all")


async def run(options: argparse.Namespace) -> list[WorkloadResult]:
    if running.selected(options):
        raise BenchError("replicate runs servers of its own, so it takes no --server or --context")
    return await publish.measure(options, _targets)


@asynccontextmanager
async def _targets(options: argparse.Namespace, sync: str) -> AsyncIterator[list[BenchmarkTarget]]:
    common.check_data_dir(options)
    async with own_cluster(sync, options.data_dir, SERVERS) as server, AsyncExitStack() as stack:
        api = await stack.enter_async_context(streams.connect(server))
        if options.against:
            clusters = (jetstream_cluster(options, OTHERS[name] or sync, SERVERS) for name in options.against)
            others = [await stack.enter_async_context(cluster) for cluster in clusters]
            yield [ReplicatedBenchmarkTarget(server, api, SERVERS), *others]
        else:
            yield [ReplicatedBenchmarkTarget(server, api, replicas) for replicas in REPLICAS]
