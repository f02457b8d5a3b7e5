"""What most scenarios do: prepare a stream, publish numbers to it, read them back, and wait.

Invariants: the stream is `STREAM` with one partition, its messages are numbers with the key `KEY`, and they
are acked with the policy ALL. All times are virtual seconds.
"""

from __future__ import annotations

import inspect
import itertools
import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import trio

from liftbridge.client import AckPolicy, Client, LiftbridgeError, Move
from liftbridge.proto import api_pb2
from virtual_cluster import raw_rpc
from virtual_cluster.cluster import Cluster
from virtual_cluster.world import world

STREAM = "t"
KEY = b"k"
POLL_INTERVAL = 0.25
FREQUENT_SNAPSHOTS = {"clustering.raft.snapshot.threshold": 40}


def numbers(first: int, last: int) -> list[int]:
    return list(range(first, last + 1))


@contextmanager
def within(seconds: float, what: str, *, since: float | None = None) -> Iterator[None]:
    """Fail unless the block ends at most `seconds` after `since`, or after now."""
    since = world.now() if since is None else since
    with trio.move_on_at(since + seconds) as limit:
        yield
    assert not limit.cancelled_caught, f"not within {seconds:g} s: {what}"
    world.log(f"after {world.now() - since:.1f} s: {what}")


async def until(condition: Callable[[], Any]) -> None:
    """Poll a function or a coroutine function until its result is true. A client error counts as false."""
    while True:
        with suppress(LiftbridgeError):
            result = condition()
            if await result if inspect.isawaitable(result) else result:
                return
        await trio.sleep(POLL_INTERVAL)


async def wait_line(*texts: str) -> None:
    """Wait until any process logs a line that contains one of these texts."""

    def listen(line: str) -> None:
        if any(text in line for text in texts):
            world.call_soon(logged.set)  # a worker thread may be logging

    logged = trio.Event()
    world.log_listeners.append(listen)
    try:
        await logged.wait()
    finally:
        world.log_listeners.remove(listen)


async def wait_healthy(cluster: Cluster) -> None:
    """Wait until all servers are ready and have their votes, and all replicas are in sync."""
    voters = (len(cluster.names) - 1) | 1  # the largest odd number

    async def is_healthy() -> bool:
        status = await client.cluster.status()
        return (
            not (status.offline or status.under_replicated or status.moving or status.failing)
            and sum(broker.votes for broker in status.brokers) >= voters
            and all(cluster.readiness(name).ready for name in cluster.names)
        )

    with within(90, "the cluster is healthy"):
        await cluster.wait_serving(*cluster.names)
        async with cluster.client() as client:
            await until(is_healthy)


async def leader_of(client: Client, stream: str = STREAM) -> str:
    return (await client.stream(stream)).partitions[0].leader


async def controller_of(client: Client) -> str:
    return (await client.cluster.status()).controller


async def elect(client: Client, leader: str, stream: str = STREAM) -> None:
    with within(20, f"{leader} leads {stream}"):
        while True:
            await client.cluster.elect(stream, leader=leader)  # also makes it the preferred leader
            if await leader_of(client, stream) == leader:
                return
            await trio.sleep(POLL_INTERVAL)


def _on_every_server(size: int) -> dict[str, int]:
    """Return the settings for a replica on each server, which are the defaults with three servers."""
    return {} if size == 3 else {"replication_factor": size, "min_isr": min(size, 2)}


async def prepare(cluster: Cluster, leader: str = "other", **settings: Any) -> str:
    """Create the stream with a replica on each server and the messages 1 to 10, and return its leader.

    Arguments:
        leader: the name of a server, or "controller", or "other" for a server that is not the controller.
    """
    size = len(cluster.names)
    async with cluster.client() as client:
        await client.create_stream(STREAM, **_on_every_server(size) | settings)
        await trio.sleep(1)  # the internal streams get their replicas
        await wait_healthy(cluster)
        controller = await controller_of(client)
        if leader not in cluster.names:
            leader = {"controller": [controller], "other": cluster.others(controller)}[leader][0]
        await elect(client, leader)
        await publish(client, numbers(1, 10))
    world.log(f"{controller} is the controller")
    return leader


async def publish(client: Client, values: Iterable[int], *, timeout: float | None = None) -> None:
    for value in values:
        await client.publish(
            STREAM, b"%d" % value, key=KEY, partition=0, ack_policy=AckPolicy.ALL, timeout=timeout
        )


async def publish_until_acked(client: Client, value: int) -> None:
    """Publish a message until it is acked, with a short timeout. It may be stored several times."""

    async def is_acked() -> bool:
        await publish(client, [value], timeout=1)
        return True

    await until(is_acked)


async def read_all(cluster: Cluster, *names: str) -> list[int]:
    """Read the stream to its end with a new client, which starts from these servers."""
    async with (
        cluster.client(*names) as client,
        client.subscribe(STREAM, 0, start="earliest", stop="latest") as messages,
    ):
        return [int(message.value) async for message in messages]


async def read_replica(name: str) -> list[int]:
    return [int(message.value) for message in await replica_messages(name)]


async def replica_messages(name: str, stream: str = STREAM, *, last: float = math.inf) -> list[Any]:
    """Read the committed messages in the log of one server, up to the offset `last`."""
    found = []
    async with raw_rpc.open_call(
        name,
        "Subscribe",
        metadata=raw_rpc.NO_FORWARDING,
        stream=stream,
        readISRReplica=True,
        startPosition=api_pb2.EARLIEST,
    ) as call:
        await call.receive()  # the empty message that confirms the subscription
        with trio.move_on_after(0.5):
            while not found or found[-1].offset < last:
                found.append(await call.receive())
    return found


async def follow(client: Client, found: list[int], **options: Any) -> None:
    """Append all messages of the stream to `found`, until cancelled."""
    async with client.subscribe(STREAM, 0, start="earliest", **options) as messages:
        async for message in messages:
            found.append(int(message.value))  # noqa: PERF401


async def move(client: Client, *replicas: str) -> None:
    """Move the stream to these servers, of which the first leads."""

    async def has_moved() -> bool:
        partition = (await client.stream(STREAM)).partitions[0]
        return set(partition.replicas) == set(partition.isr) == set(replicas)

    await client.cluster.reassign([Move(STREAM, 0, replicas)])
    with within(20, f"the replicas are on {', '.join(replicas)}"):
        await until(has_moved)
    await elect(client, replicas[0])


async def take_snapshot(cluster: Cluster, client: Client, name: str) -> None:
    """Change a harmless setting until a server has a new snapshot. The cluster needs `FREQUENT_SNAPSHOTS`."""
    before = snapshots(cluster, name)
    for limit in itertools.count(10**9 + round(world.now() * 1e6)):
        await client.cluster.edit_stream(STREAM, retention_max_bytes=limit)
        if snapshots(cluster, name) - before:
            world.log(f"{name} has a new snapshot")
            return


def snapshots(cluster: Cluster, name: str) -> set[str]:
    return {path.name for path in cluster.directories[name].glob("metadata/snapshot-0*[0-9]")}


def leaderships(since: float, stream: str = STREAM) -> list[str]:
    """Return the log lines in which a server has begun to lead the stream."""
    return [line for line in world.lines if f" {stream}/0 leads " in line and float(line.split()[0]) >= since]
