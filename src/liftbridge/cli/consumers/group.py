"""`liftbridge group`: consumer groups, their members, positions and lag, and where they continue.

The lag is the number of offsets that are committed in a partition and not yet handled by the group. A group
without members is known by its positions.
"""

from __future__ import annotations

import argparse
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from liftbridge.cli.common.deferred import lc
from liftbridge.cli.common.exits import CommandError, Exit
from liftbridge.cli.common.output import Output, note, plain
from liftbridge.cli.common.session import Parser, add_call, completes
from liftbridge.cli.common.values import argument, check_text, reset_target, whole
from liftbridge.cli.consumers.group_members import FoundGroups, delete_group, describe_groups, list_groups

if TYPE_CHECKING:
    from liftbridge.client import ConsumerGroup


def parser() -> argparse.ArgumentParser:
    top = Parser(prog="liftbridge group", description="Look at consumer groups, and move their positions.")
    actions = top.add_subparsers(metavar="ACTION", required=True)
    add_call(actions.add_parser("list", help="list the groups"), _list)
    describe = actions.add_parser("describe", help="members, positions and lag of groups")
    describe.add_argument("group", nargs="+", type=argument(check_text), help="id of a group")
    add_call(describe, _describe)
    reset = actions.add_parser("reset", help="let a group without members continue at another place")
    reset.add_argument("group", type=argument(check_text), help="id of the group")
    reset.add_argument(
        "--to",
        required=True,
        type=argument(reset_target),
        metavar="PLACE",
        help="the next message: `earliest`, `latest` (what is published from now on), an offset, or a time",
    )
    completes(
        reset.add_argument(
            "--stream",
            "-s",
            type=argument(check_text),
            default="",
            help="(default: all streams in which the group has a position)",
        ),
        "stream",
    )
    reset.add_argument(
        "--partition", "-p", type=whole(0), action="append", default=[], metavar="N", help="(default: all)"
    )
    reset.add_argument("--dry-run", action="store_true", help="show the new positions, and change nothing")
    add_call(reset, _reset)
    delete = actions.add_parser("delete", help="delete the positions of a group without members")
    delete.add_argument("group", type=argument(check_text), help="id of the group")
    add_call(delete, _delete)
    return top


async def _found(
    client: lc.Client, ids: list[str], otherwise: Callable[[], Awaitable[FoundGroups]]
) -> FoundGroups:
    """Groups as the cluster describes them. `otherwise` is for servers that cannot be asked, or not by this
    client."""
    try:
        found = await client.cluster.groups(ids)
    except (lc.UnsupportedError, lc.PermissionDeniedError):
        return await otherwise()
    if found.incomplete:
        note(f"groups or positions may be missing: {found.incomplete}")
    return FoundGroups(found.groups)


async def _list(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
    found = await _found(client, [], lambda: list_groups(client))
    for group in found.groups.values():
        output.document({**_document(group, found), "lag": group.lag})
    rows = [
        (
            group.id,
            len(group.members),
            ",".join(_streams(group)) or "-",
            group.coordinator or "-",
            group.epoch,
            group.lag if any(position.lag is not None for position in group.positions) else "-",
        )
        for group in found.groups.values()
    ]
    headings = ("GROUP", "MEMBERS", "STREAMS", "COORDINATOR", "EPOCH", "LAG")
    output.table(headings, rows, "There are no consumer groups.")


def _streams(group: ConsumerGroup) -> list[str]:
    """What the members want to read; without members, where the group has positions."""
    wanted = {stream for member in group.members for stream in member.streams}
    return sorted(wanted or {position.stream for position in group.positions})


def _document(group: ConsumerGroup, found: FoundGroups) -> dict[str, object]:
    members = [{"consumer": member.id, "streams": sorted(member.streams)} for member in group.members]
    return {
        "group": group.id,
        "coordinator": group.coordinator,
        "epoch": group.epoch,
        "members": members if found.members_known else None,
    }


async def _describe(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
    ids = list(dict.fromkeys(options.group))
    found = await _found(client, ids, lambda: describe_groups(client, ids))
    for name in ids:
        if name in found.groups:
            _show(output, found.groups[name], found)
    missing = [name for name in ids if name not in found.groups]
    if missing:
        text = f"there is no group {missing[0]!r}, with members or positions; see `liftbridge group list`"
        raise CommandError(text, Exit.NOT_FOUND)


def _show(output: Output, group: ConsumerGroup, found: FoundGroups) -> None:
    readers = {
        (stream, partition): member.id
        for member in group.members
        for stream, partitions in member.streams.items()
        for partition in partitions
    }
    listed: list[dict[str, object]] = [
        {
            "stream": position.stream,
            "partition": position.partition,
            "position": position.position,
            "end": position.end,
            "lag": position.lag,
            "consumer": readers.get((position.stream, position.partition)),
        }
        for position in group.positions
    ]
    if output.as_json:
        output.document({**_document(group, found), "partitions": listed, "lag": group.lag})
        return
    headings = ["GROUP", "STREAM", "PARTITION", "POSITION", "END", "LAG"]
    if output.terminal:
        output.line(f"group        {plain(group.id)}")
        output.line(f"coordinator  {plain(group.coordinator) or '-'}")
        output.line(f"epoch        {group.epoch}")
        output.line(f"lag          {group.lag}\n")
        if group.members:
            members = [(member.id, ",".join(sorted(member.streams)) or "-") for member in group.members]
            output.table(("MEMBER", "STREAMS"), members)
        elif found.members_known:
            output.line("no members")
        output.line("")
        headings.append("MEMBER")
    rows = [[group.id, *("-" if value is None else value for value in each.values())] for each in listed]
    output.table(headings, [row[: len(headings)] for row in rows])


async def _delete(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
    name = options.group
    if not await delete_group(client, name):
        text = f"there is no group {name!r}, with members or positions; see `liftbridge group list`"
        raise CommandError(text, Exit.NOT_FOUND)
    output.result(f"group {plain(name)} is deleted", {"group": name, "deleted": True})


async def _reset(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
    changed = await client.cluster.reset_group(
        options.group,
        options.to,
        stream=options.stream,
        partitions=options.partition,
        dry_run=options.dry_run,
    )
    listed = [
        {"stream": each.stream, "partition": each.partition, "before": each.before, "after": each.after}
        for each in changed
    ]
    output.document({"group": options.group, "dry_run": options.dry_run, "partitions": listed})
    if output.terminal:
        done = "would continue" if options.dry_run else "continues"
        output.line(f"Group {plain(options.group)} {done} behind these positions:\n")
    rows = [
        (each.stream, each.partition, "-" if each.before is None else each.before, each.after)
        for each in changed
    ]
    output.table(("STREAM", "PARTITION", "BEFORE", "AFTER"), rows)
