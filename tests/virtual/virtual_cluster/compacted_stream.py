"""A compacted stream with a key that scenarios delete, erase or let expire."""

from contextlib import asynccontextmanager
from datetime import timedelta

import trio
from chaos.changing_values import SHORT_RETENTION

import liftbridge.client as lc
from liftbridge.admin.health import problems_of, reasons
from virtual_cluster.calls import all_messages
from virtual_cluster.servers import choose_leader, files_with, form_quiet
from virtual_cluster.steps import STREAM, until, within

KEY, OLD = b"ann@example.org", b"1 Old Street"
FILLED = {b"other": b"x" * 500}
REMOVAL_SECONDS = 9  # for a compaction, both steps of the agreement, and another compaction


@asynccontextmanager
async def compacted_stream(cluster, size=3, servers=None, **settings):
    """Yield a client of a stream that s1 leads, in which `KEY` has the value `OLD`."""
    await form_quiet(
        cluster, SHORT_RETENTION | {"streams.compact.min.dirty.percent": 0} | (servers or {}), size=size
    )
    usual = {"keyed": True, "compact_enabled": True, "compact_tombstones": True, "segment_max_bytes": 500}
    async with cluster.client() as client:
        await client.create_stream(
            STREAM, replication_factor=size, cleaner_interval=timedelta(seconds=1), **usual | settings
        )
        await choose_leader(cluster, "s1")
        await put(client, OLD)
        yield client


async def put(client, value, key=KEY, ttl=None):
    headers = {"Nats-TTL": ttl} if ttl else {}
    return await client.publish(STREAM, value, key=key, headers=headers, ack_policy=lc.AckPolicy.ALL)


async def fill_and_wait(client, seconds=REMOVAL_SECONDS):
    for _ in range(2):
        await put(client, FILLED[b"other"], b"other")
    await trio.sleep(seconds)


async def wait_off_disks(cluster):
    with within(30, "no file has the key"):
        await until(lambda: not any(files_with(cluster, name, KEY) for name in cluster.names))


async def status_text(client):
    status = await client.cluster.status()
    details = [each for partition in status.troubled for each in reasons(partition)]
    return str(
        [*problems_of(status), *details, *(each for broker in status.brokers for each in broker.problems)]
    )


async def expiry_tombstones(server):
    return [each for each in await all_messages(server) if "Liftbridge-Expired" in each.headers]


LONG_RETENTION = {"streams.compact.tombstone.retention": "1h"}
