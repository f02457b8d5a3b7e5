"""`liftbridge mirror`: creates, lists and promotes read-only copies of streams in other clusters.

The servers do the copying with their own credentials, so these commands talk only to the mirror's cluster.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict
from typing import TYPE_CHECKING

from liftbridge.admin.deferred import lc
from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.admin.formatting import plain
from liftbridge.admin.streams import contents as stream_contents
from liftbridge.admin.streams.contents import PartitionSummary, count_cell, problem_of
from liftbridge.admin.values import check_text, duration, subject_list
from liftbridge.cli.common.output import CommandOutput
from liftbridge.cli.common.parsing import CommandParser, argument, integer
from liftbridge.cli.common.session import (
    add_client_action,
    add_connection,
    add_yes,
    completes,
    run_confirmed,
)
from liftbridge.cli.streams.settings import add_settings
from liftbridge.protocol.stream_settings import SETTINGS
from liftbridge.util.formatting import counted, time_as_text

if TYPE_CHECKING:
    from liftbridge.client import StreamInfo


def parser() -> argparse.ArgumentParser:
    top = CommandParser(
        prog="liftbridge mirror",
        description="Maintain read-only copies of streams in other clusters, with the same offsets.",
        epilog="Use `liftbridge stream` to inspect, edit, pause or delete a mirror.",
    )
    actions = top.add_subparsers(metavar="ACTION", required=True)
    _add_create(actions.add_parser("create", help="create a mirror"))
    add_client_action(actions.add_parser("list", help="list the mirrors and their lag"), _list)
    _add_promote(actions.add_parser("promote", help="turn a mirror into an ordinary stream"))
    return top


def _add_create(create: argparse.ArgumentParser) -> None:
    text = argument(check_text)
    create.add_argument("name", type=text, help="name of the mirror")
    create.add_argument(
        "--from",
        dest="source",
        required=True,
        type=text,
        metavar="SOURCE",
        help="name or address of a source cluster listed in the servers' mirrors.sources.file",
    )
    create.add_argument(
        "--stream", type=text, metavar="NAME", help="name of the source stream (default: the mirror's name)"
    )
    create.add_argument(
        "--subject",
        action="extend",
        type=argument(subject_list),
        help="NATS subject to record after promotion (default: the mirror's name if it differs from the "
        "source's, or else the source's subject)",
    )
    create.add_argument(
        "--replication-factor",
        type=integer(-1),
        default=0,
        metavar="N",
        help="replicas of each partition, or -1 for one on every server (default: as in the source, if "
        "there are enough servers)",
    )
    add_settings(create, text="Settings that are not given follow the source stream.", create=True)
    add_client_action(create, _create)


def _add_promote(promote: argparse.ArgumentParser) -> None:
    completes(promote.add_argument("name", type=argument(check_text), help="name of the mirror"), "stream")
    promote.add_argument(
        "--catch-up",
        type=argument(duration),
        metavar="DURATION",
        help="first copy everything that the source has now; if that takes longer than DURATION, do not "
        "promote",
    )
    add_yes(promote)
    add_connection(promote)
    promote.set_defaults(run=_promote_command)


def _one_subject(subjects: list[str]) -> str:
    if len(subjects) > 1:
        text = "a mirror takes only one --subject; add others with `liftbridge stream edit --add-subject`"
        raise CommandError(text, ExitStatus.USAGE)
    return subjects[0]


async def _create(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    original = options.stream or options.name
    created = await client.cluster.create_mirror(
        options.name,
        options.source,
        source_stream=original,
        subject=_one_subject(options.subject or [""]),
        replication_factor=options.replication_factor,
        warn=output.note,
        **{name: getattr(options, name, None) for name in SETTINGS},
    )
    output.result(
        f"stream {plain(options.name)} mirrors stream {plain(original)} of {plain(created.source)}, with "
        f"{counted(created.partitions, 'partition')} and {counted(created.replication_factor, 'replica')}",
        {
            "stream": options.name,
            "source": created.source,
            "source_stream": original,
            "partitions": created.partitions,
            "replication_factor": created.replication_factor,
            "subject": created.subject,
        },
    )


async def _list(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    mirrors = [each for _, each in sorted((await client.metadata()).streams.items()) if each.mirror]
    contents = (
        await stream_contents.fetch_contents(client, [each.name for each in mirrors]) if mirrors else None
    )
    rows = []
    for info in mirrors:
        assert info.mirror is not None, info
        partitions = stream_contents.partitions_of(info, contents)
        problem = problem_of(partitions) or ("paused" if any(each.info.paused for each in partitions) else "")
        output.document(
            {"stream": info.name, **(mirror_document(info, partitions) or {}), "problem": problem or None}
        )
        lag, complete = _progress(partitions)
        source = info.mirror.source, info.mirror.stream
        rows.append((info.name, *source, count_cell(lag), _time_cell(complete), problem or "-"))
    output.table(("MIRROR", "SOURCE", "STREAM", "LAG", "COMPLETE UNTIL", "PROBLEM"), rows)


def _progress(partitions: Sequence[PartitionSummary]) -> tuple[int | None, int | None]:
    """Return a mirror's total lag and the time up to which it has copied everything, each None if unknown."""
    lags = [None if each.contents is None else each.contents.mirror_lag for each in partitions]
    times = [None if each.contents is None else each.contents.mirror_time for each in partitions]
    lag = None if None in lags else sum(filter(None, lags))
    return lag, min(filter(None, times)) if all(times) else None


def _state_time(partitions: Sequence[PartitionSummary]) -> int | None:
    contents = partitions[0].contents if partitions else None
    return None if contents is None else contents.mirror_state_time or None


def _time_cell(nanoseconds: int | None) -> str:
    return "unknown" if nanoseconds is None else time_as_text(nanoseconds)


def mirror_document(info: StreamInfo, partitions: Sequence[PartitionSummary]) -> dict[str, object] | None:
    """Return a mirror's source and progress as JSON, or None for an ordinary stream."""
    if info.mirror is None:
        return None
    lag, complete = _progress(partitions)
    return {
        "source": info.mirror.source,
        "source_stream": info.mirror.stream,
        "lag": lag,
        "complete_until": complete,
        "consumer_state_time": _state_time(partitions),
    }


def mirror_lines(info: StreamInfo, partitions: Sequence[PartitionSummary]) -> list[str]:
    """Return a mirror's source and progress as lines for `stream info`."""
    if info.mirror is None:
        return []
    lag, complete = _progress(partitions)
    return [
        f"mirror   of stream {plain(info.mirror.stream)} of {plain(info.mirror.source)}",
        f"lag      {count_cell(lag)}, complete until {_time_cell(complete)}",
        f"state    of consumers as of {_time_cell(_state_time(partitions))}",
    ]


def _promote_command(options: argparse.Namespace) -> int:
    question = f"Promote mirror {plain(options.name)}? It will never copy its source again."
    return run_confirmed(options, _promote, question, "promoted")


async def _promote(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    with suppress(lc.PermissionDeniedError):  # the promotion itself will report a missing permission
        first = (await client.cluster.contents([options.name])).get((options.name, 0))
        if first is not None and first.problem is not None:
            output.note(f"mirror {plain(options.name)} has a problem: {plain(first.problem.reason)}")
        if first is not None and first.mirror_state_time == 0:
            output.note(
                f"mirror {plain(options.name)} has no consumer state yet; unless its source provides it now, "
                "groups have no position and queues begin again"
            )
    promotion = await client.cluster.promote(options.name, catch_up=options.catch_up)
    for warning in promotion.warnings:
        output.note(warning)
    state_time = promotion.consumer_state_time
    if output.as_json:
        partitions = [asdict(each) for each in promotion.partitions]
        output.document({"stream": options.name, "partitions": partitions, "consumer_state_time": state_time})
        return
    if state_time is not None:
        age = max(0, time.time_ns() - state_time) / 1e9
        output.note(
            f"the consumer state is {age:.1f} s old: cursors, groups and queues continue as of "
            f"{time_as_text(state_time)}, and repeat later work; a group that is newer has no position"
        )
    output.note(
        f"stream {plain(options.name)} is an ordinary stream, and accepts messages after these offsets"
    )
    rows = [(each.partition, each.last_offset, count_cell(each.missing)) for each in promotion.partitions]
    output.table(("PARTITION", "LAST OFFSET", "MISSING"), rows)
