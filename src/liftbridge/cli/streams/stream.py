"""`liftbridge stream`: the parser of all stream actions, and the simple actions themselves.

The API has no call that resumes a partition, but a subscription can request a resume without writing to the
log. `resume` therefore opens a subscription at the end of the partition and closes it once it is active.
"""

from __future__ import annotations

import argparse
import shlex
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from liftbridge.admin.deferred import lc
from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.admin.formatting import more_subjects, plain
from liftbridge.admin.reading.subscriptions import resume_partitions
from liftbridge.admin.streams.contents import (
    PartitionSummary,
    count_cell,
    fetch_contents,
    offset_count,
    partitions_of,
    problem_of,
    state_of,
    sum_messages,
)
from liftbridge.admin.streams.creation import describe_raised_values
from liftbridge.admin.values import subject_list
from liftbridge.cli.common.output import CommandOutput
from liftbridge.cli.common.parsing import CommandParser, argument, integer
from liftbridge.cli.common.session import (
    add_client_action,
    add_connection,
    add_partitions,
    add_yes,
    completes,
    run_confirmed,
)
from liftbridge.cli.streams.changes import add_edit, add_purge, edit_command, purge_command
from liftbridge.cli.streams.copy import add_copy
from liftbridge.cli.streams.erasure import add_delete_message, add_erase_key
from liftbridge.cli.streams.info import show
from liftbridge.cli.streams.publish_again import add_publish_again
from liftbridge.cli.streams.readers import show_readers
from liftbridge.cli.streams.settings import CREATABLE, add_settings
from liftbridge.protocol.names import RESERVED_NAMES
from liftbridge.util.formatting import time_as_text


def parser() -> argparse.ArgumentParser:
    top = CommandParser(prog="liftbridge stream", description="Create, inspect and change streams.")
    actions = top.add_subparsers(metavar="ACTION", required=True)
    _add_create(actions.add_parser("create", help="create a stream that records NATS subjects"))

    listing = actions.add_parser("list", help="list the streams")
    listing.add_argument("--all", action="store_true", help="include the server's internal streams")
    add_client_action(listing, _list)

    info = actions.add_parser("info", help="show a stream, its settings and its partitions")
    _add_name(info)
    add_client_action(info, show)

    readers = actions.add_parser(
        "readers", help="show the readers of each partition and their lag, and the publishers and their rates"
    )
    _add_name(readers)
    add_partitions(readers)
    readers.add_argument(
        "--publishers",
        action="store_true",
        help="list only the publishers of the stream, which a pipe otherwise does not get",
    )
    add_client_action(readers, show_readers)

    change = actions.add_parser("edit", help="change the settings and subjects of a stream")
    _add_name(change)
    add_edit(change)
    add_connection(change)
    change.set_defaults(run=edit_command)

    clear = actions.add_parser("purge", help="remove the oldest messages of a stream, or all of them")
    _add_name(clear)
    add_partitions(clear)
    add_purge(clear)
    clear.set_defaults(run=purge_command)
    add_connection(clear)

    erase = actions.add_parser("delete-message", help="erase messages on all replicas")
    _add_name(erase)
    add_delete_message(erase)

    erase_key = actions.add_parser("erase-key", help="erase all messages of a key on all replicas")
    _add_name(erase_key)
    add_erase_key(erase_key)

    add_copy(
        actions.add_parser("copy", help="copy a stream with its offsets, within a cluster or to another one")
    )

    again = actions.add_parser("publish-again", help="publish a stored message as a new one")
    _add_name(again)
    add_publish_again(again)

    delete = actions.add_parser("delete", help="delete a stream and its messages")
    _add_name(delete)
    add_yes(delete)
    delete.set_defaults(run=_delete_command)
    add_connection(delete)

    pause = actions.add_parser(
        "pause", help="stop recording until a publish, a subscription or a worker resumes the stream"
    )
    _add_name(pause)
    add_partitions(pause)
    pause.add_argument(
        "--resume-all",
        action="store_true",
        help="let a publish to one partition resume all paused partitions",
    )
    add_client_action(pause, _pause)

    resume = actions.add_parser("resume", help="resume paused partitions")
    _add_name(resume)
    add_partitions(resume)
    add_client_action(resume, _resume)

    readonly = actions.add_parser("readonly", help="make a stream refuse new messages")
    _add_name(readonly)
    add_partitions(readonly)
    readonly.add_argument("--off", action="store_true", help="make the stream writable again")
    add_client_action(readonly, _readonly)
    return top


def _add_create(create: argparse.ArgumentParser) -> None:
    create.add_argument("name", help="name of the stream")
    create.add_argument(
        "--subject",
        action="extend",
        type=argument(subject_list),
        help="NATS subject to record, wildcards allowed; may be repeated (default: the name)",
    )
    create.add_argument(
        "--partitions", type=integer(1), default=1, metavar="N", help="number of partitions (default: 1)"
    )
    create.add_argument(
        "--replication-factor",
        type=integer(-1),
        default=0,
        metavar="N",
        help="replicas of each partition, or -1 for one on every server (default: 3, or as many as "
        "there are servers until more join)",
    )
    create.add_argument("--group", default="", help="load-balance group (NATS queue group)")
    create.add_argument(
        "--if-not-exists",
        action="store_true",
        help="succeed without changes if the stream exists and records all given subjects",
    )
    add_settings(create, text="Settings that are not given follow the server's configuration.", create=True)
    add_client_action(create, _create)


def _add_name(action: argparse.ArgumentParser) -> None:
    completes(action.add_argument("name", help="name of the stream"), "stream")


async def _create(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    subjects = list(dict.fromkeys(options.subject or [options.name]))
    created = await client.create_stream(
        options.name,
        subjects,
        partitions=options.partitions,
        replication_factor=options.replication_factor,
        group=options.group,
        exist_ok=options.if_not_exists,
        **{name: getattr(options, name) for name in CREATABLE},
    )
    partitions = options.partitions
    if not created:
        info = await client.stream(options.name)
        subjects = list(info.subjects)
        partitions = len(info.partitions)
    listed = plain(", ".join(subjects))
    output.result(
        f"stream {plain(options.name)} {'' if created else 'exists and '}records {listed}",
        {"stream": options.name, "subject": subjects[0], "partitions": partitions}
        | more_subjects(subjects)
        | ({"created": created} if options.if_not_exists else {}),
    )
    asked = options.replication_factor, options.min_isr
    if created and (raised := await describe_raised_values(client, options.name, *asked)):
        output.note(raised)


async def _list(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    found = (await client.metadata()).streams.values()
    streams = sorted(
        (info for info in found if options.all or info.name not in RESERVED_NAMES), key=lambda info: info.name
    )
    contents = await fetch_contents(client)
    documents = []
    for info in streams:
        partitions = partitions_of(info, contents)
        document = _document(info, partitions)
        total = sum_messages(each.total for each in partitions)
        output.document(document | total._asdict() | more_subjects(info.subjects))
        documents.append(document | {"subject": ",".join(info.subjects)})
    headings = ("STREAM", "SUBJECT", "PARTITIONS", "OFFSETS", "STATE", "CREATED", "PROBLEM")
    texts: dict[str, Callable[[Any], object]] = {
        "offsets": count_cell,
        "created": time_as_text,
        "problem": lambda text: text or "-",
    }
    rows = [[texts.get(name, str)(value) for name, value in each.items()] for each in documents]
    output.table(headings, rows, "There are no streams; `liftbridge stream create NAME` creates one.")


def _document(info: lc.StreamInfo, partitions: list[PartitionSummary]) -> dict[str, Any]:
    """Return the values of a stream in `stream list` by their JSON keys, in the order of the columns."""
    return {
        "stream": info.name,
        "subject": info.subject,
        "partitions": len(partitions),
        "offsets": offset_count(partitions),
        "state": state_of(partitions),
        "created": info.creation_timestamp,
        "problem": problem_of(partitions) or None,
    }


def _delete_command(options: argparse.Namespace) -> int:
    question = f"Delete stream {plain(options.name)} and all its messages?"
    return run_confirmed(options, _delete, question, "deleted")


async def _delete(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    await client.delete_stream(options.name)
    output.result(f"stream {plain(options.name)} is deleted", {"stream": options.name, "deleted": True})


async def _pause(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    await client.pause_stream(options.name, options.partition, resume_all=options.resume_all)
    output.result(f"{_selection_text(options)} paused", _changed(options, paused=True))
    with suppress(lc.RpcError):  # the server may not support queues, or the client may lack permission
        for queue in await client.cluster.queues(options.name):
            command = shlex.join(("liftbridge", "queue", "pause", queue.stream, "--group", queue.group))
            output.note(
                f"a worker of queue {queue.group!r} undoes this pause at once; `{command}` stops its jobs"
            )


async def _resume(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    info = await client.stream(options.name)
    selected = options.partition or sorted(info.partitions)
    for number in selected:
        if number not in info.partitions:
            text = f"stream {options.name!r} has no partition {number}; see `liftbridge stream info`"
            raise CommandError(text, ExitStatus.NOT_FOUND)
    paused = [number for number in selected if info.partitions[number].paused]
    await resume_partitions(client, options.name, paused)
    text = (
        f"{_selection_text(options)} resumed"
        if paused
        else f"nothing of stream {plain(options.name)} was paused"
    )
    output.result(text, {"stream": options.name, "partitions": selected, "resumed": paused})


async def _readonly(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    await client.set_readonly(options.name, options.partition, readonly=not options.off)
    text = f"{_selection_text(options)} {'writable' if options.off else 'read-only'}"
    output.result(text, _changed(options, readonly=not options.off))


def _selection_text(options: argparse.Namespace) -> str:
    if not options.partition:
        return f"stream {plain(options.name)} is"
    numbers = ", ".join(str(number) for number in options.partition)
    verb = "s {} of stream {} are" if len(options.partition) > 1 else " {} of stream {} is"
    return "partition" + verb.format(numbers, plain(options.name))


def _changed(options: argparse.Namespace, **state: bool) -> dict[str, object]:
    return {"stream": options.name, "partitions": options.partition or "all", **state}
