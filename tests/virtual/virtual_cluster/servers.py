"""What scenarios do with servers as an operator would: add and restart them, read their logs and files, and
wait until they agree.

Invariant: only public settings change how a server behaves.
"""

from __future__ import annotations

import shutil
from pathlib import Path

import trio

from liftbridge.proto import cluster_pb2
from virtual_cluster.calls import (
    TIMEOUT,
    broker_states,
    create,
    described,
    isr,
    poll,
    poll_for,
    reassign,
    rpc,
    status,
)
from virtual_cluster.cluster import Cluster
from virtual_cluster.steps import STREAM, wait_healthy, within
from virtual_cluster.world import world

# The cluster has only the streams of the scenario, and leaderships stay where the scenario expects them.
QUIET = {"cursors.stream.partitions": 0, "clustering.leader.rebalance.enabled": False}
# A server creates a cluster unless it finds one.
SEED = {"clustering.raft.bootstrap.peers": (), "clustering.raft.bootstrap.seed": True}


async def form_quiet(cluster: Cluster, settings: dict[str, object] | None = None, *, size: int = 3) -> None:
    """Form a healthy cluster with the settings `QUIET`. Its first server is the controller."""
    await cluster.form(QUIET | (settings or {}), size=size)
    await wait_healthy(cluster)
    assert await controller(cluster) == cluster.names[0]


def add(cluster: Cluster, name: str, copy_of: str | None = None) -> None:
    """Provide a machine for another server, whose data directory is empty or a copy."""
    cluster.names += (name,)
    cluster.machine(name)
    if copy_of is not None:
        shutil.copytree(cluster.directories[copy_of], cluster.directories[name])


async def start(cluster: Cluster, *names: str, settings: dict[str, object] | None = None) -> None:
    """Start servers together, and wait until they serve clients."""
    for name in names:
        cluster.start(name, settings)
    with within(TIMEOUT, f"clients are served by {', '.join(names)}"):
        await cluster.wait_serving(*names)


async def stop(cluster: Cluster, *names: str) -> None:
    """Stop servers gracefully, one after the other."""
    for name in names:
        cluster.stop(name)
        await wait_exit(cluster, name)


async def restart(cluster: Cluster, name: str) -> None:
    await stop(cluster, name)
    await start(cluster, name)


async def wait_exit(cluster: Cluster, name: str) -> None:
    """Wait until a server has exited. The run fails if it does so with an error."""
    await poll(lambda: not cluster.is_alive(name))


async def failure_of(cluster: Cluster, name: str) -> BaseException:
    """Wait until a server exits with an error, and return that without the groups around it."""
    with trio.fail_after(TIMEOUT):
        error = await cluster.wait_failure(name)
    while hasattr(error, "exceptions"):
        (error,) = error.exceptions
    return error


# Logs and files.


def log_of(name: str) -> str:
    """Return what a server has logged in all its lives."""
    return "\n".join(line for line in world.lines if line.split(maxsplit=2)[1] == name)


async def wait_log(name: str, text: str) -> None:
    await poll(lambda: log_of(name), lambda log: text in log)


def segments(cluster: Cluster, name: str) -> list[Path]:
    """Return the segment files of all logs of a server."""
    return sorted(cluster.directories[name].glob("streams/*/*/*.log"))


def files_with(cluster: Cluster, name: str, text: bytes) -> list[Path]:
    files = cluster.directories[name].rglob("*")
    return [path for path in files if path.is_file() and text in path.read_bytes()]


def flip_bit(path: Path, position: int) -> None:
    content = bytearray(path.read_bytes())
    content[position] ^= 1
    path.write_bytes(content)


# What the running servers agree on.


def running(cluster: Cluster) -> list[str]:
    return [name for name in cluster.names if cluster.is_alive(name) and not cluster.is_paused(name)]


async def controller(cluster: Cluster) -> str:
    names = running(cluster)
    return (await poll(lambda: status(names[0]), lambda found: found.controller in names)).controller


async def leader(cluster: Cluster, stream: str = STREAM, partition: int = 0) -> str:
    """Return the leader of a partition, as soon as the running servers agree on one of them."""
    names = running(cluster)

    async def leaders() -> set[str]:
        return {(await described(name, stream, partition)).leader for name in names}

    (found,) = await poll(leaders, lambda found: len(found) == 1 and found <= set(names))
    return found


async def choose_leader(cluster: Cluster, name: str, stream: str = STREAM) -> None:
    await rpc(name, "ElectLeaders", stream=stream, leader=name)
    await poll_for(name, lambda: leader(cluster, stream))


async def create_on(cluster: Cluster, *replicas: str, **fields: object) -> None:
    """Create the stream with these replicas, of which the first leads."""
    await create("s1", replicationFactor=len(replicas), **fields)
    await reassign("s1", replicas)
    await choose_leader(cluster, replicas[0])


async def wait_isr(cluster: Cluster, *names: str, stream: str = STREAM, partition: int = 0) -> None:
    """Wait until every running server knows that these replicas are in sync, by default those of all."""
    for name in running(cluster):
        await poll_for(set(names or cluster.names), lambda name=name: isr(name, stream, partition))


async def wait_state(asked: str, name: str, state: str | None) -> None:
    """Wait until `asked` knows a server in a state such as "FENCED". None means that it was removed."""
    expected = state and cluster_pb2.BrokerState.Value(state)
    await poll(lambda: broker_states(asked), lambda states: states.get(name) == expected)
