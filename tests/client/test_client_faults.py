"""The client during server failures: no lost ack, no gap, no duplicate and no endless wait."""

from __future__ import annotations

import os
import signal
from types import SimpleNamespace

import anyio
import grpc
import pytest
from calls import TIMEOUT, fresh
from client_support import both_backends, in_thread, on_asyncio, on_trio, run, set_options, take
from harness import Nats, Server, freeze
from nats_connections import refusing
from rounds import soak
from servers import Servers

import liftbridge.client as lc
from liftbridge.client._connections.retries import RetryBudget
from liftbridge.client._publish import single
from liftbridge.proto import api_pb2


@pytest.fixture
def three_retries(monkeypatch):
    """`publish` gives up after three retries. A short deadline could instead cut off a slow attempt."""

    class CountedRetries(RetryBudget):
        count = 0

        async def wait(self):
            self.count += 1
            return self.count <= 3 and await super().wait()

    monkeypatch.setattr(single, "RetryBudget", CountedRetries)


async def _publish_until(client, name, stop, acked, refused):
    """Publish one message after another. `acked` gets those known to be stored."""
    number = 0
    while not stop.is_set():
        value = b"%d" % number
        number += 1
        try:
            ack = await client.publish(name, value, at_least_once=True)
        except lc.LiftbridgeError as error:
            refused.append(error)
        else:
            acked.append((ack.offset, value))
        await anyio.sleep(0.001)


@pytest.mark.soak
@pytest.mark.parametrize(
    ("how", "backend"),
    [
        ("stop", "trio"),
        ("kill", "asyncio"),
        ("nats", "trio"),
        *soak([], [("stop", "asyncio"), ("kill", "trio"), ("nats", "asyncio")]),
    ],
)
def test_every_acked_message_arrives_once_and_in_order_through_restarts(tmp_path, backend, how):
    server = Server(tmp_path / "server")
    acked: list[tuple[int, bytes]] = []
    refused: list[Exception] = []

    async def restart():
        if how == "nats":
            connections = server.log.count("liftbridge.nats.acks: connected to NATS")
            os.kill(server.nats_pid, signal.SIGKILL)
            await in_thread(lambda: server.wait_nats(connections + 1))
            return
        await in_thread(server.stop if how == "stop" else server.kill)
        await in_thread(server.start)

    async def scenario():
        async with lc.connect(server.address, options=lc.Options(ack_timeout=1.0)) as client:
            await client.create_stream(name := fresh())
            received = []
            stop, done = anyio.Event(), anyio.Event()

            async def publish():
                await _publish_until(client, name, stop, acked, refused)
                done.set()

            async def subscriber(messages):
                async for message in messages:
                    received.append((message.offset, message.value))  # noqa: PERF401  # seen while it grows

            async with (
                client.subscribe(name, start="earliest") as messages,
                anyio.create_task_group() as tasks,
            ):
                tasks.start_soon(subscriber, messages)
                tasks.start_soon(publish)
                for _ in range(2):
                    before = len(acked)
                    while len(acked) < before + 20:
                        await anyio.sleep(0.01)
                    await restart()
                before = len(acked)
                while len(acked) < before + 20:
                    await anyio.sleep(0.01)
                stop.set()
                await done.wait()
                while not received or received[-1][0] < acked[-1][0]:
                    await anyio.sleep(0.01)
                tasks.cancel_scope.cancel()
            assert [offset for offset, _ in received] == list(range(len(received)))
            assert set(acked) <= set(received)
            assert refused == []
            assert [offset for offset, _ in acked] == sorted(offset for offset, _ in acked)
            if how != "nats":
                assert messages.faults

    with server:
        run(backend, scenario)


@on_asyncio
def test_at_least_once_publisher_loses_nothing_when_the_server_is_killed(tmp_path, backend):
    server = Server(tmp_path / "server")

    async def scenario():
        async with lc.connect(server.address) as client:
            await client.create_stream(name := fresh())
            async with client.publisher(name, at_least_once=True, max_in_flight=500) as publisher:
                futures = [await publisher.send(b"%d" % number) for number in range(200)]
                await in_thread(server.kill)
                futures += [await publisher.send(b"%d" % number) for number in range(200, 400)]
                await in_thread(server.start)
                await publisher.flush()
            offsets = [(await future).offset for future in futures]
            assert len(set(offsets)) == 400
            async with client.subscribe(name, start="earliest", stop="latest") as messages:
                stored = {message.offset: message.value async for message in messages}
            assert [stored[offset] for offset in offsets] == [b"%d" % number for number in range(400)]

    with server:
        run(backend, scenario)


@on_trio
def test_lost_ack_is_an_unknown_outcome_when_the_server_stays_away(tmp_path, backend, three_retries):
    server = Server(tmp_path / "server")

    async def scenario():
        async with lc.connect(server.address) as client:
            await client.create_stream(name := fresh())
            await client.publish(name, b"zero")
            freeze(server.pid)  # it takes the bytes and does nothing with them
            outcome = []

            async def publish():
                try:
                    await client.publish(name, b"one", timeout=TIMEOUT)
                except lc.LiftbridgeError as error:
                    outcome.append(error)

            async with client.publisher(name) as publisher:
                await anyio.wait_all_tasks_blocked()
                async with anyio.create_task_group() as tasks:
                    tasks.start_soon(publish)
                    await anyio.wait_all_tasks_blocked()
                    await in_thread(server.kill)
                (error,) = outcome
                assert type(error) is lc.UnknownOutcomeError and error.may_have_run
                future = await publisher.send(b"two")  # nobody is there: this one is safe to send later
                await in_thread(server.start)
                assert (await future).stream == name

    with server:
        run(backend, scenario)


@on_asyncio
def test_starting_server_has_stored_nothing(tmp_path, backend, three_retries):
    """So its refusals are retried without at_least_once, too."""

    def wait_for_refusal(server):
        """A message that a server has not answered in time may be stored, so wait until it answers."""
        with pytest.raises(grpc.RpcError) as refused:
            server.api().FetchMetadata(api_pb2.FetchMetadataRequest(), timeout=TIMEOUT, wait_for_ready=True)
        assert refused.value.code() is grpc.StatusCode.UNAVAILABLE

    async def scenario(first, second):
        async with lc.connect(first.address, options=lc.Options(ack_timeout=TIMEOUT)) as client:
            await client.create_stream(name := fresh())
            for server in (second, first):
                await in_thread(server.kill)
            first.lines.clear()
            first.spawn()
            await in_thread(wait_for_refusal, first)
            async with client.publisher(name) as publisher:
                futures = [await publisher.send(b"%d" % number) for number in range(3)]
                with pytest.raises(lc.UnavailableError) as refused:
                    await client.publish(name, b"alone", timeout=TIMEOUT)
                assert not refused.value.may_have_run
                # Somewhere else: if it is up before the first one leads, nobody hears what it takes.
                second.grpc_port = 0
                second.spawn()
                assert [(await future).offset for future in futures] == [0, 1, 2]

    with Servers(tmp_path, 2) as servers:
        run(backend, scenario, *reversed(servers.all))  # the second one has no vote, and needs the first


@on_trio
def test_subscription_to_new_messages_survives_restart_before_the_first_message(tmp_path, backend):
    """Asking for "new" again would skip messages published meanwhile."""
    server = Server(tmp_path / "server")

    async def scenario():
        async with lc.connect(server.address) as client, lc.connect(server.address) as other:
            await client.create_stream(name := fresh())
            await client.publish(name, b"old")
            async with client.subscribe(name) as messages:
                await in_thread(server.kill)
                await in_thread(server.start)
                # The subscription sees the fault only when it is read, so this is published in between.
                assert (await other.publish(name, b"while away", at_least_once=True)).offset == 1
                assert [m.value for m in await take(messages, 1)] == [b"while away"]
                assert messages.faults == 1

    with server:
        run(backend, scenario)


@both_backends
def test_cancelled_read_during_an_outage_keeps_the_subscription(tmp_path, backend):
    server = Server(tmp_path / "server")

    async def scenario():
        async with lc.connect(server.address) as client:
            await client.create_stream(name := fresh())
            async with client.subscribe(name) as messages:
                await in_thread(server.kill)
                for _ in range(2):
                    async with anyio.create_task_group() as tasks:
                        tasks.start_soon(take, messages, 1)
                        while not messages.faults:
                            await anyio.sleep(0.01)
                        await anyio.wait_all_tasks_blocked()
                        tasks.cancel_scope.cancel()
                await in_thread(server.start)
                await client.publish(name, b"one", at_least_once=True)
                assert [m.value for m in await take(messages, 1)] == [b"one"]
                assert messages.faults == 1

    with server:
        run(backend, scenario)


@on_asyncio
def test_recreated_stream_does_not_continue_the_subscription(tmp_path, backend):
    server = Server(tmp_path / "server")

    async def scenario():
        async with lc.connect(server.address) as client:
            await client.create_stream(name := fresh())
            for _ in range(3):
                await client.publish(name, b"")
            async with client.subscribe(name, start="earliest") as messages:
                await take(messages, 3)
                await in_thread(server.kill)
                await in_thread(server.start)
                async with lc.connect(server.address) as other:
                    await other.delete_stream(name)
                    await other.create_stream(name)
                    async with anyio.create_task_group() as tasks:

                        async def read():
                            with pytest.raises(lc.LogTruncatedError) as error:
                                await take(messages, 1)
                            assert (error.value.expected, error.value.found) == (3, 0)
                            tasks.cancel_scope.cancel()

                        tasks.start_soon(read)
                        while not messages.faults or messages._call is None:
                            await anyio.sleep(0.01)
                        await other.publish(name, b"new")

    with server:
        run(backend, scenario)


@pytest.mark.parametrize(("refusals", "expected"), [(0, lc.DeadlineExceededError), (1, lc.UnavailableError)])
def test_publish_that_times_out_while_connecting_raises_the_previous_error(refusals, expected):
    errors = [lc.UnavailableError(lc.StatusCode.UNAVAILABLE, "cannot connect")] * refusals

    async def connect():
        if errors:
            raise errors.pop()
        await anyio.sleep_forever()

    async def scenario():
        router = SimpleNamespace(
            tasks=SimpleNamespace(now=anyio.current_time),
            connection_if_open=lambda: None,
            any_connection=connect,
        )
        limits = {"timeout": 0.1, "retry_timeout": 0.1, "pause": 0.001}
        with pytest.raises(expected):
            await single.publish_one(router, b"", lc.AckPolicy.ALL, 0, at_least_once=False, **limits)

    run("trio", scenario)


@on_asyncio
def test_silent_server_is_given_up(tmp_path, backend):
    server = Server(tmp_path / "server")
    options = lc.Options(keepalive_interval=0.2, keepalive_timeout=0.2)

    async def scenario():
        async with lc.connect(server.address) as patient:
            await patient.create_stream(name := fresh())
        async with lc.connect(server.address, options=options) as client:
            async with client.subscribe(name) as messages:
                freeze(server.pid)
                set_options(options, retry_timeout=1.0, timeout=1.0)
                with pytest.raises((lc.UnavailableError, lc.DeadlineExceededError)):
                    await take(messages, 1)
                assert messages.faults

    with server:
        run(backend, scenario)


@on_trio
def test_second_address_is_used_when_the_first_is_dead(tmp_path, backend):
    server = Server(tmp_path / "server")

    async def scenario():
        async with lc.connect(dead, server.address) as client:
            assert list((await client.metadata()).brokers) == [server.server_id]

    with server, refusing() as dead:
        run(backend, scenario)


@on_asyncio
def test_at_least_once_publish_waits_for_nats(tmp_path, backend):
    nats = Nats(tmp_path / "nats").start()
    server = Server(tmp_path / "server", {"nats.servers": [nats.url]}, embedded=False)

    async def scenario():
        async with lc.connect(server.address, options=lc.Options(ack_timeout=1.0)) as client:
            await client.create_stream(name := fresh(), group="workers")  # its messages pass through NATS
            impatient = lc.Options(ack_timeout=1.0)
            async with lc.connect(server.address, options=impatient) as other:
                set_options(impatient, retry_timeout=1.0)
                await in_thread(nats.stop)
                with pytest.raises((lc.PublishError, lc.UnknownOutcomeError)):
                    await other.publish(name, b"lost")
            async with client.publisher(name, at_least_once=True) as publisher:
                futures = await publisher.send_batch([b"a", b"b", b"c"])
                await in_thread(nats.start)
                offsets = [(await future).offset for future in futures]
                assert offsets == sorted(offsets)
            assert (await client.publish(name, b"d", at_least_once=True)).offset > offsets[-1]

    try:
        with server:
            run(backend, scenario)
    finally:
        nats.stop()
