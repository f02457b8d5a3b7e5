"""`liftbridge queue`: inspects, edits, pauses and repositions work queues, and retries or drops their jobs.

A queue is identified by a stream and a group. Its first worker creates it.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import asdict
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING

from liftbridge.admin.deferred import lc
from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.admin.formatting import plain
from liftbridge.admin.streams.setting_values import flag_name, parse_queue_setting, queue_setting_text
from liftbridge.admin.values import MAX_OFFSET, check_text, reset_target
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
from liftbridge.protocol.queue_settings import QUEUE_SETTINGS
from liftbridge.util.formatting import counted, duration_text, time_as_text
from liftbridge.util.quantities import SECOND

if TYPE_CHECKING:
    from liftbridge.client import JobState, QueueDescription, QueuePartition

    _Command = Callable[[argparse.Namespace, lc.Client, CommandOutput], Awaitable[None]]

_COUNT_HEADINGS = ("WORKERS", "WAITING", "IN PROGRESS", "DELAYED", "DEAD", "DONE", "OLDEST", "DELIVERIES/JOB")
_PURGED = {"open": "open job", "dead": "dead job", "queue": "job"}
# The result messages of `retry` and `drop`, keyed by the job's previous state.
_RETRIED = {
    "dead": "is sent back",
    "delayed": "is due now",
    "waiting": "is waiting for a worker already",
    "in_progress": "is in progress already",
}
_DROPPED = dict.fromkeys(("dead", "delayed", "waiting"), "is dropped") | {
    "in_progress": "is dropped; its worker may still finish it"
}


def parser() -> argparse.ArgumentParser:
    top = CommandParser(
        prog="liftbridge queue",
        description="Inspect, edit, pause and reposition work queues, and retry or drop their jobs.",
    )
    actions = top.add_subparsers(metavar="ACTION", required=True)
    listing = actions.add_parser("list", help="list the queues with their job counts")
    only = listing.add_argument(
        "stream", nargs="?", type=argument(_name), help="list only the queues of this stream (default: all)"
    )
    completes(only, "stream")
    add_client_action(listing, _list)
    describe = actions.add_parser(
        "describe", help="show a queue's settings, partitions, workers and failing jobs"
    )
    _add_names(describe, required=False)
    add_client_action(describe, _describe)

    def add(name: str, text: str) -> argparse.ArgumentParser:
        action: argparse.ArgumentParser = actions.add_parser(name, help=text)
        _add_names(action, required=True)
        return action

    _add_edit(add("edit", "set the delivery limit, the retry delays and the order of a queue"))
    dead = add("dead", "list the dead jobs with the reason for each one's last failure")
    dead.add_argument(
        "--limit", type=integer(1), default=100, metavar="N", help="list at most N jobs (default: 100)"
    )
    add_client_action(dead, _with_queue_error(_dead))
    retry = add("retry", "retry all dead jobs, or one dead or delayed job")
    _add_job(retry, required=False)
    add_client_action(retry, _with_queue_error(_retry))
    drop = add("drop", "drop one job that is waiting, delayed, in progress or dead")
    _add_job(drop, required=True)
    add_client_action(drop, _with_queue_error(_drop))
    add_client_action(add("pause", "stop delivering jobs to the workers"), _with_queue_error(_pause))
    add_client_action(add("resume", "resume delivering jobs"), _with_queue_error(_resume))
    _add_seek(add("seek", "set the position of the queue and run the jobs from there again"))
    _add_purge(add("purge", "drop the jobs that are waiting, delayed or in progress"))
    return top


def _add_edit(edit: argparse.ArgumentParser) -> None:
    edit.add_argument(
        "--reset",
        action="append",
        default=[],
        choices=[flag_name(name) for name in QUEUE_SETTINGS],
        metavar="SETTING",
        help="leave a setting to the workers again, such as `--reset max-deliver`; may be repeated",
    )
    text = "They take precedence over those of the workers. Settings that are not given stay unchanged."
    group = edit.add_argument_group("settings", text)
    for name, setting in QUEUE_SETTINGS.items():
        flag = f"--{flag_name(name)}"
        if setting.kind == "switch":
            group.add_argument(flag, action=argparse.BooleanOptionalAction, help=setting.help)
        else:
            metavar = "N" if setting.kind == "number" else "DURATION"
            parse = argument(partial(parse_queue_setting, setting))
            group.add_argument(flag, type=parse, metavar=metavar, help=setting.help)
    add_client_action(edit, _edit)


def _add_job(action: argparse.ArgumentParser, *, required: bool) -> None:
    text = "offset of the job" if required else "offset of a single job (default: all dead jobs)"
    action.add_argument("--offset", type=integer(0, MAX_OFFSET), required=required, metavar="N", help=text)
    action.add_argument(
        "--partition",
        "-p",
        type=integer(0),
        metavar="N",
        help="partition of the job; required if the stream has several",
    )


def _add_seek(seek: argparse.ArgumentParser) -> None:
    seek.add_argument(
        "--to",
        required=True,
        type=argument(reset_target),
        metavar="PLACE",
        help="where to continue: `earliest`, `latest` (only new messages), an offset or a time",
    )
    add_partitions(seek)
    seek.add_argument(
        "--dry-run", action="store_true", help="show the new positions without changing anything"
    )
    add_yes(seek)
    add_connection(seek)
    seek.set_defaults(run=_seek_command)


def _add_purge(purge: argparse.ArgumentParser) -> None:
    what = purge.add_mutually_exclusive_group()
    for flag, value, text in (
        ("--dead", "dead", "drop the dead jobs instead"),
        (
            "--delete",
            "queue",
            "delete the queue; its workers stop, and a later worker receives all stored messages again",
        ),
        ("--lost", "lost", "drop nothing, but stop reporting the jobs that retention has removed"),
    ):
        what.add_argument(flag, action="store_const", const=value, dest="what", help=text)
    add_yes(purge)
    add_connection(purge)
    purge.set_defaults(run=_purge_command, what="open")


def _add_names(action: argparse.ArgumentParser, *, required: bool) -> None:
    completes(action.add_argument("stream", type=argument(_name), help="name of the stream"), "stream")
    text = "the workers' group" if required else "the workers' group (default: all groups of the stream)"
    action.add_argument("--group", "-g", required=required, type=argument(_name), help=text)


def _name(text: str) -> str:
    if not text:
        raise ValueError("the name must not be empty")
    return check_text(text)


async def _list(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    queues = await client.cluster.queues(options.stream or "")
    for queue in queues:
        output.document({name: value for name, value in _document(queue).items() if name != "partitions"})
    rows = [(queue.stream, queue.group, *_counts(queue)) for queue in queues]
    headings = ["STREAM", "GROUP", *_COUNT_HEADINGS]
    if any(queue.ordered for queue in queues):
        headings.append("ORDERED")
        rows = [(*row, "yes" if queue.ordered else "no") for row, queue in zip(rows, queues, strict=True)]
    output.table(headings, rows, "There are no queues. The first worker creates one.")
    for queue in queues:
        _warn_of_problems(output, queue)


async def _describe(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    queues = await client.cluster.queues(options.stream, options.group or "")
    if not queues:
        raise _no_queue(options)
    for place, queue in enumerate(queues):
        output.document(_document(queue))
        if output.terminal:
            output.line("\n" * bool(place) + _summary(queue))
        rows = [(queue.group, each.partition, *_counts(each)) for each in queue.partitions]
        output.table(("GROUP", "PARTITION", *_COUNT_HEADINGS), rows)
        jobs = [
            (each.partition, job.offset, job.deliveries, job.worker or "-", time_as_text(job.due))
            for each in queue.partitions
            for job in each.open_jobs
        ]
        if output.terminal and jobs:
            output.line("\nOpen jobs with the most deliveries:")
            output.table(("PARTITION", "OFFSET", "DELIVERIES", "WORKER", "COMES AGAIN"), jobs)
        _warn_of_problems(output, queue)


def _summary(queue: QueueDescription) -> str:
    first, longest = (duration_text(timedelta(seconds=s)) for s in (queue.retry_delay, queue.max_retry_delay))
    fields = {
        "stream": queue.stream,
        "group": queue.group,
        "ordered": "yes, by key" if queue.ordered else "no",
        "deliveries": f"up to {queue.max_deliver} of a job, with delays from {first} to {longest}",
        "dead letters": f"{queue.dead_letters} so far, in stream {queue.dead_stream}",
        "suspects": f"{counted(queue.suspects, 'job')}, retried in isolation after the death of a worker",
        "purged": counted(queue.purged, "job"),
        "removed": f"{counted(queue.removed, 'job')}, by retention or a purge of the stream",
    }
    return "".join(f"{name:<14}{plain(text)}\n" for name, text in fields.items())


def _counts(jobs: QueueDescription | QueuePartition) -> list[object]:
    """Return the table cells for the columns in `_COUNT_HEADINGS`."""
    parts = jobs.partitions if isinstance(jobs, lc.QueueDescription) else (jobs,)
    if all(each.error for each in parts):
        return ["-"] * len(_COUNT_HEADINGS)
    age = timedelta(seconds=max(0, time.time_ns() - jobs.oldest_timestamp) // SECOND)
    return [
        *(len(jobs.workers), jobs.waiting, jobs.in_progress, jobs.delayed, jobs.dead, jobs.done),
        duration_text(age) if jobs.oldest_timestamp else "-",
        "-" if jobs.deliveries_per_job is None else f"{jobs.deliveries_per_job:.2f}",
    ]


def _document(queue: QueueDescription) -> dict[str, object]:
    names = {"stream": queue.stream, "group": queue.group}
    return names | asdict(queue) | {"deliveries_per_job": queue.deliveries_per_job}


def _warn_of_problems(output: CommandOutput, queue: QueueDescription) -> None:
    name = f"the queue of group {queue.group!r} on stream {queue.stream!r}"
    if queue.paused:
        output.note(f"{name} is paused; `liftbridge queue resume` resumes it")
    if queue.lost:
        output.note(f"{name} has recently lost {counted(queue.lost, 'job')} to retention")
    for each in queue.partitions:
        place = f"group {queue.group!r} in partition {each.partition} of stream {queue.stream!r}"
        if each.error:
            output.note(f"the jobs of {place} are not counted: {each.error}")
        if queue.ordered and each.workers and not each.ordered:
            output.note(f"{place} is not ordered; a worker has to ask for that in every partition")
        if each.limit:
            output.note(f"{place} takes no further jobs: {each.limit}")


def _with_queue_error(command: _Command) -> _Command:
    """Wrap an action so that a NotFoundError is reported as a missing queue."""

    async def explaining(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
        try:
            await command(options, client, output)
        except lc.NotFoundError as error:
            if error.reason == lc.Reason.PARTITION_NOT_FOUND:
                raise
            raise _no_queue(options) from None

    return explaining


async def _edit(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    settings = {name: value for name in QUEUE_SETTINGS if (value := getattr(options, name)) is not None}
    reset = [name.replace("-", "_") for name in options.reset]
    if not (settings or reset):
        raise CommandError("name a setting to change, such as --max-deliver 10", ExitStatus.USAGE)
    changed = await client.cluster.edit_queue(options.stream, options.group, **settings, reset=reset)
    result = "is changed" if changed else "is unchanged, because it was like this already"
    output.result(f"the queue of {_queue_name(options)} {result}", _names(options) | {"changed": changed})
    for name, value in settings.items() if changed else ():
        output.line(f"    {flag_name(name)} {queue_setting_text(QUEUE_SETTINGS[name], value)}")
    for name in reset if changed else ():
        output.line(f"    {flag_name(name)} is left to the workers")
    with suppress(lc.RpcError):  # the edit is made, even if the login may not describe queues
        if settings and not await client.cluster.queues(options.stream, options.group):
            output.note(f"group {options.group!r} has had no worker yet; its first one gets these settings")


async def _dead(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    found = await client.cluster.dead_jobs(options.stream, options.group, limit=options.limit + 1)
    jobs = found[: options.limit]
    for job in jobs:
        output.document(_names(options) | asdict(job))
    rows = [(job.partition, job.offset, job.deliveries, time_as_text(job.died), job.reason) for job in jobs]
    output.table(("PARTITION", "OFFSET", "DELIVERIES", "DIED", "REASON"), rows, "The queue has no dead jobs.")
    if len(found) > len(jobs):
        output.note("the queue has more dead jobs; raise --limit to see them")


async def _retry(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    if options.offset is not None:
        await _change_job(options, client, output, client.cluster.retry_job, _RETRIED)
        return
    if options.partition is not None:
        raise CommandError("--partition names the partition of one job: add --offset", ExitStatus.USAGE)
    jobs = await client.cluster.retry_dead_jobs(options.stream, options.group)
    output.result(f"{counted(jobs.retried, 'dead job')} sent back", _names(options) | asdict(jobs))
    if jobs.missing:
        output.note(
            f"{counted(jobs.missing, 'dead job')} not sent back: erased, or the dead letters are no longer "
            "in their stream"
        )
    if jobs.remaining:
        text = f"the queue has no room for {counted(jobs.remaining, 'more dead job')}"
        raise CommandError(f"{text}: repeat the command when the workers have finished some jobs")


async def _drop(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    await _change_job(options, client, output, client.cluster.drop_job, _DROPPED)


async def _change_job(
    options: argparse.Namespace,
    client: lc.Client,
    output: CommandOutput,
    change: Callable[..., Awaitable[JobState]],
    results: Mapping[str, str],
) -> None:
    if options.partition is None and len((await client.stream(options.stream)).partitions) > 1:
        raise CommandError(
            f"stream {options.stream!r} has several partitions: add --partition", ExitStatus.USAGE
        )
    partition = options.partition or 0
    before = (await change(options.stream, options.group, options.offset, partition=partition)).value
    job = f"job {options.offset} of partition {partition}"
    if before not in results:
        raise CommandError(
            f"{job} is neither open nor dead: it is done, dropped, erased or removed, or does not exist; "
            "`liftbridge queue dead` lists the dead jobs, and `liftbridge queue seek` repeats finished ones",
            ExitStatus.NOT_FOUND,
        )
    document = {"partition": partition, "offset": options.offset, "before": before}
    output.result(f"{job} {results[before]}", _names(options) | document)


async def _pause(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    held = await client.cluster.pause_queue(options.stream, options.group)
    rest = f"; its workers still finish the {counted(held, 'job')} that they hold" if held else ""
    output.result(f"the queue is paused{rest}", _names(options) | {"paused": True, "held": held})


async def _resume(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    await client.cluster.resume_queue(options.stream, options.group)
    output.result("the queue is running", _names(options) | {"paused": False})


def _seek_command(options: argparse.Namespace) -> int:
    question = (
        f"Reset the queue of {_queue_name(options)}? Earlier jobs are dropped, and later ones run again."
    )
    return run_confirmed(options, _with_queue_error(_seek), None if options.dry_run else question, "changed")


async def _seek(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    with output.warnings_as_notes():
        positions = await client.cluster.seek_queue(
            options.stream, options.group, options.to, partitions=options.partition, dry_run=options.dry_run
        )
    for each in positions:
        output.document(_names(options) | asdict(each) | {"dry_run": options.dry_run})
    rows = [(each.partition, each.offset, each.dropped, each.jobs) for each in positions]
    output.table(("PARTITION", "NEXT OFFSET", "DROPPED", "WAITING"), rows)
    if options.dry_run:
        output.note("nothing was changed (--dry-run)")


def _purge_command(options: argparse.Namespace) -> int:
    queue = _queue_name(options)
    question = {
        "open": f"Drop all jobs of {queue} that are waiting, delayed or in progress?",
        "dead": f"Drop the dead jobs of {queue}?",
        "queue": f"Delete the queue of {queue}? A later worker gets all stored messages again.",
    }
    return run_confirmed(options, _with_queue_error(_purge), question.get(options.what), "dropped")


async def _purge(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    purged = await client.cluster.purge_queue(options.stream, options.group, options.what)
    deleted = options.what == "queue"
    if options.what == "lost":
        text = f"{counted(purged, 'lost job')} no longer reported"
    else:
        text = f"{counted(purged, _PURGED[options.what])} dropped{', and the queue is deleted' * deleted}"
    output.result(text, _names(options) | {"purged": purged, "deleted": deleted})


def _queue_name(options: argparse.Namespace) -> str:
    return f"group {plain(options.group)} in stream {plain(options.stream)}"


def _names(options: argparse.Namespace) -> dict[str, object]:
    return {"stream": options.stream, "group": options.group}


def _no_queue(options: argparse.Namespace) -> CommandError:
    whose = f" of group {options.group!r}" if options.group else ""
    text = f"there is no queue{whose} on stream {options.stream!r}; see `liftbridge queue list`"
    return CommandError(text, ExitStatus.NOT_FOUND)
