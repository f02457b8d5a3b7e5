"""`liftbridge may`: shows whether a client may do something, and which grant or rule decides that."""

from __future__ import annotations

import argparse

from liftbridge.admin.deferred import lc
from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.admin.formatting import plain
from liftbridge.admin.values import check_text
from liftbridge.cli.access.unknown_names import note_unknown_names
from liftbridge.cli.common.output import CommandOutput
from liftbridge.cli.common.parsing import CommandParser, argument
from liftbridge.cli.common.session import add_client_action, completes
from liftbridge.protocol.grants import ROLES


def parser() -> argparse.ArgumentParser:
    top = CommandParser(
        prog="liftbridge may",
        description="Show whether a client may do something, and why. The exit status is 6 if it may not. "
        "Only an administrator can ask about other clients.",
    )
    text = argument(check_text)
    top.add_argument("client", type=text, help="name of a token, or common name of a certificate")
    top.add_argument(
        "job", type=text, help=f"a role ({', '.join(ROLES)}), or the name of an RPC such as DeleteStream"
    )
    completes(top.add_argument("stream", nargs="?", default="", type=text, help="a stream"), "stream")
    top.add_argument("--group", default="", type=text, help="a consumer group, work queue or cursor")
    top.add_argument("--subject", default="", type=text, help="a NATS subject to publish to or to record")
    add_client_action(top, _may)
    return top


async def _may(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    decisions = await client.cluster.check_access(
        options.client, options.job, options.stream, group=options.group, subject=options.subject
    )
    for each in decisions:
        verdict = "yes" if each.allowed else "no"
        output.result(
            f"{verdict}, {each.rpc}: {plain(each.reason)}",
            {"client": options.client, "rpc": each.rpc, "allowed": each.allowed, "reason": each.reason},
        )
    await note_unknown_names(client, output, options.client, [options.stream])
    if not all(each.allowed for each in decisions):
        raise CommandError(f"{plain(options.client)} may not do this", ExitStatus.DENIED)
