"""A connection moves to another NATS server before its own one stops (lame duck mode)."""

import json
import os
import signal
import time
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import chain, repeat

import pytest
import trio
from harness import freeze
from nats_connections import SECONDS, Inbox, advance_until, connected, publish, start, wait_routed
from paced_clock import paced
from rounds import soak
from waiting import until_async

from liftbridge.net.nats import migration

MESSAGES = 3000
# NATS keeps its clients for longer than any test runs.
LAME_DUCK = "lame_duck_grace_period: 600s\nlame_duck_duration: 660s"


@contextmanager
def cluster(tmp_path, count):
    """NATS servers that are connected to each other."""
    with ExitStack() as running:
        servers, routes = [], []
        for number in range(count):
            config = f"""
                server_name: n{number}
                {LAME_DUCK}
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
async def test_no_message_is_lost_or_repeated_when_nats_is_restarted(tmp_path, mock_clock, count):
    with cluster(tmp_path, count) as servers, trio.fail_after(SECONDS * 3):
        gaps = []
        async with paced(mock_clock, servers), connected(*(server.url for server in servers)) as connection:
            connection.on_interrupted = lambda *gap: gaps.append(gap)
            inbox = Inbox()
            await connection.subscriptions.subscribe("numbers", inbox.sink, "group")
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
                await until_async(lambda: connection.migrator.moves)
                moved.set()
            expected = {b"%s %d" % (name, n) for name, total in sent.items() for n in range(total)}
            values = await inbox.wait(len(expected))
            await connection.flush()
            assert set(values) == expected
            assert len(values) == len(expected)
            assert (connection.migrator.moves, connection.reconnects, gaps) == (1, 0, [])
            assert connection.links.messages >= len(expected)


@pytest.mark.parametrize("first_probe_lost", [False, True])
async def test_writes_keep_their_order_during_a_move(
    tmp_path, log, monkeypatch, mock_clock, first_probe_lost
):
    if first_probe_lost:  # as if it had overtaken the subscription
        receiver_class = migration._RoutingProbeReceiver
        handlers = chain([lambda self: self.sink.take()], repeat(receiver_class.on_messages))
        monkeypatch.setattr(receiver_class, "on_messages", lambda self: next(handlers)(self))
    with cluster(tmp_path, 2) as servers, trio.fail_after(SECONDS * 3):
        async with (
            paced(mock_clock, servers),
            connected(servers[0].url, servers[1].url) as connection,
            connected(servers[1].url) as receiver,
        ):
            inbox = Inbox()
            await receiver.subscriptions.subscribe("ordered", inbox.sink)
            await wait_routed(receiver, servers[:1])
            number = 0
            while not connection.migrator.moves:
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
async def test_move_survives_the_end_of_either_server(tmp_path, mock_clock, victim):
    """Whatever step of the move a server ends in, the connection works soon after it."""
    mock_clock.rate = 1
    with cluster(tmp_path, 3) as servers, trio.fail_after(SECONDS * 4):
        await wait_joined(servers)
        urls = [server.url for server in servers]
        for delay in soak((0, 0.02, 0.1), (0, 0.005, 0.02, 0.05, 0.1, 0.15, 0.2)):
            mock_clock.rate = 0  # so that the second server cannot win a slow handshake
            async with connected(*urls) as connection:
                mock_clock.rate = 1
                inbox = Inbox()
                await connection.subscriptions.subscribe("numbers", inbox.sink, "group")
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
    with start(tmp_path, LAME_DUCK) as nats, trio.fail_after(SECONDS * 2):
        async with connected(nats.url) as connection:
            gaps = []
            connection.on_interrupted = lambda *gap: gaps.append(gap)
            inbox = Inbox()
            began = time.time_ns()
            await connection.subscriptions.subscribe("works", inbox.sink)
            nats.process.send_signal(signal.SIGUSR2)
            await log.wait("is about to stop, and there is no other one yet: .*Connection refused")
            await connection.send(publish("works", b"still"))
            assert await inbox.wait(1) == [b"still"]
            nats.stop()
            await log.wait("lost the connection to NATS")
            await trio.to_thread.run_sync(nats.start)
            await connection.wait_connected()
            await connection.flush()
            ((covered_until, was_silent),) = gaps
            assert began < covered_until < connection.covered_until
            assert not was_silent
            assert connection.migrator.moves == 0


async def test_silent_server_gets_no_share_of_later_messages(tmp_path, log, mock_clock):
    with cluster(tmp_path, 2) as servers, trio.fail_after(SECONDS * 3):
        async with (
            paced(mock_clock, servers) as pacer,
            connected(*(server.url for server in servers), ping_interval=0.2) as connection,
            connected(servers[1].url) as publisher,
        ):

            def leave_group(*gap):
                gaps.append(gap)
                connection.subscriptions.change_queue(sid, "another")

            gaps, inbox = [], Inbox()
            connection.on_interrupted = leave_group
            sid = await connection.subscriptions.subscribe("numbers", inbox.sink, "group")
            await wait_routed(connection, servers[1:])
            await pacer.freeze(servers[0])
            frozen_at = time.time_ns()
            try:
                await log.wait(f"switched to NATS .* at {servers[1].url}, because .* does not answer")
                await connection.flush()
                await publisher.send(b"".join(publish("numbers", b"%d" % each) for each in range(100)))
                assert await inbox.wait(100) == [b"%d" % each for each in range(100)]
            finally:
                os.kill(servers[0].process.pid, signal.SIGCONT)
            ((covered_until, was_silent),) = gaps
            assert covered_until < frozen_at
            assert was_silent


@pytest.mark.parametrize("routes", ["open", "missing"])
async def test_connection_moves_to_its_first_choice_only_if_messages_get_there(
    tmp_path, log, mock_clock, routes
):
    with (
        cluster(tmp_path, 2) as servers,
        start(tmp_path, name="alone") as alone,
        trio.fail_after(SECONDS * 3),
    ):
        async with (
            paced(mock_clock, servers, [alone]),
            connected(servers[0].url, (servers[1] if routes == "open" else alone).url) as connection,
        ):
            inbox = Inbox()
            await connection.subscriptions.subscribe("numbers", inbox.sink, "group")
            assert not await connection.migrator.can_move_to_first()
            connection.dialer.try_first(1)
            assert await connection.migrator.can_move_to_first()
            connection.migrator.move_to_first()
            await log.wait("switched to NATS" if routes == "open" else "not switching .* check its routes")
            await until_async(lambda: not connection.links.is_migrating)
            assert connection.links.has_migrated_within(3600) == (routes == "open")
            assert connection.server_name == ("n1" if routes == "open" else "n0")
            await connection.send(publish("numbers", b"1"))
            assert (await inbox.wait(1), connection.interruptions) == ([b"1"], 0)


async def test_optional_subscriptions_give_way_at_the_limit(tmp_path):
    with start(tmp_path, "max_subscriptions: 2") as nats, trio.fail_after(SECONDS):
        async with connected(nats.url) as connection:
            inbox, refusals = Inbox(), {}

            async def subscribe(subject, *, is_optional):
                note = partial(refusals.__setitem__, subject)
                sid = connection.subscriptions.request(subject, inbox.sink, "", note, is_optional=is_optional)
                await connection.subscriptions.wait_answers()
                return sid

            for subject in "a", "b":
                await subscribe(subject, is_optional=True)
            late = await subscribe("c", is_optional=True)
            await subscribe("d", is_optional=False)
            assert {subject for subject, text in refusals.items() if not text} == {"a", "d"}
            connection.subscriptions.set_optional(late, is_optional=False)
            await connection.subscriptions.wait_answers()
            assert set(connection.subscriptions.missing) == {"a", "b"}
            await connection.send(b"".join(publish(subject, subject.encode()) for subject in "abcd"))
            assert await inbox.wait(2) == [b"c", b"d"]


async def test_only_server_may_be_silent_for_a_while(tmp_path, log, mock_clock):
    ping_interval = 3600  # so that the attempt to move times out long before the link does
    with start(tmp_path) as nats:
        async with connected(nats.url, ping_interval=ping_interval) as connection:
            inbox = Inbox()
            await connection.subscriptions.subscribe("numbers", inbox.sink)
            freeze(nats.process.pid)
            await connection.send(publish("numbers", b"kept"))
            await advance_until(mock_clock, lambda: connection.silent, ping_interval)
            warning = "does not answer, and there is no other one yet"
            await advance_until(mock_clock, lambda: warning in log.text, 1)
            os.kill(nats.process.pid, signal.SIGCONT)
            assert await inbox.wait(1) == [b"kept"]
            assert connection.reconnects == 0
