"""Connections of this project to real and false NATS servers, and what the tests of them wait for."""

import asyncio
import logging
import re
import socket
import uuid
from contextlib import asynccontextmanager, contextmanager

import trio
from harness import Nats
from waiting import spin_until

from liftbridge.native._wire import MessageCollectingSink
from liftbridge.net.nats import asyncio_bridge
from liftbridge.net.nats.connection import NatsConnection
from liftbridge.net.nats.transport import NatsCredentials

SECONDS = 20


class Log(logging.Handler):
    """What connections log; tests wait for it."""

    def __init__(self):
        super().__init__()
        self.lines = []
        self.news = trio.Event()

    def emit(self, record):
        self.lines.append(record.getMessage())
        self.news.set()
        self.news = trio.Event()

    @property
    def text(self):
        return "\n".join(self.lines)

    async def wait(self, pattern, times=1):
        """Wait until the log contains a regular expression so many times; returns the matches."""
        with trio.move_on_after(SECONDS):
            while len(found := re.findall(pattern, self.text, re.MULTILINE)) < times:
                await self.news.wait()
            return found
        raise AssertionError(f"{pattern!r} was not logged {times} times, but:\n{self.text}")


class Inbox:
    """The owner of a sink that tests wait for."""

    def __init__(self):
        self.sink = MessageCollectingSink(self)
        self.values = []
        self.news = trio.Event()

    def on_messages(self):
        self.values += [value for _, _, value in self.sink.take()]
        self.news.set()
        self.news = trio.Event()

    async def wait(self, count):
        with trio.fail_after(SECONDS):
            while len(self.values) < count:
                await self.news.wait()
        return self.values


@asynccontextmanager
async def running(*servers, connection=None, credentials=NatsCredentials(), **options):  # noqa: B008
    """A connection whose task runs; nothing of it may be left afterwards."""
    connection = connection or NatsConnection(
        servers, name="test", purpose="test", credentials=credentials, **options
    )
    async with asyncio_bridge.BRIDGE.opened() as loop:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(connection.run)
            try:
                yield connection
            finally:
                nursery.cancel_scope.cancel()
        assert loop is None or not asyncio.all_tasks(loop)


@asynccontextmanager
async def connected(*servers, **options):
    async with running(*servers, **options) as connection:
        with trio.fail_after(SECONDS):
            await connection.wait_connected()
        yield connection


async def advance_until(clock, condition, step):
    """Advance a mock clock in steps until a condition holds, while no response of a server is expected."""
    await spin_until(lambda: condition() or clock.jump(step))


@contextmanager
def refusing():
    """The address of a port of ours where nobody listens."""
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{held.getsockname()[1]}"


def publish(subject, value):
    return b"PUB %s %d\r\n%s\r\n" % (subject.encode(), len(value), value)


async def check_works(connection, subject="works"):
    """A message comes back."""
    inbox = Inbox()
    with trio.fail_after(SECONDS):
        sid = await connection.subscriptions.subscribe(subject, inbox.sink)
        await connection.send(publish(subject, b"v" * 1000000))
        assert await inbox.wait(1) == [b"v" * 1000000]
    connection.subscriptions.unsubscribe(sid)


def start(tmp_path, config="", name="nats", port=-1):
    return Nats(tmp_path / name, config, port)


class Peer:
    """A TCP server that is no NATS server: it says what it is told to and keeps what it hears."""

    def __init__(self, *lines, close=True):
        self.lines = lines
        self.close = close
        self.heard = b""
        self.connections = 0
        self.url = ""

    async def run(self, task_status=trio.TASK_STATUS_IGNORED):
        (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
        self.url = f"nats://127.0.0.1:{listener.socket.getsockname()[1]}"
        await trio.serve_listeners(self._talk, [listener], task_status=task_status)

    async def _talk(self, stream):
        self.connections += 1
        try:
            for line in self.lines:
                await stream.send_all(line)
            if self.close:
                await stream.send_eof()
            async for data in stream:
                self.heard += data
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            pass


async def wait_routed(receiver, servers):
    """Wait until these servers know the subscriptions of a connection. They learn them in order."""
    for server in servers:
        subject, inbox = f"routed.{uuid.uuid4().hex}", Inbox()
        sid = await receiver.subscriptions.subscribe(subject, inbox.sink)
        async with connected(server.url) as sender:
            with trio.fail_after(SECONDS):
                while not inbox.values:
                    await sender.send(publish(subject, b"x"))
                    await sender.flush()
                    await trio.sleep(0.01)
        receiver.subscriptions.unsubscribe(sid)
