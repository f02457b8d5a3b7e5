"""`liftbridge publish SUBJECT`: publishes through a server to every stream that records the subject."""

from __future__ import annotations

import argparse
import contextlib
from collections.abc import Iterator
from contextlib import aclosing
from typing import TYPE_CHECKING

from liftbridge.admin.deferred import lc
from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.cli.common.output import CommandOutput
from liftbridge.cli.messages.publish.inputs import ack_policy, input_batches
from liftbridge.cli.messages.publish.results import PublishResultCounter, missing_key_note
from liftbridge.protocol.subjects import matches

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
                    for message in batch:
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
            tally.failed(number, await _explain_missing_ack(client, options.name))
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


async def _explain_missing_ack(client: lc.Client, subject: str) -> CommandError:
    """Return the error for a message that got no ack, which says whether a stream may have stored it."""
    missing = f"no ack came for the message published on {subject!r}"
    unknown = "read the end of the stream before sending it again, and see `liftbridge cluster status`"
    try:
        streams = (await client.metadata()).streams
    except lc.RpcError:
        text = f"{missing}; if a stream records the subject, it may have been stored, so {unknown}"
        return CommandError(text, ExitStatus.UNKNOWN_OUTCOME)
    recorders = [(name, each) for name, stream in streams.items() for each in _recorders(stream, subject)]
    for name, partition in recorders:
        if not (partition.paused or partition.readonly):
            text = f"{missing}, but it may have been stored in stream {name!r}; {unknown}"
            return CommandError(text, ExitStatus.UNKNOWN_OUTCOME)
    if recorders:
        text = f"{missing}: stream {recorders[0][0]!r} records the subject, but is paused or read-only"
    elif subject in streams:
        recorded = " and ".join(map(repr, streams[subject].subjects))
        text = (
            f"no ack came: {subject!r} is the name of a stream, which records the subject {recorded}; "
            "publish on that, or to the stream with --stream"
        )
    else:
        text = f"{missing}: no stream records the subject (`liftbridge stream list`)"
    return CommandError(text, ExitStatus.TIMED_OUT)


def _recorders(stream: lc.StreamInfo, subject: str) -> Iterator[lc.PartitionInfo]:
    """Yield the partitions of a stream that may record a subject, by their number or without it."""
    tokens = subject.split(".")
    for pattern in (each.split(".") for each in stream.subjects):
        for number, partition in stream.partitions.items():
            # A keyed stream may choose any partition for a message on its own subject.
            is_own = (number == 0 or stream.keyed) and matches(pattern, tokens)
            if is_own or (len(stream.partitions) > 1 and matches([*pattern, str(number)], tokens)):
                yield partition
