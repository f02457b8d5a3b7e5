"""`liftbridge grants`: lists the grants that the cluster stores."""

from __future__ import annotations

import argparse
from datetime import datetime, timezone

from liftbridge.admin.deferred import lc
from liftbridge.cli.common.output import CommandOutput
from liftbridge.cli.common.parsing import CommandParser
from liftbridge.cli.common.session import add_client_action


def parser() -> argparse.ArgumentParser:
    top = CommandParser(
        prog="liftbridge grants",
        description="List the grants that the cluster stores. The rules of policy files are not included.",
    )
    top.add_argument("client", metavar="CLIENT", nargs="?", help="list only the grants of this client")
    add_client_action(top, _list)
    return top


async def _list(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    access = await client.cluster.access()
    grants = [grant for grant in access.grants if options.client in (None, grant.client)]
    for grant in grants:
        output.document(grant._asdict())
    nothing = "there are no grants; `liftbridge grant` adds one"
    output.table(("CLIENT", "ROLE", "STREAM", "GROUP", "SUBJECT"), grants, nothing)
    now = datetime.now(timezone.utc)
    for token in access.tokens:
        is_valid = token.expires is None or token.expires > now
        if token.is_admin and is_valid and options.client in (None, token.client):
            output.note(
                f"{token.client} has the role admin from the token file of {', '.join(token.servers)}"
            )
    for warning in access.warnings:
        output.note(warning)
