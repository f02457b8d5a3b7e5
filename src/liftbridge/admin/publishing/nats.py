"""Sends plain messages to NATS without acks, for `liftbridge publish --nats`.

nats-py uses asyncio, so it runs behind the bridge to asyncio. It is given one batch at a time, so a slow NATS
server slows down the reading of the input. The flush after each batch confirms that the server has received
it, and NATS reports a refused publish before it responds to the flush.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import nats
import nats.errors
import trio

from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.net.nats import asyncio_bridge
from liftbridge.net.nats.credentials import read_login

CONNECT_TIMEOUT = 5
FLUSH_TIMEOUT = 30
_LOGIN_ADVICE = (
    "give a valid NATS login with --nats-creds, or publish without --nats. The embedded NATS server of a "
    "Liftbridge server that needs a login admits nobody else until a NATS login is configured"
)


async def publish(
    url: str, credentials: str | None, subject: str, batches: AsyncIterator[Sequence[bytes]]
) -> int:
    """Send all values and return their number. Raises CommandError if NATS is unreachable or refuses one."""
    # nats-py can swallow a cancellation, so the sending task also ends when this channel is closed.
    sender, receiver = trio.open_memory_channel[Sequence[bytes]](0)
    bridge = asyncio_bridge.BRIDGE
    sent = 0
    wrong_input: CommandError | None = None
    async with bridge.opened(), trio.open_nursery() as tasks, sender:
        tasks.start_soon(bridge.call_asyncio, partial(_send_batches, url, credentials, subject, receiver))
        # NATS gives a client only two seconds to log in, so parsing the input has to wait for that.
        await sender.send(())
        try:
            async for values in batches:
                await sender.send(values)
                sent += len(values)
        except CommandError as error:
            wrong_input = error  # raising it here would cancel the messages before it
    if wrong_input is not None:
        raise wrong_input
    return sent


async def _send_batches(
    url: str, credentials: str | None, subject: str, batches: AsyncIterator[Sequence[bytes]]
) -> None:
    """Connect, and send the batches that Trio supplies. This runs on asyncio."""
    errors: list[Exception] = []
    values: Sequence[bytes] | None = None

    async def receive() -> None:
        nonlocal values
        values = await anext(batches, None)

    with _explaining_errors(url):
        client = await _connect(url, credentials, errors)
        try:
            while True:
                await asyncio_bridge.BRIDGE.call_trio(receive)
                if values is None:
                    return
                await _send(client, subject, values, errors)
        finally:
            await client.close()


@contextmanager
def _explaining_errors(url: str) -> Iterator[None]:
    try:
        yield
    except CommandError as error:
        raise CommandError(f"{url}: {error}", error.status) from error
    except (OSError, nats.errors.Error, asyncio.TimeoutError, ValueError) as error:
        status, advice = ExitStatus.UNAVAILABLE, "is this the NATS server?"
        # While it connects, nats-py raises its base class with the server's text.
        if (
            isinstance(error, nats.errors.AuthorizationError)
            or "authorization violation" in str(error).lower()
        ):
            status, advice = ExitStatus.DENIED, _LOGIN_ADVICE
        elif isinstance(error, (nats.errors.BadSubjectError, ValueError)):
            status = ExitStatus.FAILED
        text = f"cannot publish through {url}: {error or type(error).__name__}; {advice}"
        raise CommandError(text, status) from error


async def _connect(url: str, credentials: str | None, errors: list[Exception]) -> Any:
    """Connect to NATS. Errors that the server reports later are appended to `errors`."""

    async def collect_error(error: Exception) -> None:
        """Record an error, because nats-py raises no exception for a refused message."""
        errors.append(error)

    more = {} if credentials is None else read_login(credentials)
    try:
        client = await nats.connect(
            url,
            allow_reconnect=False,
            max_reconnect_attempts=1,
            connect_timeout=CONNECT_TIMEOUT,
            error_cb=collect_error,
            **more,
        )
    except nats.errors.NoServersError:
        raise (errors[-1] if errors else ConnectionError("no answer")) from None
    errors.clear()
    return client


async def _send(client: Any, subject: str, values: Sequence[bytes], errors: list[Exception]) -> None:
    """Publish a batch. Raises CommandError if NATS refuses any of its messages."""
    for value in values:
        if len(value) > client.max_payload:
            raise CommandError(
                f"a message has {len(value)} bytes, and this NATS server accepts {client.max_payload}; raise "
                "its max_payload, or publish smaller messages",
                ExitStatus.FAILED,
            )
        await client.publish(subject, value)
    # Wait until the server has the batch, which bounds nats-py's buffer. A flush sends a PING; flush twice,
    # because the first PING can overtake messages that were queued in the same event loop iteration.
    try:
        for _ in range(2):
            await client.flush(timeout=FLUSH_TIMEOUT)
    except nats.errors.Error as error:
        raise client.last_error or error from None
    if errors:
        text = str(errors[0]).removeprefix("nats: ")
        raise CommandError(
            f"NATS refuses the message: {text}; let its user publish there, or use the login of another user "
            "(--nats-creds)",
            ExitStatus.DENIED,
        )
