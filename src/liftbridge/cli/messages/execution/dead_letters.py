"""Stores the messages that the program of `--exec` rejects in `<stream>.dead`, as a work queue does.

Invariant: a letter's message id names its group and its original. A member that is killed before its commit
therefore stores no second letter within the stream's `dedup-window`, and each group gets its own. A stream
that a queue has created has no such window unless an operator sets one.
"""

from __future__ import annotations

import hashlib
from contextlib import suppress

from liftbridge.admin.deferred import lc
from liftbridge.protocol.dead_letters import dead_letter_headers, plain_text_refusal
from liftbridge.protocol.names import DEAD_LETTER_SUFFIX, MESSAGE_ID_HEADER, is_condition_header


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
    await client.publish(
        name, message.value, key=message.key, headers=headers, partition=0, ack_policy=lc.AckPolicy.ALL
    )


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
            f"_exec.dead.{origin}",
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
