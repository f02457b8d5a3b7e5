"""Mirrors while their source or their own servers die, stay silent, or lose messages."""

from pathlib import Path

from virtual_cluster.calls import (
    all_messages,
    all_values,
    create,
    poll,
    poll_for,
    reassign,
    refused,
    rpc,
    send_all,
    status,
)
from virtual_cluster.network import HOST, PORTS
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import form_quiet, start, stop, wait_isr
from virtual_cluster.steps import STREAM

from liftbridge.client import StatusCode


def sources(*names):
    """Return the settings of a server for which these servers are the source `eu`."""
    Path("sources.yaml").write_text(f"eu:\n  servers: {[f'{HOST}:{PORTS[name]}' for name in names]}\n")
    return {"mirrors.sources.file": "sources.yaml"}


async def form_pair(cluster, settings=None, size=1):
    """Form the source, and return the cluster of the mirrors, which has the server m1."""
    await form_quiet(cluster, settings, size=size)
    await form_quiet(target := cluster.another(), sources(*cluster.names) | (settings or {}), size=1)
    return target


async def mirror(stream=STREAM):
    await rpc("m1", "CreateMirror", stream=stream, source="eu", source_stream=STREAM)


async def promote(stream=STREAM, **fields):
    """Promote a mirror, and return its last offset."""
    (partition,) = (await rpc("m1", "PromoteMirror", stream=stream, **fields)).partitions
    return partition.last_offset


async def column(name, stream=STREAM):
    (found,) = (await rpc("m1", "DescribeStreams", streams=[stream])).streams
    return next(iter(getattr(found, name)), None)


async def wait_copied(count, stream=STREAM):
    await poll_for(count - 1, lambda: column("high_watermark", stream))


async def problem(cause, text="", stream=STREAM):
    """Wait until the mirror has a problem with this cause and this text in its reason, and return it."""

    async def matching():
        found = [each.problem for each in (await rpc("m1", "DescribeStreams", streams=[stream])).problems]
        return [each for each in found if each.cause == cause and text in each.reason]

    return (await poll(matching))[0]


async def content(name, stream=STREAM):
    """Return what has to be the same in a mirror and in its source."""
    found = await all_messages(name, stream)
    return [(each.offset, each.timestamp, each.key, each.value, each.subject, each.headers) for each in found]


@scenario
async def test_server_that_is_down_costs_a_mirror_no_replica(cluster):
    await form_quiet(cluster, sources("s1"))  # it is its own source
    await create("s1", replicationFactor=3)
    await stop(cluster, "s3")
    request = {"stream": "copy", "source": "eu", "source_stream": STREAM}
    with refused(StatusCode.INVALID_ARGUMENT, "not counting 1 that is down; lower it or try again"):
        await rpc("s1", "CreateMirror", **request)
    await start(cluster, "s3")
    assert (await poll(lambda: rpc("s1", "CreateMirror", **request))).replication_factor == 3


@scenario
async def test_unclean_election_stops_only_the_mirrors_that_have_lost_messages(cluster):
    await form_pair(cluster, size=3)
    await create("s1", replicationFactor=2)
    await reassign("s1", ["s2", "s3"])
    await send_all("s1", [b"common"] * 3)
    for stream in "ahead", "behind":
        await mirror(stream)
        await wait_copied(3, stream)
    await rpc("m1", "PauseStream", name="behind")
    cluster.kill("s2")
    await wait_isr(cluster, "s3")
    await send_all("s3", [b"lost"] * 2)
    await wait_copied(5, "ahead")
    cluster.kill("s3")
    await start(cluster, "s2")
    await poll(lambda: status("s1"), lambda found: found.offline)
    await rpc("s1", "ElectLeaders", stream=STREAM, unclean=True)
    await problem("mirror_diverged", "3 to 4 in an unclean election", "ahead")
    await send_all("s2", [b"after"] * 4)
    assert await promote("behind", catch_up_ms=20_000) == 6
    assert await content("m1", "behind") == await content("s2")
    assert await all_values("m1", "ahead") == [b"common"] * 3 + [b"lost"] * 2
