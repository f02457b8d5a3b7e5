"""The benchmark target for JetStream of the bundled nats-server, for side-by-side comparisons.

It uses the same nats-server program, with the same Go settings and limits as the embedded server of
Liftbridge, a file-based stream with one replica, and an equivalent sync policy. `sync_interval: always` syncs
before each ack, like Liftbridge's `always`, and `never` becomes an interval longer than any run. Messages are
sent like JetStream's asynchronous publishes: each has its own reply subject under the publisher's inbox,
where its ack arrives as JSON. Subscribers use an ordered consumer (`jetstream_subscriber.py`).
"""

from __future__ import annotations

import argparse
import json
import logging
import secrets
import socket
import tempfile
from collections.abc import AsyncIterator, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import Any

import trio

from liftbridge.bench import common, messages
from liftbridge.bench.errors import BenchError
from liftbridge.bench.jetstream_subscriber import KINDS, consumer
from liftbridge.bench.server import NATS_SETTINGS, ServerUnderTest, address, write_settings
from liftbridge.bench.sockets import CONNECT_SECONDS, connect, greet
from liftbridge.bench.target import (
    BenchmarkSubscriber,
    BenchmarkTarget,
    ConnectedPublisher,
    PublisherLoadShare,
    PublishWorkload,
    nats_publisher,
)
from liftbridge.net.nats.embedded import EmbeddedNats, EmbeddedNatsError

SYNC_INTERVALS = {"never": "24h", "interval": "50ms", "always": "always", "default": "2m"}
MAX_RESPONSE_BYTES = 1 << 20


class JetStreamTarget(BenchmarkTarget):
    """A benchmark target that consists of one nats-server with JetStream."""

    name = "jetstream"
    via = "nats"
    first_offset = 1

    def __init__(self, server: ServerUnderTest, consumer_kind: str = KINDS[0]) -> None:
        self.server = server
        self._consumer_kind = consumer_kind

    @asynccontextmanager
    async def stream(self, partitions: int = 1) -> AsyncIterator[str]:
        name = f"bench-{secrets.token_hex(4)}"
        settings = {"name": name, "subjects": [name], "storage": "file", "num_replicas": self.replicas}
        await self._call(f"STREAM.CREATE.{name}", settings)
        try:
            yield name
        finally:
            with trio.move_on_after(common.STOP_SECONDS, shield=True):
                await self._call(f"STREAM.DELETE.{name}", {})

    async def stored(self, stream: str) -> tuple[int, int]:
        """Return the committed and the stored message count, which are the same for JetStream."""
        count = int((await self._call(f"STREAM.INFO.{stream}", {}))["state"]["messages"])
        return count, count

    def publisher(self, stream: str, load: PublishWorkload, share: PublisherLoadShare) -> ConnectedPublisher:
        inbox = f"_INBOX.{secrets.token_hex(8)}"
        value = messages.value(load.size, stamped=load.stamped)
        template = messages.plain(stream, inbox, value, load.policy)
        return nats_publisher(
            self.server.nats,
            template,
            load,
            share,
            size=len(value),
            inbox=f"{inbox}.*",
            headers=True,
            acks="json",
        )

    def subscriber(
        self, window: int, *, stamped: int = 0, batches: bool = False, partition: int = 0
    ) -> AbstractAsyncContextManager[BenchmarkSubscriber]:
        return consumer(self.server.nats, self._consumer_kind, stamped=stamped)

    async def _call(self, method: str, request: dict[str, object]) -> dict[str, Any]:
        """Call JetStream's API. Raises BenchError if it refuses."""
        answer = await trio.to_thread.run_sync(self._ask, f"$JS.API.{method}", json.dumps(request).encode())
        if "error" in answer:
            raise BenchError(f"JetStream refuses {method}: {answer['error'].get('description', answer)}")
        return answer

    def _ask(self, subject: str, payload: bytes, seconds: float = CONNECT_SECONDS) -> dict[str, Any]:
        inbox = f"_INBOX.{secrets.token_hex(8)}"
        try:
            with connect(self.server.nats) as connection:
                greet(connection, f"SUB {inbox} 1\r\n".encode())
                connection.sendall(messages.nats_pub(subject, payload, inbox))
                connection.settimeout(seconds)
                return _read_response(connection)
        except OSError as error:
            raise BenchError(f"JetStream does not answer {subject}: {error}") from error


def _read_response(connection: socket.socket) -> dict[str, Any]:
    """Receive one message, and return its JSON."""
    received = b""
    while len(received) < MAX_RESPONSE_BYTES:
        line, separator, rest = received.partition(b"\r\n")
        if separator and not line.startswith(b"MSG "):
            received = rest  # a PING, which can go unanswered for the duration of one call
            continue
        if separator and len(rest) >= int(line.split()[-1]) + 2:
            answer: dict[str, Any] = json.loads(rest[: int(line.split()[-1])])
            return answer
        chunk = connection.recv(65536)
        if not chunk:
            raise ConnectionError("the connection was closed")
        received += chunk
    raise ConnectionError("the answer is too long")


@asynccontextmanager
async def jetstream(options: argparse.Namespace, sync: str) -> AsyncIterator[JetStreamTarget]:
    """Run a nats-server with JetStream for the block, and remove its files afterwards. Raises BenchError."""
    common.check_data_dir(options)
    with tempfile.TemporaryDirectory(prefix="liftbridge-bench-", dir=options.data_dir) as name:
        async with trio.open_nursery() as nursery:
            server = await start_jetstream(nursery, Path(name).resolve(), sync, {})
            yield JetStreamTarget(server, getattr(options, "jetstream_consumer", KINDS[0]))
            nursery.cancel_scope.cancel()


async def start_jetstream(
    nursery: trio.Nursery, directory: Path, sync: str, more: Mapping[str, object]
) -> ServerUnderTest:
    """Start a nats-server with JetStream and `more` settings in the nursery. Raises BenchError."""
    config = directory / "nats.conf"
    settings = {
        **NATS_SETTINGS,
        "jetstream": {"store_dir": str(directory / "data"), "sync_interval": SYNC_INTERVALS[sync]},
        **more,
    }
    write_settings(config, settings)
    log = logging.getLogger("liftbridge.bench.jetstream")
    log.setLevel(logging.CRITICAL + 1)  # silent, because EmbeddedNatsError includes the startup errors
    nats = EmbeddedNats(config_file=config, log_to=log, runtime_dir=directory / "run")
    try:
        url = await nursery.start(nats.run)
    except EmbeddedNatsError as error:
        raise BenchError(f"JetStream does not start: {error}") from error
    where = address(url, 4222)
    return ServerUnderTest(where, where, sync, nats.pid, None, directory)
