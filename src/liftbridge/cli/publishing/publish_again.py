"""`liftbridge stream publish-again`, also for the console: publishes a stored message as a new one.

Key, value and headers stay, byte for byte. Headers that were about the first publish are left out: with its
`Nats-Msg-Id`, the leader would take the message for a duplicate, and its conditions hold no more. The client
gives the message a producer number of its own. A time to live begins again.

A copy of a dead letter would only be a second dead letter. So unless another stream is named, its job is
retried instead, for the one group in which it has died.

Invariant: the message keeps its subject only if the target records that subject. A copy of a stream has the
subjects of the original, and a message must not get there by mistake.

Tests: tests/console/test_console_publish_again.py.
"""

from __future__ import annotations

import argparse
import shlex
from typing import TYPE_CHECKING, NamedTuple

from liftbridge.cli.common.deferred import lc
from liftbridge.cli.common.exits import CommandError, Exit
from liftbridge.cli.common.output import Output, listed, plain
from liftbridge.cli.common.session import add_call, completes
from liftbridge.cli.common.values import MAX_OFFSET, argument, check_text, whole
from liftbridge.util.words import ADDED_HEADERS

if TYPE_CHECKING:
    from liftbridge.client import Ack, Message, StreamInfo

_TTL = "nats-ttl"  # servers take it in any case
_ID = "Nats-Msg-Id"
# Conditions, and what a queue has noted in a dead letter, which must not count as a second one.
_DEAD = "Liftbridge-Dead-"
_OF_THE_FIRST = ("Nats-Expected-", _DEAD)


class DeadJobRef(NamedTuple):
    """The job of a dead letter."""

    stream: str
    group: str
    partition: int
    offset: int


class Again(NamedTuple):
    """What is going to be published."""

    message: Message
    """With the headers that it gets."""
    stream: str
    partition: int
    subject: str
    """Empty for that of the partition."""
    left_out: list[str]
    """Names of headers."""
    ttl: bytes | None
    """The time to live that the stored message has."""
    job: DeadJobRef | None
    """If there is one, it is retried, and nothing is published."""


def add_publish_again(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("offset", type=whole(0, MAX_OFFSET), help="offset of the message")
    parser.add_argument(
        "--partition", "-p", type=whole(0), metavar="N", help="its partition, if the stream has several"
    )
    to = parser.add_argument(
        "--to", type=argument(check_text), default="", metavar="STREAM", help="publish it to another stream"
    )
    completes(to, "stream")
    parser.add_argument("--no-ttl", action="store_true", help="leave out its header Nats-TTL")
    add_call(parser, _command)


async def _command(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
    partition = options.partition
    if partition is None and (count := len((await client.stream(options.name)).partitions)) > 1:
        text = f"stream {options.name!r} has {count} partitions: name one with --partition"
        raise CommandError(text, Exit.USAGE)
    again = await prepare(
        client, options.name, partition or 0, options.offset, options.to, no_ttl=options.no_ttl
    )
    if (job := again.job) is not None:
        output.result(plain(await retry(client, job)), {**job._asdict(), "left_out": []})
        return
    ack = await publish(client, again)
    without = f", without {listed(again.left_out)}" if again.left_out else ""
    output.result(
        f"stored in {plain(place_of(ack))}{without}",
        {"stream": ack.stream, "partition": ack.partition, "offset": ack.offset, "left_out": again.left_out},
    )


async def prepare(
    client: lc.Client, stream: str, partition: int, offset: int, to: str, *, no_ttl: bool
) -> Again:
    """Read a message, and decide how it is published. `to` is empty for the same stream.

    Raises CommandError if there is no such message, and the errors of the client.
    """
    message = await _read(client, stream, partition, offset)
    target = await client.stream(to or stream)
    if target.name != stream:
        partition = lc.partition_of_key(message.key, len(target.partitions)) if message.key else 0
    own = {name: value for name, value in message.headers.items() if name not in ADDED_HEADERS}
    left_out = sorted(
        name
        for name in own
        if name == _ID or name.startswith(_OF_THE_FIRST) or (no_ttl and name.lower() == _TTL)
    )
    return Again(
        message._replace(headers={name: value for name, value in own.items() if name not in left_out}),
        target.name,
        partition,
        message.subject if _keeps_subject(message, target, partition) else "",
        left_out,
        next((value for name, value in own.items() if name.lower() == _TTL), None),
        _job_of(message, stream) if target.name == stream else None,
    )


def _job_of(message: Message, stream: str) -> DeadJobRef | None:
    """The job's stream follows from the name of the letter's. The header has its old name after a restore."""
    try:
        group, partition, offset = (
            message.headers[_DEAD + name] for name in ("Group", "Partition", "Offset")
        )
        job = DeadJobRef(stream.removesuffix(".dead"), group.decode(), int(partition), int(offset))
    except (KeyError, ValueError):
        return None
    is_valid = 0 <= job.partition < 2**31 and 0 <= job.offset <= MAX_OFFSET
    return job if is_valid and job.stream != stream else None


async def retry(client: lc.Client, job: DeadJobRef) -> str:
    """Retry the job of a dead letter, and say so. Raises CommandError if its queue does not have it."""
    name = f"job {job.offset} of partition {job.partition} of stream {job.stream}"
    as_new_job = f"`--to {shlex.quote(job.stream)}` publishes the letter as a new job, for all groups"
    try:
        before = await client.cluster.retry_job(job.stream, job.group, job.offset, partition=job.partition)
    except lc.UnsupportedError as error:
        text = f"this is a dead letter, and the server cannot retry a single job ({error.message})"
        raise CommandError(f"{text}. `queue retry` retries all dead jobs, and {as_new_job}") from error
    except lc.NotFoundError as error:
        text = f"this is the dead letter of {name}, whose queue is gone: {error.message}"
        raise CommandError(f"{text}. {as_new_job}", Exit.NOT_FOUND) from error
    if before is lc.JobState.FINISHED:
        text = f"this is the dead letter of {name}, which has since been done, dropped or erased"
        raise CommandError(f"{text}. {as_new_job}", Exit.NOT_FOUND)
    verb = "was sent back to" if before is lc.JobState.DEAD else "is already back in"
    return f"{name} {verb} the queue of group {job.group}"


async def publish(client: lc.Client, again: Again) -> Ack:
    """Publish a message. Through a subject, the ack may be that of another stream that records it, too."""
    value, key, headers = again.message.value, again.message.key, again.message.headers
    if again.subject:
        ack = await client.publish_to_subject(again.subject, value, key=key, headers=headers)
    else:
        ack = await client.publish(again.stream, value, key=key, headers=headers, partition=again.partition)
    assert ack is not None, "the ack policy asks for one"
    return ack._replace(partition=again.partition) if ack.stream == again.stream else ack


def place_of(ack: Ack) -> str:
    """Say where a message is stored."""
    if ack.partition < 0:
        return f"the streams that record {ack.subject}; stream {ack.stream} has it at offset {ack.offset}"
    return f"partition {ack.partition} of stream {ack.stream} at offset {ack.offset}"


async def _read(client: lc.Client, stream: str, partition: int, offset: int) -> Message:
    if offset <= (await client.partition(stream, partition)).high_watermark:
        # In reverse, an offset in front of the oldest message is no error: the server begins at that one.
        async with client.subscribe(stream, partition, start=offset, stop=offset, reverse=True) as messages:
            async for message in messages:
                if message.offset == offset:
                    return message
    where = f"partition {partition} of stream {stream!r}"
    text = f"{where} has no message {offset}: it has expired, was removed, or is still to come"
    raise CommandError(text, Exit.NOT_FOUND)


def _keeps_subject(message: Message, target: StreamInfo, partition: int) -> bool:
    """Whether the message has to be published on its subject, because a publish to the partition would give
    it another one. A paused or read-only partition is asked by name: it resumes, or tells the reason."""
    from liftbridge.client._subscribe.filters import Filter

    recorded = [f"{each}.{partition}" if partition else each for each in target.subjects]
    state = target.partitions[partition]
    if message.subject == recorded[0] or state.paused or state.readonly:
        return False
    return Filter.of(recorded).has_subject(message.subject)
