"""What a test gets as the fixture `liftbridge`: addresses, a client, and helpers to publish and to wait.

Invariant: a test finds no stream of an earlier test. Streams of fixtures with a wider scope stay.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial

import anyio
import anyio.to_thread

from liftbridge.client import Client as AsyncClient
from liftbridge.client._sync.client import run_with
from liftbridge.client.errors import NotFoundError, StreamExistsError
from liftbridge.client.sync import Ack, Client, Message, Outgoing
from liftbridge.testing import workers
from liftbridge.testing.server import Server

_POLL_SECONDS = 0.01
_SHOWN = 10  # messages in an error


@contextmanager
def fresh(server: Server, client: Client) -> Iterator[Liftbridge]:
    """What one test gets. Streams that are created in the block are deleted at its end."""
    before = run_with(client, _streams)
    try:
        yield Liftbridge(server, client)
    finally:
        run_with(client, _delete_streams, before)


class Liftbridge:
    """The fixture `liftbridge`: a server without streams.

    Attributes:
        address: host and port, for clients and for the program under test.
        nats_url: for NATS clients.
        client: a `liftbridge.client.sync.Client` that is connected.
        aio: `publish` and `wait_for` for `async def` tests, on Trio or asyncio.
    """

    def __init__(self, server: Server, client: Client) -> None:
        self.address = server.address
        self.nats_url = server.nats_url
        self.client = client
        self.aio = AsyncHelpers(self)

    def publish(self, stream: str, *messages: bytes | Outgoing) -> list[Ack]:
        """Publish messages in this order and wait for their acks. Creates the stream if there is none."""
        return run_with(self.client, _publish, stream, messages)

    def wait_for(
        self,
        stream: str,
        count: int = 1,
        *,
        where: Callable[[Message], bool] = lambda message: True,
        timeout: float = 5.0,
    ) -> list[Message]:
        """Wait until a stream has so many messages, and return the first ones in the order of their times.

        Args:
            stream: its name. It may be created during the wait.
            count: how many messages.
            where: only messages for which this is true count.
            timeout: in seconds.

        Raises:
            AssertionError: they did not come in time. The text shows what came.
        """
        return run_with(self.client, _wait_for, stream, count, where, timeout)

    def worker(
        self, main: Callable[..., object], *args: object, timeout: float = 30.0
    ) -> AbstractContextManager[None]:
        """Run `main(*args)` in a thread during a `with` block, and stop it cleanly at the end.

        Each `client.work` of this process then returns as after SIGTERM: running jobs finish, and the others
        stay in the queue. An `async def` runs on asyncio and is cancelled, which also ends subscriptions and
        members of consumer groups. An exception of `main` is raised at the end of the block.

        Raises:
            AssertionError: `main` has not returned `timeout` seconds after the end of the block.
        """
        return workers.running(partial(main, *args), timeout)


class AsyncHelpers:
    """The helpers of `Liftbridge` for `async def` tests."""

    def __init__(self, liftbridge: Liftbridge) -> None:
        self._liftbridge = liftbridge

    async def publish(self, stream: str, *messages: bytes | Outgoing) -> list[Ack]:
        """As `Liftbridge.publish`."""
        work = partial(self._liftbridge.publish, stream, *messages)
        return await anyio.to_thread.run_sync(work, abandon_on_cancel=True)

    async def wait_for(
        self,
        stream: str,
        count: int = 1,
        *,
        where: Callable[[Message], bool] = lambda message: True,
        timeout: float = 5.0,  # noqa: ASYNC109 - the same as without `await`
    ) -> list[Message]:
        """As `Liftbridge.wait_for`."""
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
            if not name.startswith("__"):  # those are the server's own
                tasks.start_soon(delete, name)


async def _publish(client: AsyncClient, stream: str, messages: Collection[bytes | Outgoing]) -> list[Ack]:
    if stream not in (await client.metadata([stream])).streams:
        with suppress(StreamExistsError):  # the program under test was faster
            await client.create_stream(stream)
    async with client.publisher(stream) as publisher:
        futures = await publisher.send_batch(messages)
        return [ack for future in futures if (ack := await future) is not None]


async def _wait_for(
    client: AsyncClient,
    stream: str,
    count: int,
    where: Callable[[Message], bool],
    timeout: float,  # noqa: ASYNC109 - its end is an error that shows what came
) -> list[Message]:
    found: list[Message] = []
    others: list[Message] = []
    exists = False
    with anyio.move_on_after(timeout):
        while not (info := (await client.metadata([stream])).streams.get(stream)):  # noqa: ASYNC110
            await anyio.sleep(_POLL_SECONDS)
        exists = True
        async with anyio.create_task_group() as tasks:

            async def read(partition: int) -> None:
                async with client.subscribe(stream, partition, start="earliest") as messages:
                    async for message in messages:
                        (found if where(message) else others).append(message)
                        if len(found) >= count:
                            tasks.cancel_scope.cancel()

            for partition in info.partitions:
                tasks.start_soon(read, partition)
    if len(found) >= count:
        return sorted(found[:count], key=lambda message: message.timestamp)
    if not exists:
        raise AssertionError(f"there is no stream {stream!r} after {timeout:g} s")
    came = f"stream {stream!r} has {len(found)} of {count} messages after {timeout:g} s"
    raise AssertionError(came + _listed(found) + (" and others" + _listed(others) if others else ""))


def _listed(messages: list[Message]) -> str:
    """The newest of these messages, for an error."""
    shown = [
        f"{message.key!r}: {message.value!r}" if message.key else repr(message.value) for message in messages
    ]
    return "".join(f"\n  {each}" for each in shown[-_SHOWN:])
