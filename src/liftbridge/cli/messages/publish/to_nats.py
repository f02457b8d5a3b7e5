"""`liftbridge publish --nats`: sends plain messages to NATS, without a Liftbridge server."""

from __future__ import annotations

import argparse
from contextlib import aclosing

from liftbridge.cli.common.output import CommandOutput
from liftbridge.cli.messages.publish.inputs import input_batches
from liftbridge.cli.messages.publish.results import PublishResultCounter


async def publish_to_nats(options: argparse.Namespace) -> None:
    from liftbridge.admin.publishing import nats as publish_nats  # nats-py is slow to import

    tally = PublishResultCounter(
        CommandOutput(as_json=options.json), options.name, single=options.value is not None
    )
    async with aclosing(input_batches(options)) as batches:
        values = ([message.value for message in batch] async for batch in batches)
        sent = await publish_nats.publish(options.nats, options.nats_creds, options.name, values)
    if not tally.single and tally.output.terminal:
        tally.output.line(f"{sent} sent")
    tally.output.document({"subject": options.name, "sent": sent})
