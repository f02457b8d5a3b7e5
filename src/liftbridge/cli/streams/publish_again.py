"""`liftbridge stream publish-again`: publishes a stored message as a new one."""

from __future__ import annotations

import argparse

from liftbridge.admin.deferred import lc
from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.admin.formatting import listed, plain
from liftbridge.admin.publishing.republish import describe_ack, prepare, publish, retry
from liftbridge.admin.values import MAX_OFFSET, check_text
from liftbridge.cli.common.output import CommandOutput
from liftbridge.cli.common.parsing import argument, integer
from liftbridge.cli.common.session import add_client_action, completes


def add_publish_again(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("offset", type=integer(0, MAX_OFFSET), help="offset of the message")
    parser.add_argument(
        "--partition",
        "-p",
        type=integer(0),
        metavar="N",
        help="partition of the message; required if the stream has several",
    )
    to = parser.add_argument(
        "--to",
        type=argument(check_text),
        default="",
        metavar="STREAM",
        help="publish to this stream (default: the same stream)",
    )
    completes(to, "stream")
    parser.add_argument("--no-ttl", action="store_true", help="drop the message's Nats-TTL header")
    add_client_action(parser, _command)


async def _command(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    partition = options.partition
    if partition is None and (count := len((await client.stream(options.name)).partitions)) > 1:
        text = f"stream {options.name!r} has {count} partitions: name one with --partition"
        raise CommandError(text, ExitStatus.USAGE)
    again = await prepare(
        client, options.name, partition or 0, options.offset, options.to, no_ttl=options.no_ttl
    )
    if (job := again.job) is not None:
        output.result(plain(await retry(client, job)), {**job._asdict(), "left_out": []})
        return
    ack = await publish(client, again)
    without = f", without {listed(again.left_out)}" if again.left_out else ""
    output.result(
        f"stored in {plain(describe_ack(ack))}{without}",
        {"stream": ack.stream, "partition": ack.partition, "offset": ack.offset, "left_out": again.left_out},
    )
