"""`liftbridge grant`: adds and removes the grants that the cluster stores.

Its arguments are what `str(Grant)` returns, so a grant in a denial or in a list can be pasted.
"""

from __future__ import annotations

import argparse
import math
from itertools import product

from liftbridge.admin.deferred import lc
from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.cli.access.unknown_names import note_unknown_names
from liftbridge.cli.common.output import CommandOutput
from liftbridge.cli.common.parsing import CommandParser
from liftbridge.cli.common.session import add_connection, completes, fail, run
from liftbridge.protocol.grants import MAX_PER_REQUEST, ROLES, Grant, checked_grant
from liftbridge.util.formatting import counted


def parser() -> argparse.ArgumentParser:
    top = CommandParser(
        prog="liftbridge grant",
        description="Give a client a role on all servers, or take it away. Each combination of a stream, a "
        "group and a subject is one grant.",
        epilog="The roles are: " + " ".join(f"`{role}`: {text}." for role, text in ROLES.items()),
    )
    top.add_argument("client", metavar="CLIENT", help="name of a token, or common name of a certificate")
    top.add_argument("role", metavar="ROLE", choices=list(ROLES), help=f"one of {', '.join(ROLES)}")
    text = "stream name, or a quoted pattern that ends with *, such as 'orders.*'"
    completes(top.add_argument("streams", metavar="STREAM", nargs="*", help=text), "stream")
    top.add_argument(
        "--group",
        action="append",
        metavar="GROUP",
        help="consumer group, work queue or cursor, or a pattern; may be repeated",
    )
    top.add_argument(
        "--subject",
        action="append",
        metavar="SUBJECT",
        help="NATS subject that the client may publish to or record, such as 'shop.>'; may be repeated",
    )
    top.add_argument("--remove", action="store_true", help="remove exactly these grants")
    add_connection(top)
    top.set_defaults(run=_run)
    return top


def _run(options: argparse.Namespace) -> int:
    parts = [given or [""] for given in (options.streams, options.group, options.subject)]
    if (count := math.prod(map(len, parts))) > MAX_PER_REQUEST:
        text = f"these are {count:,} grants, and the limit is {MAX_PER_REQUEST:,}; use a pattern"
        return fail(options, ExitStatus.USAGE, text)
    try:
        grants = list(
            dict.fromkeys(checked_grant(options.client, options.role, *each) for each in product(*parts))
        )
    except ValueError as error:
        return fail(options, ExitStatus.USAGE, str(error))
    action = _remove if options.remove else _add
    return run(options, lambda _, client, output: action(grants, client, output), short=True)


async def _add(grants: list[Grant], client: lc.Client, output: CommandOutput) -> None:
    changed = await client.cluster.change_grants(add=grants)
    existing = len(grants) - changed.added
    _report(output, grants, changed, "added", f"; {existing} existed already" if existing else "")
    await note_unknown_names(client, output, grants[0].client, (grant.stream for grant in grants))


async def _remove(grants: list[Grant], client: lc.Client, output: CommandOutput) -> None:
    # A mistyped grant must not look like one that is gone.
    stored = set((await client.cluster.access()).grants)
    if missing := [grant for grant in grants if grant not in stored]:
        text = f"there is no grant `{missing[0]}`, so nothing was removed; `liftbridge grants` shows all"
        raise CommandError(text, ExitStatus.NOT_FOUND)
    _report(output, grants, await client.cluster.change_grants(remove=grants), "removed")


def _report(
    output: CommandOutput, grants: list[Grant], changed: lc.ChangedGrants, done: str, remark: str = ""
) -> None:
    name = grants[0].client
    output.result(
        f"{counted(changed.added + changed.removed, 'grant')} of client {name} {done}{remark}",
        {"client": name, "added": changed.added, "removed": changed.removed},
    )
    if changed.removed and changed.warnings:
        raise CommandError("; ".join(changed.warnings), ExitStatus.UNHEALTHY)
    for warning in changed.warnings:
        output.note(warning)
