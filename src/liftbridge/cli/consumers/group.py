"""`liftbridge group`: shows consumer groups with their members, positions and lag, and changes positions.

The lag is the number of committed offsets in a partition that the group has not processed yet. A group
without members exists for as long as it has stored positions.
"""

from __future__ import annotations

import argparse
from collections.abc import Mapping
from dataclasses import asdict
from datetime import timedelta
from typing import TYPE_CHECKING

from liftbridge.admin.deferred import lc
from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.admin.formatting import plain
from liftbridge.admin.groups import ConsumerGroupListing, find_groups
from liftbridge.admin.values import check_text, reset_target
from liftbridge.cli.common.output import CommandOutput, note
from liftbridge.cli.common.parsing import CommandParser, argument, integer
from liftbridge.cli.common.session import add_client_action, add_partitions, completes
from liftbridge.util.formatting import counted, duration_text, time_as_text

if TYPE_CHECKING:
    from liftbridge.client import ConsumerGroup, ConsumerPosition

_LONG_HELD_SECONDS = 10  # members size their batches to about a second of work


def parser() -> argparse.ArgumentParser:
    top = CommandParser(
        prog="liftbridge group",
        description="Inspect consumer groups, reset their positions, and skip messages.",
    )
    actions = top.add_subparsers(metavar="ACTION", required=True)
    add_client_action(actions.add_parser("list", help="list the groups"), _list)
    describe = actions.add_parser("describe", help="show the members, positions and lag of groups")
    describe.add_argument("group", nargs="+", type=argument(check_text), help="id of a group")
    add_client_action(describe, _describe)
    reset = actions.add_parser("reset", help="set the positions of a group that has no members")
    reset.add_argument("group", type=argument(check_text), help="id of the group")
    reset.add_argument(
        "--to",
        required=True,
        type=argument(reset_target),
        metavar="PLACE",
        help="where to continue: `earliest`, `latest` (only new messages), an offset or a time",
    )
    text = "reset only this stream (default: all streams in which the group has a position)"
    completes(
        reset.add_argument("--stream", "-s", type=argument(check_text), default="", help=text), "stream"
    )
    add_partitions(reset)
    reset.add_argument(
        "--dry-run", action="store_true", help="only show the new positions; members may keep running"
    )
    add_client_action(reset, _reset)
    delete = actions.add_parser(
        "delete", help="delete the positions of a group without members, or those in one stream"
    )
    delete.add_argument("group", type=argument(check_text), help="id of the group")
    text = "delete only the positions in this stream; members that read other streams may keep running"
    completes(delete.add_argument("--stream", "-s", type=argument(check_text), help=text), "stream")
    add_client_action(delete, _delete)
    _add_skip(actions.add_parser("skip", help="let a group pass over one message, even while it runs"))
    return top


def _add_skip(skip: CommandParser) -> None:
    skip.add_argument("group", type=argument(check_text), help="id of the group")
    text = "the stream of the message (default: the group's only stream)"
    completes(skip.add_argument("--stream", "-s", type=argument(check_text), default="", help=text), "stream")
    skip.add_argument(
        "--partition", "-p", required=True, type=integer(0, 2**31 - 1), metavar="P", help="its partition"
    )
    skip.add_argument("--offset", required=True, type=integer(0, 2**63 - 1), metavar="N", help="its offset")
    add_client_action(skip, _skip)


async def _find(client: lc.Client, ids: list[str]) -> ConsumerGroupListing:
    found = await find_groups(client, ids)
    for warning in found.warnings:
        note(warning)
    return found


async def _list(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    found = await _find(client, [])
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
    """Return the streams that the members subscribe to, or else those in which the group has positions."""
    subscribed = {stream for member in group.members for stream in member.streams}
    return sorted(subscribed or {position.stream for position in group.positions})


def _document(group: ConsumerGroup, found: ConsumerGroupListing) -> dict[str, object]:
    members = [{"consumer": member.id, "streams": sorted(member.streams)} for member in group.members]
    return {
        "group": group.id,
        "coordinator": group.coordinator,
        "epoch": group.epoch,
        "members": members if found.members_known else None,
    }


async def _describe(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    ids = list(dict.fromkeys(options.group))
    found = await _find(client, ids)
    for name in ids:
        if name in found.groups:
            _show(output, found.groups[name], found)
    missing = [name for name in ids if name not in found.groups]
    if missing:
        text = f"there is no group {missing[0]!r}, with members or positions; see `liftbridge group list`"
        if found.is_restricted:
            text = f"there is no group {missing[0]!r} with members; others need the permission DescribeGroups"
        raise CommandError(text, ExitStatus.NOT_FOUND)


def _show(output: CommandOutput, group: ConsumerGroup, found: ConsumerGroupListing) -> None:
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
            **_progress(position),
            "skipped": list(position.skipped),
            "held": position.held,
            "held_seconds": position.held_seconds,
        }
        for position in group.positions
    ]
    if output.as_json:
        output.document(
            {**_document(group, found), "partitions": listed, "lag": group.lag, **_progress(group)}
        )
        return
    headings = ["GROUP", "STREAM", "PARTITION", "POSITION", "END", "LAG"]
    if output.terminal:
        output.line(f"group        {plain(group.id)}")
        output.line(f"coordinator  {plain(group.coordinator) or '-'}")
        output.line(f"epoch        {group.epoch}")
        output.line(f"lag          {group.lag}")
        output.line(f"lag age      {_age(group)}")
        output.line(f"last commit  {time_as_text(group.commit_time or 0)}\n")
        if group.members:
            members = [(member.id, ",".join(sorted(member.streams)) or "-") for member in group.members]
            output.table(("MEMBER", "STREAMS"), members)
        elif found.members_known:
            output.line("no members")
        output.line("")
        # Scripts rely on the number of columns, so only a terminal gets these.
        headings += ["MEMBER", "LAG AGE", "LAST COMMIT", "LOST", "HOLDS"]
    columns = ("stream", "partition", "position", "end", "lag", "consumer")
    rows = [
        [
            group.id,
            *("-" if fields[name] is None else fields[name] for name in columns),
            _age(position),
            time_as_text(position.commit_time or 0),
            position.lost,
            _held(position),
        ]
        for fields, position in zip(listed, group.positions, strict=True)
    ]
    output.table(headings, [row[: len(headings)] for row in rows])
    _note_exceptions(group, readers)


def _note_exceptions(group: ConsumerGroup, readers: Mapping[tuple[str, int], str]) -> None:
    """Point out batches that members have held for long, skipped messages and losses."""
    for position in group.positions:
        if (position.held_seconds or 0) >= _LONG_HELD_SECONDS:
            member = readers.get((position.stream, position.partition), "")
            note(
                f"member {member} of group {group.id} has held these offsets of {position.stream}/"
                f"{position.partition}: {_held(position)}; if it hangs on one, see `liftbridge group skip`"
            )
        if offsets := ", ".join(map(str, position.skipped)):
            note(f"group {group.id} skips these offsets of {position.stream}/{position.partition}: {offsets}")
    if group.lost:
        note(
            f"group {group.id} has lost {counted(group.lost, 'message')} that retention or a purge removed "
            "unread; `liftbridge stream edit` can keep messages for longer"
        )


def _progress(reader: ConsumerGroup | ConsumerPosition) -> dict[str, object]:
    committed = time_as_text(reader.commit_time) if reader.commit_time else None
    return {"lag_seconds": reader.lag_seconds, "commit_time": committed, "lost": reader.lost}


def _held(position: ConsumerPosition) -> str:
    if position.held is None:
        return "-"
    offsets = "-".join(map(str, dict.fromkeys(position.held)))
    return f"{offsets} for {duration_text(timedelta(seconds=round(position.held_seconds or 0)))}"


def _age(reader: ConsumerGroup | ConsumerPosition) -> str:
    return "-" if reader.lag_seconds is None else duration_text(timedelta(seconds=round(reader.lag_seconds)))


async def _skip(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    skipped = await client.cluster.skip_message(
        options.group, stream=options.stream, partition=options.partition, offset=options.offset
    )
    output.result(
        f"group {plain(options.group)} skips offset {skipped.offset} "
        f"of {plain(skipped.stream)}/{skipped.partition}",
        {
            "group": options.group,
            "stream": skipped.stream,
            "partition": skipped.partition,
            "offset": skipped.offset,
            "consumer": skipped.consumer or None,
        },
    )
    note("backups, copies and mirrors do not carry a skip; repeat it there if the group has yet to pass it")
    if skipped.consumer:
        note(
            f"if member {skipped.consumer} has already received this message, it gets past it when it "
            "subscribes again: restart it, unless it is `subscribe --exec` and its program has exited"
        )


async def _delete_stream(name: str, stream: str, client: lc.Client, output: CommandOutput) -> None:
    if not await client.cluster.delete_group(name, stream=stream):
        text = f"group {name!r} has no positions in stream {stream!r}; see `liftbridge group describe`"
        raise CommandError(text, ExitStatus.NOT_FOUND)
    text = f"the positions of group {plain(name)} in stream {plain(stream)} are deleted"
    output.result(text, {"group": name, "stream": stream, "deleted": True})


async def _delete(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    name = options.group
    if options.stream is not None:
        await _delete_stream(name, options.stream, client, output)
        return
    if not await client.cluster.delete_group(name):
        text = f"there is no group {name!r}, with members or positions; see `liftbridge group list`"
        raise CommandError(text, ExitStatus.NOT_FOUND)
    output.result(f"group {plain(name)} is deleted", {"group": name, "deleted": True})


async def _reset(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    with output.warnings_as_notes():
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
    uncovered = [asdict(period) for each in changed for period in each.uncovered]
    output.document(
        {"group": options.group, "dry_run": options.dry_run, "partitions": listed, "uncovered": uncovered}
    )
    if output.terminal:
        done = "would continue" if options.dry_run else "continues"
        output.line(f"Group {plain(options.group)} {done} after these positions:\n")
    rows = [
        (each.stream, each.partition, "-" if each.before is None else each.before, each.after)
        for each in changed
    ]
    output.table(("STREAM", "PARTITION", "BEFORE", "AFTER"), rows)
