"""The value of the fixture `liftbridge`: addresses, a client, and helpers to publish and wait for messages.

Invariant: a test sees no streams of earlier tests, except those created by fixtures with a wider scope.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial

import anyio
import anyio.to_thread

from liftbridge.client import Client as AsyncClient
from liftbridge.client.errors import NotFoundError, StreamExistsError
from liftbridge.client.lowlevel import run_with
from liftbridge.client.sync import Ack, Client, Message, Outgoing
from liftbridge.protocol.keys import is_valid_key
from liftbridge.testing.server import Server
from liftbridge.testing.workers import running

_POLL_INTERVAL = 0.01
_MAX_LISTED_MESSAGES = 10  # messages to list in an assertion error


@contextmanager
def fresh(server: Server, client: Client) -> Iterator[Liftbridge]:
    """Provide the helpers for one test, and afterwards delete the streams that were created in the block."""
    before = run_with(client, _streams)
    try:
        yield Liftbridge(server, client)
    finally:
        run_with(client, _delete_streams, before)


class Liftbridge:
    """The fixture `liftbridge`: a running server without streams, and helpers to use it.

    Attributes:
        address: The server's host:port, for clients and the program under test.
        nats_url: The URL of the server's NATS, for NATS clients.
        client: A connected `liftbridge.client.sync.Client`.
        aio: `publish` and `wait_for` for `async def` tests, on Trio or asyncio.
    """

    def __init__(self, server: Server, client: Client) -> None:
        self.address = server.address
        self.nats_url = server.nats_url
        self.client = client
        self.aio = AsyncHelpers(self)

    def publish(self, stream: str, *messages: bytes | Outgoing) -> list[Ack]:
        """Publish messages in order and return their acks.

        A stream that does not exist is created with one partition. It is keyed if any of the messages has a
        key, so that a program can then ask for it with `keyed=True`. For anything else, create it first.
        """
        return run_with(self.client, _publish, stream, messages)

    def wait_for(
        self,
        stream: str,
        count: int = 1,
        *,
        where: Callable[[Message], bool] = lambda message: True,
        timeout: float = 5.0,
    ) -> list[Message]:
        """Wait until a stream has `count` messages, and return them in timestamp order.

        Args:
            stream: The name of the stream, which may be created during the wait.
            where: A predicate that selects the messages to count.
            timeout: Seconds to wait.

        Raises:
            AssertionError: Too few messages arrived in time. The error lists those that did.
        """
        return run_with(self.client, _wait_for, stream, count, where, timeout)

    def worker(
        self, main: Callable[..., object], *args: object, timeout: float = 30.0
    ) -> AbstractContextManager[None]:
        """Run `main(*args)` in a thread during a `with` block, and stop it cleanly at the end.

        Each `client.work` of this process then returns as after SIGTERM: running jobs finish, and the others
        stay in the queue. An `async def` runs on asyncio and is cancelled, which also ends subscriptions and
        members of consumer groups. A synchronous `main` gets one KeyboardInterrupt from a call of the client
        that has waited for a second, such as for messages, or from any call after half of `timeout`.
        Other exceptions of `main` are raised at the end of the block.

        Raises:
            AssertionError: `main` has not returned `timeout` seconds after the end of the block.
        """
        return running(partial(main, *args), timeout)


class AsyncHelpers:
    """The helpers of `Liftbridge` for `async def` tests."""

    def __init__(self, liftbridge: Liftbridge) -> None:
        self._liftbridge = liftbridge

    async def publish(self, stream: str, *messages: bytes | Outgoing) -> list[Ack]:
        """Publish messages and return their acks, like `Liftbridge.publish`."""
        work = partial(self._liftbridge.publish, stream, *messages)
        return await anyio.to_thread.run_sync(work, abandon_on_cancel=True)

    async def wait_for(
        self,
        stream: str,
        count: int = 1,
        *,
        where: Callable[[Message], bool] = lambda message: True,
        timeout: float = 5.0,  # noqa: ASYNC109 - mirrors the synchronous method
    ) -> list[Message]:
        """Wait until a stream has `count` messages and return them, like `Liftbridge.wait_for`."""
        work = partial(self._liftbridge.wait_for, stream, count, where=where, timeout=timeout)
        return await anyio.to_thread.run_sync(work, abandon_on_cancel=True)


async def _streams(client: AsyncClient) -> frozenset[str]:
    return frozenset((await client.metadata()).streams)


async def _delete_streams(client: AsyncClient, kept: frozenset[str]) -> None:
    async def delete(name: str) -> None:
        with suppress(NotFoundError):
            await client.delete_stream(name)

    async with anyio.create_task_group() as tasks:
        for name in await _streams(client) - kept:
            if not name.startswith("__"):  # internal streams of the server
                tasks.start_soon(delete, name)


async def _publish(client: AsyncClient, stream: str, messages: Collection[bytes | Outgoing]) -> list[Ack]:
    if stream not in (await client.metadata([stream])).streams:
        with suppress(StreamExistsError):  # the program under test created it first
            await _create_for(client, stream, messages)
    async with client.publisher(stream) as publisher:
        futures = await publisher.send_batch(messages)
        return [ack for future in futures if (ack := await future) is not None]


async def _create_for(client: AsyncClient, stream: str, messages: Collection[bytes | Outgoing]) -> None:
    """Create a stream that is keyed if the messages have keys, and a keyed stream would accept those."""
    keys = [message.key for message in messages if isinstance(message, Outgoing) and message.key]
    await client.create_stream(stream, keyed=True if keys and all(map(is_valid_key, keys)) else None)


async def _wait_for(
    client: AsyncClient,
    stream: str,
    count: int,
    where: Callable[[Message], bool],
    timeout: float,  # noqa: ASYNC109 - a timeout must report the messages that arrived
) -> list[Message]:
    matching: list[Message] = []
    others: list[Message] = []
    exists = False
    with anyio.move_on_after(timeout):
        while not (info := (await client.metadata([stream])).streams.get(stream)):  # noqa: ASYNC110
            await anyio.sleep(_POLL_INTERVAL)
        exists = True
        async with anyio.create_task_group() as tasks:

            async def read(partition: int) -> None:
                async with client.subscribe(stream, partition, start="earliest") as messages:
                    async for message in messages:
                        (matching if where(message) else others).append(message)
                        if len(matching) >= count:
                            tasks.cancel_scope.cancel()

            for partition in info.partitions:
                tasks.start_soon(read, partition)
    if len(matching) >= count:
        return sorted(matching[:count], key=lambda message: message.timestamp)
    if not exists:
        raise AssertionError(f"there is no stream {stream!r} after {timeout:g} s")
    summary = f"stream {stream!r} has {len(matching)} of {count} messages after {timeout:g} s"
    raise AssertionError(summary + _listed(matching) + (" and others" + _listed(others) if others else ""))


def _listed(messages: list[Message]) -> str:
    """Format the last few messages for an assertion error."""
    shown = [
        f"{message.key!r}: {message.value!r}" if message.key else repr(message.value) for message in messages
    ]
    return "".join(f"\n  {message}" for message in shown[-_MAX_LISTED_MESSAGES:])
