"""Creates a stream for plain NATS messages, and delays a transfer of its leadership."""

from contextlib import asynccontextmanager

import trio

from virtual_cluster import servers
from virtual_cluster.plain_stream import PLAIN, PlainStream
from virtual_cluster.steps import elect, wait_line

LEADER = "s2"
FAILOVER = 6


async def create(cluster, config=None, **settings):
    await servers.form_quiet(cluster, config)
    plain = PlainStream(cluster)
    async with cluster.client() as client:
        await plain.create(client, LEADER, **settings)
    return plain


@asynccontextmanager
async def delayed_transfer(cluster):
    """Run a block while the leader holds messages for s1, which waits for a response from NATS."""
    async with cluster.client() as client, trio.open_nursery() as tasks:
        cluster.network.cut_one_way("s1", cluster.nats)
        tasks.start_soon(elect, client, "s1", PLAIN)
        await wait_line("plain/0 stopped leading at offset 1")
        yield
        await trio.sleep(0.3)
        cluster.network.heal()
    await trio.sleep(1)
