"""No page of the console takes a round trip for each partition.

Its actions make the same calls as the commands, which test_virtual_command_round_trips.py measures.
"""

import pytest
import trio
from virtual_cluster.round_trips import compare
from virtual_cluster.scenarios import scenario
from virtual_cluster.steps import STREAM

from liftbridge.admin.connection import ConnectionTarget
from liftbridge.console.app import ConsoleSettings, make_app
from liftbridge.console.guard import CSRF_HEADER
from liftbridge.console.poller import ClusterPoller

PAGES = (
    "overview",
    "streams",
    "stream?name=t",
    "readers?name=t",
    "messages?stream=t&back=1",
    "messages?stream=t&start=earliest",
    "export?stream=t&start=earliest&format=csv",
    "news?stream=t&view=1",
    "groups",
    "group?id=g",
    "queues",
    "queue?stream=t&group=q",
    "dead-jobs?stream=t&group=q",
)


async def serve(app, scope, first):
    """Call an ASGI application for a peer that sends one message, and return what the application sends."""
    unread, sent = [first], []

    async def receive():
        return unread.pop() if unread else await trio.sleep_forever()

    async def send(message):
        sent.append(message)

    await app(scope, receive, send)
    return sent


async def get(app, page):
    path, _, query = page.partition("?")
    headers = [(b"host", b"localhost"), (CSRF_HEADER.encode(), b"1")]
    scope = {"type": "http", "method": "GET", "path": f"/api/{path}", "query_string": query.encode()}
    sent = await serve(app, scope | {"headers": headers}, {"type": "http.request"})
    assert sent[0]["status"] == 200, (page, sent)


@pytest.mark.sample("far-servers")
@pytest.mark.parametrize("layout", ["far-client", "far-servers"])
@scenario
async def test_a_hundred_partitions_take_few_more_round_trips_than_one(cluster, layout):
    async def run(script):
        async with script.client() as client:
            await script.create(client)
            await script.fill(client)
            await client.cluster.reset_group("g", "earliest", stream=STREAM)
            async with client.queue(STREAM, group="q") as jobs:
                await (await anext(jobs)).reject()
        app = make_app(ClusterPoller(ConnectionTarget(tuple(script.addresses), None, 10)), ConsoleSettings())
        async with trio.open_nursery() as tasks:
            tasks.start_soon(serve, app, {"type": "lifespan"}, {"type": "lifespan.startup"})
            for page in PAGES:
                with script.step(page):
                    await get(app, page)
            tasks.cancel_scope.cancel()

    await compare(cluster, layout, run)
