"""Sends plain NATS messages for `liftbridge publish --nats`, like any NATS client and without acks.

nats-py uses asyncio, so its connection runs in a thread with an event loop of its own. It gets one batch at a
time, so a slow NATS server slows down the reading. The flush after each batch confirms that the server has
received it. NATS reports a refused publish before it answers the flush.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from typing import Any

import nats
import nats.errors
import trio

from liftbridge.cli.common.exits import CommandError, Exit
from liftbridge.net.nats.credentials import read_login

CONNECT_SECONDS = 5
FLUSH_SECONDS = 30


async def publish(
    url: str, credentials: str | None, subject: str, batches: AsyncIterator[Sequence[bytes]]
) -> int:
    """Send all values; returns how many. Raises CommandError when NATS does not take them."""
    loop = asyncio.SelectorEventLoop()
    sent = 0
    errors: list[Exception] = []
    try:
        client = await _in_loop(loop, url, _connect(url, credentials, errors))
        try:
            async for values in batches:
                await _in_loop(loop, url, _send(client, subject, values, errors))
                sent += len(values)
        finally:
            with trio.CancelScope(shield=True):
                await _in_loop(loop, url, client.close())
    finally:
        loop.close()
    return sent


async def _in_loop(loop: asyncio.AbstractEventLoop, url: str, work: Any) -> Any:
    try:
        return await trio.to_thread.run_sync(loop.run_until_complete, work)
    except CommandError as error:
        raise CommandError(f"{url}: {error}", error.status) from error
    except (OSError, nats.errors.Error, asyncio.TimeoutError, ValueError) as error:
        status = Exit.DENIED if isinstance(error, nats.errors.AuthorizationError) else Exit.UNAVAILABLE
        if isinstance(error, (nats.errors.BadSubjectError, ValueError)):
            status = Exit.FAILED
        text = f"cannot publish through {url}: {error or type(error).__name__}; is this the NATS server?"
        raise CommandError(text, status) from error


async def _connect(url: str, credentials: str | None, errors: list[Exception]) -> Any:
    """Connect. `errors` gets what NATS reports, then and later."""

    async def note(error: Exception) -> None:
        """Remember an error. nats-py raises no exception for a refused message."""
        errors.append(error)

    more = {} if credentials is None else read_login(credentials)
    try:
        client = await nats.connect(
            url,
            allow_reconnect=False,
            max_reconnect_attempts=1,
            connect_timeout=CONNECT_SECONDS,
            error_cb=note,
            **more,
        )
    except nats.errors.NoServersError:
        raise (errors[-1] if errors else ConnectionError("no answer")) from None
    errors.clear()
    return client


async def _send(client: Any, subject: str, values: Sequence[bytes], errors: list[Exception]) -> None:
    """Publish a batch. Raises CommandError if NATS does not take all of it."""
    for value in values:
        if len(value) > client.max_payload:
            raise CommandError(
                f"a message has {len(value)} bytes, and this NATS server accepts {client.max_payload}; raise "
                "its max_payload, or publish smaller messages",
                Exit.FAILED,
            )
        await client.publish(subject, value)
    # Until the server has them: what nats-py keeps is bounded by a batch. Its PING overtakes the messages of
    # the same turn of the event loop, so only the answer to a second one comes after them.
    try:
        for _ in range(2):
            await client.flush(timeout=FLUSH_SECONDS)
    except nats.errors.Error as error:
        raise client.last_error or error from None
    if errors:
        text = str(errors[0]).removeprefix("nats: ")
        raise CommandError(
            f"NATS refuses the message: {text}; let its user publish there, or use the login of another user "
            "(--nats-creds)",
            Exit.DENIED,
        )
