"""Stores the messages that the program of `--exec` rejects in `<stream>.dead`, as a work queue does.

Invariant: a letter's message id names its group and its original. A member that is killed before its commit
therefore stores no second letter within the stream's `dedup-window`, and each group gets its own. A stream
that a queue has created has no such window unless an operator sets one. Other readers may publish to the same
stream, so a letter counts as stored only if the message that has its id has the same content.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from contextlib import suppress
from functools import partial

from liftbridge.admin.deferred import lc
from liftbridge.protocol.dead_letters import EXEC_SUBJECT_PREFIX, dead_letter_headers, plain_text_refusal
from liftbridge.protocol.names import (
    ADDED_HEADERS,
    DEAD_LETTER_HEADER,
    DEAD_LETTER_SUFFIX,
    MESSAGE_ID_HEADER,
    is_condition_header,
)


async def store_dead_letter(
    client: lc.Client, message: lc.Message, group: str, reason: str, deliveries: int
) -> None:
    """Return once all in-sync replicas have the dead letter. Raises LiftbridgeError."""
    name = message.stream + DEAD_LETTER_SUFFIX
    if name not in (await client.metadata([name])).streams:
        await _create_stream(client, name, message.stream)
    else:
        await _check_encryption(client, name, message.stream)
    writer_id = f"exec/{message.partition}/{group}"
    headers = {
        header: value
        for header, value in dead_letter_headers(message, writer_id, group, reason, deliveries).items()
        if not is_condition_header(header)
    }
    headers[MESSAGE_ID_HEADER] = f"{writer_id}/{message.offset}/{message.timestamp}".encode()
    publish = partial(
        client.publish, name, message.value, key=message.key, partition=0, ack_policy=lc.AckPolicy.ALL
    )
    ack = await publish(headers=headers)
    if ack.duplicate and not await _has_letter(client, name, ack.offset, message, headers):
        del headers[MESSAGE_ID_HEADER]
        await publish(headers=headers)


async def _has_letter(
    client: lc.Client, name: str, offset: int, message: lc.Message, headers: dict[str, bytes]
) -> bool:
    """Return whether a stream has the letter of a message at an offset, possibly from an earlier attempt."""
    varying = {*ADDED_HEADERS, f"{DEAD_LETTER_HEADER}Reason", f"{DEAD_LETTER_HEADER}Deliveries"}

    def content(of: lc.Message, its_headers: Mapping[str, bytes]) -> object:
        return of.key, of.value, {each: value for each, value in its_headers.items() if each not in varying}

    try:
        async with client.subscribe(name, 0, start=offset, stop=offset) as stored:
            return content(message, headers) in [content(each, each.headers) async for each in stored]
    except lc.PermissionDeniedError:
        return True  # the author of a policy file has chosen who else may publish there


async def _check_encryption(client: lc.Client, name: str, source: str) -> None:
    """Refuse to store encrypted messages as plain text, unless `name` has turned encryption off by name."""
    try:
        found = await client.cluster.streams([source, name])
    except lc.PermissionDeniedError:
        return  # whoever has created the stream for this login has chosen its settings
    jobs, letters = (found[each].settings if each in found else None for each in (source, name))
    if jobs and letters and jobs.encryption and not letters.encryption and "encryption" not in letters.own:
        raise lc.RpcError.of(lc.Reason.FAILED_PRECONDITION, plain_text_refusal(source))


async def _create_stream(client: lc.Client, name: str, source: str) -> None:
    """Create a dead-letter stream that is as durable as its source, and keeps messages as long."""
    original = await client.stream(source)
    # Every attempt has the same subject, so that a policy can grant the one that a refusal names.
    origin = hashlib.sha256(f"{source}/{original.creation_timestamp}".encode()).hexdigest()[:32]
    description = (await client.cluster.streams([source])).get(source)
    if description is None or (settings := description.settings) is None:
        raise lc.UnavailableError.of(lc.Reason.UNAVAILABLE, f"no server reports the settings of {source!r}")
    replicas = len(original.partitions[0].replicas)
    with suppress(lc.StreamExistsError):  # another member was faster
        await client.create_stream(
            name,
            # Backups recognize a dead-letter stream by this form. With its name as the subject, a source that
            # records `<stream>.*` would get its own dead letters.
            EXEC_SUBJECT_PREFIX + origin,
            replication_factor=replicas
            if replicas < 3
            else 0,  # the default also works while a server is down
            retention_max_age=settings.retention_max_age,
            retention_max_bytes=0,
            retention_max_messages=0,
            compact_enabled=False,
            optimistic_concurrency_control=False,
            encryption=settings.encryption,
            min_isr=settings.min_isr if "min_isr" in settings.own else None,
            sync_policy=settings.sync_policy,
            compression=settings.compression,
            nats_copies=None if settings.nats_copies is None else False,
        )
