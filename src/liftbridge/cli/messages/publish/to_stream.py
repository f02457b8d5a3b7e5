"""`liftbridge publish --stream`: chooses partitions, and keeps many messages in flight."""

from __future__ import annotations

import argparse
import contextlib
from collections.abc import Callable
from contextlib import aclosing
from functools import cache
from typing import TYPE_CHECKING

from liftbridge.admin.deferred import anyio, lc
from liftbridge.cli.common.output import CommandOutput
from liftbridge.cli.messages.publish.inputs import ack_policy, input_batches
from liftbridge.cli.messages.publish.results import (
    PublishResultCounter,
    missing_key_note,
    print_ack,
)

if TYPE_CHECKING:
    from liftbridge.client import Partitioner

PARTITIONERS: dict[str, Callable[[], Partitioner]] = {
    "key": lambda: lc.by_key,
    "round-robin": lambda: lc.RoundRobin(),
}
_MAX_PENDING_BATCHES = 16  # sent batches whose acks have not been counted yet


async def publish_to_stream(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    partitioner: Partitioner | None = PARTITIONERS[options.partitioner]() if options.partitioner else None
    if options.expected_offset is not None:
        async with aclosing(input_batches(options)) as batches:
            async for batch in batches:
                message = batch[0]
                with output.warnings_as_notes():
                    ack = await client.publish(
                        options.name,
                        message.value,
                        key=message.key,
                        headers=message.headers,
                        partition=message.partition,
                        partitioner=partitioner,
                        ack_policy=ack_policy(options),
                        expected_offset=options.expected_offset,
                        at_least_once=options.at_least_once,
                    )
                print_ack(output, ack, options.name, verbose=options.verbose)
        return
    await _publish_pipelined(options, client, output, partitioner)


async def _publish_pipelined(
    options: argparse.Namespace, client: lc.Client, output: CommandOutput, partitioner: Partitioner | None
) -> None:
    """Publish the input with many messages in flight, and report how many were stored."""
    tally = PublishResultCounter(
        output, options.name, single=options.value is not None, verbose=options.verbose
    )
    sent, settled = anyio.create_memory_object_stream[list[lc.PublishFuture]](_MAX_PENDING_BATCHES)
    # These formats name the partitions that the messages had in the stream that they come from.
    has_partitions = options.input in ("json", "csv") and options.partition is None
    keyed = await _is_keyed(client, options.name)
    warn = cache(output.note)
    by_key = has_partitions and keyed
    publishing = client.publisher(
        options.name,
        ack_policy=ack_policy(options),
        partitioner=partitioner,
        at_least_once=options.at_least_once,
    )
    with tally.interruptible():
        async with publishing as publisher, settled, anyio.create_task_group() as tasks:
            publisher._outbox.failures.stop_logging()  # the tally reports them, in the order of the input
            tasks.start_soon(tally.settle, settled)
            async with sent, aclosing(input_batches(options)) as batches:
                while batch := await tally.next_batch(batches):
                    if keyed and not all(message.key for message in batch):
                        warn(missing_key_note(options.name))
                    messages = map(_placed_by_key, batch) if by_key else batch
                    await sent.send(await publisher.send_batch(messages))
    tally.maybe_lost = publisher.maybe_lost
    tally.end()


def _placed_by_key(message: lc.Outgoing) -> lc.Outgoing:
    return message._replace(partition=None) if message.key else message


async def _is_keyed(client: lc.Client, name: str) -> bool:
    with contextlib.suppress(lc.RpcError):  # the publish itself will report the error
        return (await client.stream(name)).keyed
    return False
