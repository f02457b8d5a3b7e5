"""Anchors keep real leaf nodes from dropping messages, and exist only where there may be leaf nodes."""

import logging
from contextlib import asynccontextmanager

import pytest
import trio
from nats_connections import Inbox, connected, publish, start, wait_routed
from ports import free_port
from waiting import until_async

from liftbridge.net.nats.anchors import SubjectAnchors
from liftbridge.net.nats.probes import LeafNodes


@asynccontextmanager
async def anchored(connection, caplog, recorded="a"):
    caplog.set_level(logging.INFO, "liftbridge.nats")
    anchors = SubjectAnchors(connection, lambda: [recorded])
    async with trio.open_nursery() as tasks:
        tasks.start_soon(anchors.run)
        anchors.set_subjects({"a"})
        await until_async(lambda: "subscribing twice" in caplog.text)
        await connection.flush()
        yield anchors
        tasks.cancel_scope.cancel()


async def test_no_message_is_dropped_when_other_queue_groups_end(tmp_path, caplog):
    """The leaf node belongs to another server of the subscriber's NATS cluster."""
    links, routes = f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"
    joins = f'cluster {{name: c, listen: "127.0.0.1:-1", routes: ["nats://{routes}"]}}'
    with (
        start(tmp_path, f'leafnodes {{listen: "{links}"}}, cluster {{name: c, listen: "{routes}"}}') as hub,
        start(tmp_path, joins, "near") as near,
        start(tmp_path, f'leafnodes {{remotes: [{{url: "nats://{links}"}}]}}', "leaf") as leaf,
    ):
        async with connected(near.url) as own, connected(hub.url) as other, connected(leaf.url) as sender:
            await own.subscriptions.subscribe("a", (inbox := Inbox()).sink, "own")
            await wait_routed(own, [leaf])
            async with anchored(own, caplog):
                await wait_routed(own, [leaf])
                for _ in range(300):
                    await sender.send(publish("a", b"") * 1000)
                    await other.send(b"UNSUB 1\r\nSUB a other 1\r\n" * 50)
                    await sender.flush()
                await sender.send(publish("a", b"end"))
                await until_async(lambda: inbox.values[-1:] == [b"end"])
    assert len(inbox.values) == 300_001
    assert LeafNodes.PRESENT.value in caplog.text


async def test_a_single_server_has_no_leaf_nodes(tmp_path):
    with start(tmp_path) as nats:
        async with connected(nats.url) as connection:
            assert await connection.find_leaf_nodes() is LeafNodes.ABSENT


@pytest.mark.parametrize(("recorded", "leaves"), [("a", LeafNodes.FORBIDDEN), (">", LeafNodes.UNKNOWN)])
async def test_subjects_are_anchored_if_nats_cannot_be_asked(tmp_path, caplog, recorded, leaves):
    config = "authorization {users: [{user: u, password: p, permissions: {publish: a}}]}, no_auth_user: u"
    with start(tmp_path, config) as nats:
        async with connected(nats.url) as connection, anchored(connection, caplog, recorded) as anchors:
            for _ in range(2):
                await connection.send(publish("a", b""))
                await connection.flush()
                assert connection.links.messages == 1
                anchors.set_subjects(set())
    assert leaves.value in caplog.text


async def test_refused_anchor_is_logged_once_and_is_no_missing_subject(tmp_path, caplog):
    with start(tmp_path, "max_subscriptions: 1") as nats:
        async with connected(nats.url) as connection:
            await connection.subscriptions.subscribe("a", Inbox().sink, "own")
            async with anchored(connection, caplog, ">") as anchors:
                anchors.set_subjects({"a"})
                await connection.flush()
                assert (caplog.text.count("raise max_subscriptions"), connection.subscriptions.missing) == (
                    1,
                    {},
                )
