"""Whether anybody else listens on a subject, by a real nats-server."""

from __future__ import annotations

from contextlib import AsyncExitStack, asynccontextmanager

import trio
from harness import Nats

from liftbridge.net.nats.asyncio_bridge import BRIDGE
from liftbridge.net.nats.connection import NatsConnection
from liftbridge.net.nats.presence import SubscriberPresenceProbe
from liftbridge.net.nats.transport import NatsCredentials


@asynccontextmanager
async def around(tmp_path, config=""):
    with Nats(tmp_path / "nats", config) as nats, trio.fail_after(60):
        async with BRIDGE.opened():
            yield nats


def beside(url: str) -> SubscriberPresenceProbe:
    connection = NatsConnection([url], name="test", purpose="test", credentials=NatsCredentials())
    return SubscriberPresenceProbe(connection, subject="x.ask", inboxes="x.run.")


async def test_at_most_one_of_several_is_the_only_listener(tmp_path):
    async with around(tmp_path) as nats:
        for _ in range(20):
            found = []
            async with AsyncExitStack() as stack:
                all_of_them = [await stack.enter_async_context(beside(nats.url)) for _ in range(4)]

                async def subscribe(each: SubscriberPresenceProbe, found: list[bool | None] = found) -> None:
                    found.append(await each.subscribe())

                async with trio.open_nursery() as nursery:
                    for each in all_of_them:
                        nursery.start_soon(subscribe, each)
                assert len(found) == 4 and found.count(True) <= 1
                for each in all_of_them[1:]:
                    await each.unsubscribe()
                while (
                    await all_of_them[0].subscribe() is not True
                ):  # until NATS knows that the others have given up
                    await trio.sleep(0.001)
                assert await all_of_them[1].subscribe() is False


async def test_listeners_of_other_subjects_do_not_count(tmp_path):
    async with around(tmp_path) as nats:
        async with beside(nats.url) as one, beside(nats.url) as other:
            assert await one.subscribe() is True
            assert await other.is_alone_on("x.other", b"hello") is True
            assert await other.is_alone_on("x.ask", b"hello") is False


async def test_nothing_is_known_without_permission_or_connection(tmp_path):
    users = '[{ user: a, password: a, permissions: { subscribe: { deny: "x.ask" } } }]'
    config = f"accounts {{ A {{ users: {users} }} }}\nno_auth_user: a"
    async with around(tmp_path, config) as nats:
        async with beside(nats.url) as presence:
            assert await presence.subscribe() is None
        nats.stop()
        async with beside(nats.url) as presence:
            assert await presence.subscribe() is None
