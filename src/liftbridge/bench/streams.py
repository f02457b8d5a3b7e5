"""Creates and deletes the streams of a benchmark with the Python client, and polls their offsets.

Invariant: a temporary stream on a running cluster is deleted however its block ends, or else standard error
names it. A cancellation also ends the shared client, so creation and deletion have their own connections.
"""

from __future__ import annotations

import secrets
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import trio

from liftbridge import client as lc
from liftbridge.admin.errors import explain
from liftbridge.bench.errors import BenchError
from liftbridge.bench.server import ServerUnderTest

_PREFIX = "bench-"


class StreamAdminClient:
    """A client for the stream RPCs that benchmarks use. If `verbose`, it reports each temporary stream."""

    def __init__(self, server: ServerUnderTest, client: lc.Client, verbose: bool) -> None:
        self._server = server
        self._client = client
        self._verbose = verbose

    @asynccontextmanager
    async def temporary(self, partitions: int, replicas: int) -> AsyncIterator[str]:
        """Create a stream for the block. Yields its name, which is also its subject."""
        name = _new_name()
        may_exist = False
        try:
            with trio.CancelScope(shield=True):
                async with self._server.connection.connect() as client:
                    try:
                        await client.create_stream(name, partitions=partitions, replication_factor=replicas)
                    except (lc.UnavailableError, lc.DeadlineExceededError):
                        may_exist = True
                        raise
                    may_exist = True
            if self._verbose:
                say(f"created stream {name} (partitions {partitions}, replicas {replicas})")
            yield name
        except BaseException:
            # A server of our own may be dead, and its data directory is about to be removed.
            if may_exist and self._server.remote is not None:
                try:
                    await self._delete(name)
                except BenchError as error:
                    say(str(error))
            raise
        await self._delete(name)

    async def _delete(self, name: str) -> None:
        try:
            with trio.CancelScope(shield=True):
                async with self._server.connection.connect() as client:
                    with suppress(lc.NotFoundError):
                        await client.delete_stream(name)
        except Exception as error:
            if (explained := explain(error)) is None:
                raise
            raise BenchError(
                f"stream {name} was not removed: {explained[1]}; then run `liftbridge stream delete {name}`"
            ) from error
        if self._verbose:
            say(f"removed stream {name}")

    async def create(self) -> str:
        """Create a stream with one partition; return its name, which is also its subject."""
        name = _new_name()
        await self._client.create_stream(name)
        return name

    async def stored(self, stream: str) -> tuple[int, int]:
        """Return how many messages of a stream's only partition are committed and stored."""
        partition = await self._client.partition(stream)
        return partition.high_watermark + 1, partition.newest_offset + 1

    async def servers(self) -> list[tuple[str, int]]:
        """Return the advertised addresses of the cluster's servers."""
        return [(each.host, each.port) for each in (await self._client.metadata()).brokers.values()]

    async def reached_quotas(self) -> list[str] | None:
        """Describe the quotas that clients or benchmark streams have exceeded in the last ten seconds.

        Returns None if the status is not available, for example because the policy does not allow it.
        """
        try:
            status = await self._client.cluster.status()
        except lc.LiftbridgeError:
            return None
        reached = (quota for broker in status.brokers for quota in broker.quotas)
        return sorted({str(each) for each in reached if not each.stream or each.stream.startswith(_PREFIX)})

    async def leaders(self, stream: str) -> dict[int, tuple[str, int]]:
        """Return the advertised address of the leader of each partition that has one."""
        metadata = await self._client.metadata([stream])
        partitions = metadata.streams[stream].partitions if stream in metadata.streams else {}
        return {
            number: (leader.host, leader.port)
            for number, partition in partitions.items()
            if (leader := metadata.brokers.get(partition.leader))
        }


def say(text: str) -> None:
    """Print a line on standard error."""
    print(f"liftbridge-bench: {text}", file=sys.stderr, flush=True)


def _new_name() -> str:
    # The name is short because every delivered message contains it.
    return f"{_PREFIX}{secrets.token_hex(4)}"


@asynccontextmanager
async def connect(server: ServerUnderTest, *, verbose: bool = False) -> AsyncIterator[StreamAdminClient]:
    """Connect to the server's API for the block. Raises the errors of the client."""
    async with server.connection.connect() as client:
        yield StreamAdminClient(server, client, verbose)
