"""`liftbridge export`: prints the file for `liftbridge apply` that describes a cluster."""

from __future__ import annotations

import argparse

from liftbridge.admin.deferred import lc
from liftbridge.cli.common.output import CommandOutput
from liftbridge.cli.common.parsing import CommandParser
from liftbridge.cli.common.session import add_client_action


def parser() -> argparse.ArgumentParser:
    top = CommandParser(
        prog="liftbridge export",
        description="Print the streams, queue settings, mirrors and grants of a cluster as a file for "
        "`liftbridge apply`. It has no messages and no secrets.",
        epilog="Use `liftbridge backup` or `liftbridge table` to export messages.",
    )
    top.add_argument("--without-grants", action="store_true", help="omit the grants, which only admins see")
    add_client_action(top, _export)
    return top


async def _export(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    from liftbridge.admin.declared.applying import fetch_access
    from liftbridge.admin.declared.exporting import cluster_file_content, yaml_text  # too slow for --help

    cluster = await client.cluster.definitions()
    grants = () if options.without_grants else (await fetch_access(client)).grants
    content = cluster_file_content(cluster, grants)
    output.result(yaml_text(content).removesuffix("\n"), content)
