"""`liftbridge publish SUBJECT`: publishes through a server to every stream that records the subject."""

from __future__ import annotations

import argparse
import contextlib
from contextlib import aclosing
from typing import TYPE_CHECKING

from liftbridge.admin.deferred import lc
from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.cli.common.output import CommandOutput
from liftbridge.cli.messages.publish.inputs import ack_policy, input_batches
from liftbridge.cli.messages.publish.results import PublishResultCounter, missing_key_note

if TYPE_CHECKING:
    from liftbridge.client import Ack


async def publish_to_subject(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    """Publish to a subject with one call per message, since there is no batch call and order must be kept."""
    tally = PublishResultCounter(
        output, options.name, single=options.value is not None, verbose=options.verbose
    )
    checked = tally.single
    try:
        with tally.interruptible():
            async with aclosing(input_batches(options)) as batches:
                async for batch in batches:
                    for _, message in batch:
                        acks: list[Ack] = []
                        ack = await client.publish_to_subject(
                            options.name,
                            message.value,
                            key=message.key,
                            headers=message.headers,
                            ack_policy=ack_policy(options),
                        )
                        tally.count(ack, acks)
                        await tally.print_acks(acks)
                        if ack is not None and not (message.key or checked):
                            checked = True
                            await _warn_of_missing_key(client, ack.stream, options.name, output)
    except lc.LiftbridgeError as error:
        number = tally.stored + tally.unacked + 1
        if isinstance(error, lc.DeadlineExceededError):
            text = await _explain_missing_ack(client, options.name)
            tally.failed(number, CommandError(text, ExitStatus.TIMED_OUT))
        else:
            tally.failed(number, error)
    except CommandError as error:
        tally.input_error = error
    tally.end()


async def _warn_of_missing_key(client: lc.Client, stream: str, subject: str, output: CommandOutput) -> None:
    """Warn if the stream is keyed, unless it records the subject by a wildcard, which may supply the key."""
    with contextlib.suppress(lc.RpcError):
        info = await client.stream(stream)
        if info.keyed and subject in info.subjects:
            output.note(missing_key_note(stream))


async def _explain_missing_ack(client: lc.Client, subject: str) -> str:
    """Return the likely reason why a message published to a subject got no ack."""
    with contextlib.suppress(lc.RpcError):
        stream = await client.stream(subject)
        if subject not in stream.subjects:
            return (
                f"no ack came: {subject!r} is the name of a stream, which records the subject "
                f"{' and '.join(map(repr, stream.subjects))}; publish on that, or to the stream with --stream"
            )
    return (
        f"no ack came for the message published on {subject!r}; perhaps no stream records the subject "
        "(`liftbridge stream list`), or the stream that records it is paused or read-only"
    )
