"""A connection moves to another NATS server before its own one stops (lame duck mode)."""

import json
import math
import os
import signal
import uuid
from contextlib import ExitStack, contextmanager
from itertools import chain, repeat

import pytest
import trio
from harness import freeze
from nats_connections import SECONDS, Inbox, be_patient, connected, publish, start
from rounds import soak
from waiting import until_async

from liftbridge.net.nats import connection as connection_module
from liftbridge.net.nats import link, transport

MESSAGES = 3000


@pytest.fixture(autouse=True)
def _first_server_is_used(monkeypatch):
    """The tests stop the first server of a connection, so the second must not win a slow handshake."""
    monkeypatch.setattr(transport, "NEXT_SERVER_DELAY", SECONDS)


@contextmanager
def cluster(tmp_path, count):
    """NATS servers that are connected to each other."""
    with ExitStack() as running:
        servers, routes = [], []
        for number in range(count):
            config = f"""
                server_name: n{number}
                lame_duck_grace_period: 25s
                lame_duck_duration: 30s
                cluster {{ name: c, listen: "127.0.0.1:-1", routes: {json.dumps(routes)} }}
            """
            server = running.enter_context(start(tmp_path, config, f"n{number}"))
            (ports,) = (server.directory / "ports").iterdir()
            routes += json.loads(ports.read_text())["cluster"]
            servers.append(server)
        yield servers


async def wait_joined(servers):
    """Wait until messages pass between all servers."""
    for one in servers:
        async with connected(one.url) as receiver:
            await wait_routed(receiver, servers)


async def wait_routed(receiver, servers):
    """Wait until these servers know the subscriptions of a connection. They learn them in order."""
    for server in servers:
        subject, inbox = f"routed.{uuid.uuid4().hex}", Inbox()
        sid = await receiver.subscribe(subject, inbox.sink)
        async with connected(server.url) as sender:
            with trio.fail_after(SECONDS):
                while not inbox.values:
                    await sender.send(publish(subject, b"x"))
                    await sender.flush()
                    await trio.sleep(0.01)
        receiver.unsubscribe(sid)


async def send_numbers(connection, name, moved):
    """Publish numbers until some time after the move."""
    number = 0
    left = MESSAGES // 10
    while left:
        left -= moved.is_set()
        await connection.send(publish("numbers", b"%s %d" % (name, number)))
        number += 1
        if number % 5 == 0:
            await connection.flush()
    await connection.flush()
    return number


@pytest.mark.parametrize("count", [2, 3])
async def test_no_message_is_lost_or_repeated_when_nats_is_restarted(tmp_path, count):
    with cluster(tmp_path, count) as servers, trio.fail_after(SECONDS * 3):
        await wait_joined(servers)
        gaps = []
        async with connected(*(server.url for server in servers)) as connection:
            connection.on_gap = gaps.append
            inbox = Inbox()
            await connection.subscribe("numbers", inbox.sink, "group")
            await wait_routed(connection, servers[1:])
            moved = trio.Event()
            sent = {}

            async def send(server, name):
                async with connected(server.url) as publisher:
                    sent[name] = await send_numbers(publisher, name, moved)

            async with trio.open_nursery() as nursery:
                for number, server in enumerate(servers):
                    nursery.start_soon(send, server, b"p%d" % number)
                await inbox.wait(MESSAGES // 10)
                servers[0].process.send_signal(signal.SIGUSR2)
                # The log would not do: the publisher at that server moves too.
                await until_async(lambda: connection.moves)
                moved.set()
            expected = {b"%s %d" % (name, n) for name, total in sent.items() for n in range(total)}
            values = await inbox.wait(len(expected))
            await connection.flush()
            assert set(values) == expected
            assert len(values) == len(expected)
            assert (connection.moves, connection.reconnects, gaps) == (1, 0, [])
            assert connection.messages >= len(expected)


@pytest.mark.parametrize("first_probe_lost", [False, True])
async def test_writes_keep_their_order_during_a_move(tmp_path, log, monkeypatch, first_probe_lost):
    if first_probe_lost:  # as if it had overtaken the subscription
        receiver_class = connection_module._RoutingProbeReceiver
        handlers = chain([lambda self: self.sink.take()], repeat(receiver_class.on_messages))
        monkeypatch.setattr(receiver_class, "on_messages", lambda self: next(handlers)(self))
        monkeypatch.setattr(connection_module, "ROUTING_TIMEOUT", math.inf)
    with cluster(tmp_path, 2) as servers, trio.fail_after(SECONDS * 3):
        await wait_joined(servers)
        async with (
            connected(servers[0].url, servers[1].url) as connection,
            connected(servers[1].url) as receiver,
        ):
            inbox = Inbox()
            await receiver.subscribe("ordered", inbox.sink)
            await wait_routed(receiver, servers[:1])
            number = 0
            while not connection.moves:
                await connection.send(publish("ordered", b"%d" % number))
                number += 1
                if number == 100:
                    servers[0].process.send_signal(signal.SIGUSR2)
                await trio.sleep(0)
            await connection.flush()
            values = await inbox.wait(number)
            assert values == [b"%d" % each for each in range(number)]


@pytest.mark.soak
@pytest.mark.parametrize("victim", [0, 1])
async def test_move_survives_the_end_of_either_server(tmp_path, victim):
    """Whatever step of the move a server ends in, the connection works soon after it."""
    with cluster(tmp_path, 3) as servers, trio.fail_after(SECONDS * 4):
        await wait_joined(servers)
        urls = [server.url for server in servers]
        for delay in soak((0, 0.02, 0.1), (0, 0.005, 0.02, 0.05, 0.1, 0.15, 0.2)):
            async with connected(*urls) as connection:
                inbox = Inbox()
                await connection.subscribe("numbers", inbox.sink, "group")
                servers[0].process.send_signal(signal.SIGUSR2)
                await trio.sleep(delay)
                servers[victim].stop()
                while not inbox.values:
                    connection.enqueue(publish("numbers", b"x"))
                    await trio.sleep(0.01)
                await connection.flush()
            for server in servers[:2]:
                server.stop()
                await trio.to_thread.run_sync(server.start)


async def test_connection_stays_while_there_is_no_other_server(tmp_path, log):
    config = "lame_duck_grace_period: 25s\nlame_duck_duration: 30s"
    with start(tmp_path, config) as nats, trio.fail_after(SECONDS * 2):
        async with connected(nats.url) as connection:
            gaps = []
            connection.on_gap = gaps.append
            inbox = Inbox()
            await connection.subscribe("works", inbox.sink)
            nats.process.send_signal(signal.SIGUSR2)
            await log.wait("is about to stop, and there is no other one yet: .*Connection refused")
            await connection.send(publish("works", b"still"))
            assert await inbox.wait(1) == [b"still"]
            nats.stop()
            await log.wait("lost the connection to NATS")
            await trio.to_thread.run_sync(nats.start)
            await connection.wait_connected()
            await connection.flush()
            while not gaps:
                await trio.sleep(0.01)
            (gap,) = gaps
            assert gap.begin < gap.end
            assert str(gap).startswith("messages that programs published on NATS between ")
            assert connection.moves == 0


async def send_until(condition, publisher):
    """Publish numbers elsewhere while the server of a connection is frozen. Returns how many.

    NATS shares the messages of a group among the old and the new subscription, until the old server is back.
    """
    number = 0
    while not condition():
        await publisher.send(publish("numbers", b"%d" % number))
        number += 1
        await trio.sleep(0.01)
    return number


async def test_silent_server_is_left_and_what_it_kept_arrives(tmp_path, log, monkeypatch):
    be_patient(monkeypatch)
    with cluster(tmp_path, 2) as servers, trio.fail_after(SECONDS * 3):
        await wait_joined(servers)
        async with (
            connected(*(server.url for server in servers), ping_interval=0.2) as connection,
            connected(servers[1].url) as publisher,
        ):
            gaps = []
            connection.on_gap = gaps.append
            inbox = Inbox()
            await connection.subscribe("numbers", inbox.sink, "group")
            await wait_routed(connection, servers[1:])
            freeze(servers[0].process.pid)
            monkeypatch.setattr(link, "SILENT_PINGS", 2)
            try:
                sent = await send_until(lambda: connection.moves and inbox.values, publisher)
                await log.wait(f"moved to NATS .* at {servers[1].url}, because .* does not answer")
            finally:
                os.kill(servers[0].process.pid, signal.SIGCONT)
            assert set(await inbox.wait(sent)) == {b"%d" % each for each in range(sent)}
            assert (len(inbox.values), connection.reconnects, gaps) == (sent, 0, [])


@pytest.mark.slow
async def test_silent_server_that_does_not_come_back_leaves_a_gap(tmp_path, monkeypatch):
    be_patient(monkeypatch)
    with cluster(tmp_path, 2) as servers, trio.fail_after(SECONDS * 3):
        await wait_joined(servers)
        async with (
            connected(*(server.url for server in servers), ping_interval=0.2) as connection,
            connected(servers[1].url) as publisher,
        ):
            gaps = []
            connection.on_gap = gaps.append
            await connection.subscribe("numbers", Inbox().sink, "group")
            frozen = connection._link
            freeze(servers[0].process.pid)
            monkeypatch.setattr(link, "SILENT_PINGS", 2)
            await send_until(lambda: connection.moves, publisher)
            monkeypatch.setattr(link, "LOST_PINGS", frozen._unanswered + 2)
            while not gaps:
                await trio.sleep(0.01)
            assert "was silent" in gaps[0].reason
            assert gaps[0].begin < gaps[0].end


async def test_only_server_may_be_silent_for_a_while(tmp_path, log, monkeypatch):
    monkeypatch.setattr(link, "LOST_PINGS", 1_000_000)
    with start(tmp_path) as nats, trio.fail_after(SECONDS):
        async with connected(nats.url, ping_interval=0.1) as connection:
            inbox = Inbox()
            await connection.subscribe("numbers", inbox.sink)
            freeze(nats.process.pid)
            monkeypatch.setattr("liftbridge.net.nats.connection.CONNECT_TIMEOUT", 0.2)
            await connection.send(publish("numbers", b"kept"))
            await log.wait("does not answer, and there is no other one yet")
            os.kill(nats.process.pid, signal.SIGCONT)
            assert await inbox.wait(1) == [b"kept"]
            assert connection.reconnects == 0
