"""Publishes a stored message as a new one, for `liftbridge stream publish-again` and the console.

The key, value and headers are kept byte for byte, except for headers that applied only to the first publish:
`Nats-Msg-Id` would make the leader drop the message as a duplicate, and the `Nats-Expected-*` conditions no
longer hold. The message gets a new producer sequence number, and its time to live restarts.

Republishing a dead letter to its own stream would only create a second dead letter. In that case the failed
job is retried instead, and only for the group in which it failed.

Invariant: the message keeps its subject only if the target stream records that subject. The messages of a
copied stream still have the original stream's subjects, so publishing on those subjects would add the
messages to the original.
"""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING, NamedTuple

from liftbridge.admin.deferred import lc
from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.admin.values import MAX_OFFSET
from liftbridge.protocol.names import (
    ADDED_HEADERS,
    DEAD_LETTER_HEADER,
    DEAD_LETTER_SUFFIX,
    MESSAGE_ID_HEADER,
    is_condition_header,
)

if TYPE_CHECKING:
    from liftbridge.client import Ack, Message, StreamInfo

_TTL_HEADER = "nats-ttl"  # servers match this header name case-insensitively


class DeadJobRef(NamedTuple):
    """Identifies the failed work-queue job for which a dead letter was written."""

    stream: str
    group: str
    partition: int
    offset: int


class RepublishPlan(NamedTuple):
    """The message, destination and header changes of a planned republish."""

    message: Message
    """The message with the headers that will be published."""
    stream: str
    partition: int
    subject: str
    """The subject to publish on, or empty to publish directly to the partition."""
    left_out: list[str]
    """The names of the headers that are dropped."""
    ttl: bytes | None
    """The stored message's time to live."""
    job: DeadJobRef | None
    """For a dead letter, the job that is retried instead of publishing anything."""


async def prepare(
    client: lc.Client, stream: str, partition: int, offset: int, to: str, *, no_ttl: bool
) -> RepublishPlan:
    """Read a message and plan how to republish it to the stream `to`, or to its own stream if that is empty.

    Raises CommandError if there is no such message.
    """
    message = await _read(client, stream, partition, offset)
    target = await client.stream(to or stream)
    if target.name != stream:
        partition = lc.partition_of_key(message.key, len(target.partitions)) if message.key else 0
    own = {name: value for name, value in message.headers.items() if name not in ADDED_HEADERS}
    left_out = sorted(
        name
        for name in own
        if name == MESSAGE_ID_HEADER
        or is_condition_header(name)
        or name.startswith(DEAD_LETTER_HEADER)
        or (no_ttl and name.lower() == _TTL_HEADER)
    )
    return RepublishPlan(
        message._replace(headers={name: value for name, value in own.items() if name not in left_out}),
        target.name,
        partition,
        message.subject if _keeps_subject(message, target, partition) else "",
        left_out,
        next((value for name, value in own.items() if name.lower() == _TTL_HEADER), None),
        _job_of(message, stream) if target.name == stream else None,
    )


def _job_of(message: Message, stream: str) -> DeadJobRef | None:
    """Return the job that a dead letter stands for, or None for any other message.

    The job's stream is derived from the dead-letter stream's name, because the stream name in the message's
    header is stale if the streams were restored from a backup under a new name.
    """
    try:
        group, partition, offset = (
            message.headers[DEAD_LETTER_HEADER + name] for name in ("Group", "Partition", "Offset")
        )
        job = DeadJobRef(stream.removesuffix(DEAD_LETTER_SUFFIX), group.decode(), int(partition), int(offset))
    except (KeyError, ValueError):
        return None
    is_valid = 0 <= job.partition < 2**31 and 0 <= job.offset <= MAX_OFFSET
    return job if is_valid and job.stream != stream else None


async def retry(client: lc.Client, job: DeadJobRef) -> str:
    """Retry a dead job and describe the result. Raises CommandError if the job can no longer be retried."""
    name = f"job {job.offset} of partition {job.partition} of stream {job.stream}"
    as_new_job = f"`--to {shlex.quote(job.stream)}` publishes it as a new job, for all groups"
    try:
        before = await client.cluster.retry_job(job.stream, job.group, job.offset, partition=job.partition)
    except lc.NotFoundError as error:
        text = f"this is the dead letter of {name}, whose queue no longer exists: {error.message}"
        raise CommandError(f"{text}. {as_new_job}", ExitStatus.NOT_FOUND) from error
    if before is lc.JobState.FINISHED:
        text = f"this is the dead letter of {name}, which has since been done, dropped or erased"
        raise CommandError(f"{text}. {as_new_job}", ExitStatus.NOT_FOUND)
    verb = "was sent back to" if before is lc.JobState.DEAD else "is already back in"
    return f"{name} {verb} the queue of group {job.group}"


async def publish(client: lc.Client, plan: RepublishPlan) -> Ack:
    """Publish the planned message and return its ack.

    If the message is published on a subject, the ack may come from any stream that records that subject.
    """
    value = plan.message.value
    key = plan.message.key
    headers = plan.message.headers
    if plan.subject:
        ack = await client.publish_to_subject(plan.subject, value, key=key, headers=headers)
    else:
        ack = await client.publish(plan.stream, value, key=key, headers=headers, partition=plan.partition)
    assert ack is not None, "the default ack policy returns an ack"
    return ack._replace(partition=plan.partition) if ack.stream == plan.stream else ack


def describe_ack(ack: Ack) -> str:
    """Describe where a message was stored."""
    if ack.partition < 0:
        return f"the streams that record {ack.subject}; stream {ack.stream} has it at offset {ack.offset}"
    return f"partition {ack.partition} of stream {ack.stream} at offset {ack.offset}"


async def _read(client: lc.Client, stream: str, partition: int, offset: int) -> Message:
    if offset <= (await client.partition(stream, partition)).high_watermark:
        # Read in reverse, because a reverse subscription accepts an offset before the oldest message.
        async with client.subscribe(stream, partition, start=offset, stop=offset, reverse=True) as messages:
            async for message in messages:
                if message.offset == offset:
                    return message
    where = f"partition {partition} of stream {stream!r}"
    text = f"{where} has no message {offset}: it has expired, was removed, or does not exist yet"
    raise CommandError(text, ExitStatus.NOT_FOUND)


def _keeps_subject(message: Message, target: StreamInfo, partition: int) -> bool:
    """Return whether to republish the message on its original NATS subject instead of to the partition.

    A direct publish would replace its subject with the stream's first subject, so the original one is used if
    the target stream records it.

    A paused or read-only partition is always published to directly, so that it resumes or reports why it
    refuses the message.
    """
    from liftbridge.protocol.filters import SubscriptionFilter

    recorded = [f"{each}.{partition}" if partition else each for each in target.subjects]
    state = target.partitions[partition]
    if message.subject == recorded[0] or state.paused or state.readonly:
        return False
    return SubscriptionFilter.of(recorded).has_subject(message.subject)
