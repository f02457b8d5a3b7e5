"""The ingest connection on a real NATS server: partitions pause and resume its reads."""

from nats_connections import Inbox, connected, publish, start

from liftbridge.broker.partitions.ingest import FLOOD_MESSAGES, IngestConnection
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
        ingest = IngestConnection(connection_to(nats, "streams"), connection_to(nats, "acks"))
        one, two, other = Partition(ingest, b"last"), Partition(ingest, b"last"), Inbox()
        async with connected(connection=ingest.connection) as connection, connected(nats.url) as publisher:
            for subject, inbox in (("one", one), ("two", two), ("other", other)):
                await connection.subscribe(subject, inbox.sink)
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
        ingest = IngestConnection(connection_to(nats, "streams"), connection_to(nats, "acks"))
        assert ingest.problem.reason == "the server has no connection to NATS: connecting"
        async with connected(connection=ingest.connection):
            assert ingest.problem is None
