"""The ingest connection on a real NATS server: partitions pause and resume its reads."""

from contextlib import suppress
from functools import partial

import trio
from nats_connections import Inbox, connected, publish, start
from waiting import until_async

from liftbridge.broker.partitions.intake.ingest import FLOOD_MESSAGES, IngestConnection
from liftbridge.net.nats.connection import NatsConnection
from liftbridge.net.nats.transport import NatsCredentials


class Partition(Inbox):
    """Pauses the connection when it receives a certain message, as a partition with too many waiting acks."""

    def __init__(self, ingest, last):
        super().__init__()
        self._ingest = ingest
        self._last = last

    def on_messages(self):
        super().on_messages()
        if self._last in self.values:
            self._ingest.pause_reads(self)


def connection_to(nats, purpose):
    return NatsConnection([nats.url], name="test", purpose=purpose, credentials=NatsCredentials())


async def test_paused_connection_reads_nothing_until_every_partition_resumes(tmp_path):
    with start(tmp_path) as nats:
        ingest = IngestConnection(connection_to(nats, "streams"))
        one, two, other = Partition(ingest, b"last"), Partition(ingest, b"last"), Inbox()
        async with connected(connection=ingest.connection) as connection, connected(nats.url) as publisher:
            for subject, inbox in (("one", one), ("two", two), ("other", other)):
                await connection.subscriptions.subscribe(subject, inbox.sink)
            # A flood without acks: the connection delays its next read, and goes on by itself.
            await publisher.send(publish("one", b"flood") * FLOOD_MESSAGES * 4)
            await one.wait(FLOOD_MESSAGES * 4)
            assert ingest.problem is None

            await publisher.send(publish("one", b"last") + publish("two", b"last"))
            await one.wait(FLOOD_MESSAGES * 4 + 1)
            await two.wait(1)
            await publisher.send(publish("other", b"later"))
            for _ in range(20):
                await publisher.flush()  # NATS has delivered it by then
            ingest.resume_reads(one)
            for _ in range(20):
                await publisher.flush()
            assert other.values == []
            ingest.resume_reads(two)
            assert await other.wait(1) == [b"later"]


async def test_lost_nats_connection_is_reported_as_a_problem(tmp_path):
    with start(tmp_path) as nats:
        ingest = IngestConnection(connection_to(nats, "streams"))
        assert ingest.problem.reason == "the server has no connection to NATS: connecting"
        async with connected(connection=ingest.connection):
            assert ingest.problem is None


async def test_outage_lasts_until_nats_has_the_subscriptions_again(tmp_path, nursery, caplog):
    caplog.set_level("INFO", "liftbridge.nats.streams")
    gate, sessions = trio.Event(), []

    async def forward(source, target):
        with suppress(trio.BrokenResourceError):
            async for data in source:
                if len(sessions) > 1 and data.startswith(b"SUB "):
                    await gate.wait()
                await target.send_all(data)

    async def relay(client):
        """Forward to NATS, but hold back the subscriptions that follow a reconnect."""
        async with await trio.open_tcp_stream("127.0.0.1", nats.port) as server, trio.open_nursery() as both:
            sessions.append(both.cancel_scope)
            both.start_soon(forward, client, server)
            both.start_soon(forward, server, client)

    with start(tmp_path) as nats:
        (listener,) = await nursery.start(partial(trio.serve_tcp, relay, 0, host="127.0.0.1"))
        url = f"nats://127.0.0.1:{listener.socket.getsockname()[1]}"
        connection = NatsConnection([url], name="test", purpose="streams", credentials=NatsCredentials())
        ingest, inbox = IngestConnection(connection), Inbox()
        async with connected(connection=connection), connected(nats.url) as publisher:
            await connection.subscriptions.subscribe("a", inbox.sink)
            caplog.clear()
            sessions[0].cancel()
            await until_async(lambda: connection.reconnects and connection.connected)
            await publisher.send(publish("a", b"dropped by NATS"))
            await publisher.flush()
            assert ingest.problem is not None
            assert "connected to NATS" not in caplog.text

            gate.set()
            await until_async(lambda: ingest.problem is None)
            assert "connected to NATS" in caplog.text
            await publisher.send(publish("a", b"delivered"))
            assert await inbox.wait(1) == [b"delivered"]
