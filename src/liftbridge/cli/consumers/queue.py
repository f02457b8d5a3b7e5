"""`liftbridge queue`: shows work queues, pauses and moves them, and retries and drops their jobs.

A queue is a stream and a group. Its first worker creates it.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import asdict, astuple
from datetime import timedelta
from typing import TYPE_CHECKING

from liftbridge.cli.common.deferred import lc
from liftbridge.cli.common.exits import CommandError, Exit
from liftbridge.cli.common.output import Output, counted, plain, time_as_text
from liftbridge.cli.common.session import Parser, add_call, add_connection, completes, confirm, run
from liftbridge.cli.common.values import MAX_OFFSET, argument, check_text, reset_target, whole
from liftbridge.cli.streams.settings import duration_text
from liftbridge.util.quantities import SECOND

if TYPE_CHECKING:
    from liftbridge.client import JobState, QueueDescription, QueuePartition

    _Command = Callable[[argparse.Namespace, lc.Client, Output], Awaitable[None]]

_COUNTS = ("WORKERS", "WAITING", "IN PROGRESS", "DELAYED", "DEAD", "DONE", "OLDEST", "DELIVERIES/JOB")
_PURGED = {"open": "open job", "dead": "dead job", "queue": "job"}
# By the state that the job had.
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
    top = Parser(
        prog="liftbridge queue", description="Look at work queues, pause and move them, retry and drop jobs."
    )
    actions = top.add_subparsers(metavar="ACTION", required=True)
    listing = actions.add_parser("list", help="list the queues with the numbers of their jobs")
    only = listing.add_argument("stream", nargs="?", type=argument(_name), help="(default: all streams)")
    completes(only, "stream")
    add_call(listing, _list)
    describe = actions.add_parser("describe", help="settings, partitions, workers and failing jobs")
    _add_names(describe, required=False)
    add_call(describe, _describe)

    def add(name: str, text: str) -> argparse.ArgumentParser:
        action: argparse.ArgumentParser = actions.add_parser(name, help=text)
        _add_names(action, required=True)
        return action

    dead = add("dead", "list the dead jobs with the reasons of their last failures")
    dead.add_argument(
        "--limit", type=whole(1), default=100, metavar="N", help="at most so many (default: 100)"
    )
    add_call(dead, _of_queue(_dead))
    retry = add("retry", "give the dead jobs to the workers again, or one dead or delayed job")
    _add_job(retry, required=False)
    add_call(retry, _of_queue(_retry))
    drop = add("drop", "drop one job that is waiting, delayed, in progress or dead")
    _add_job(drop, required=True)
    add_call(drop, _of_queue(_drop))
    add_call(add("pause", "give no more jobs to the workers"), _of_queue(_pause))
    add_call(add("resume", "end a pause"), _of_queue(_resume))
    _add_seek(add("seek", "continue at another place, and do the jobs from there on again"))
    _add_purge(add("purge", "drop the jobs that are waiting, delayed or in progress"))
    return top


def _add_job(action: argparse.ArgumentParser, *, required: bool) -> None:
    text = "of the job" if required else "of one job (default: all dead jobs)"
    action.add_argument("--offset", type=whole(0, MAX_OFFSET), required=required, metavar="N", help=text)
    action.add_argument(
        "--partition", "-p", type=whole(0), metavar="N", help="of that job, if the stream has several"
    )


def _add_seek(seek: argparse.ArgumentParser) -> None:
    seek.add_argument(
        "--to",
        required=True,
        type=argument(reset_target),
        metavar="PLACE",
        help="the next job: `earliest`, `latest` (what is published from now on), an offset, or a time",
    )
    seek.add_argument(
        "--partition", "-p", type=whole(0), action="append", default=[], metavar="N", help="(default: all)"
    )
    seek.add_argument("--dry-run", action="store_true", help="show the new positions, and change nothing")
    seek.add_argument("--yes", "-y", action="store_true", help="do not ask, even on a terminal")
    add_connection(seek)
    seek.set_defaults(run=_seek_command)


def _add_purge(purge: argparse.ArgumentParser) -> None:
    what = purge.add_mutually_exclusive_group()
    for flag, value, text in (
        ("--dead", "dead", "drop the dead jobs instead"),
        (
            "--delete",
            "queue",
            "delete the queue; its workers end, and a later one gets all stored messages again",
        ),
        ("--lost", "lost", "drop nothing, and end the report of the jobs that retention has removed"),
    ):
        what.add_argument(flag, action="store_const", const=value, dest="what", help=text)
    purge.add_argument("--yes", "-y", action="store_true", help="do not ask, even on a terminal")
    add_connection(purge)
    purge.set_defaults(run=_purge_command, what="open")


def _add_names(action: argparse.ArgumentParser, *, required: bool) -> None:
    completes(action.add_argument("stream", type=argument(_name)), "stream")
    text = "the group of the workers" if required else "(default: all groups of the stream)"
    action.add_argument("--group", "-g", required=required, type=argument(_name), help=text)


def _name(text: str) -> str:
    if not text:
        raise ValueError("a name is not empty")
    return check_text(text)


async def _list(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
    queues = await client.cluster.queues(options.stream or "")
    for queue in queues:
        output.document({name: value for name, value in _document(queue).items() if name != "partitions"})
    rows = [(queue.stream, queue.group, *_counts(queue)) for queue in queues]
    output.table(("STREAM", "GROUP", *_COUNTS), rows, "There are no queues. The first worker creates one.")
    for queue in queues:
        _note_problems(output, queue)


async def _describe(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
    queues = await client.cluster.queues(options.stream, options.group or "")
    if not queues:
        raise _no_queue(options)
    for place, queue in enumerate(queues):
        output.document(_document(queue))
        if output.terminal:
            output.line("\n" * bool(place) + _summary(queue))
        rows = [(queue.group, each.partition, *_counts(each)) for each in queue.partitions]
        output.table(("GROUP", "PARTITION", *_COUNTS), rows)
        jobs = [
            (each.partition, job.offset, job.deliveries, job.worker or "-", time_as_text(job.due))
            for each in queue.partitions
            for job in each.open_jobs
        ]
        if output.terminal and jobs:
            output.line("\nOpen jobs with the most deliveries:")
            output.table(("PARTITION", "OFFSET", "DELIVERIES", "WORKER", "COMES AGAIN"), jobs)
        _note_problems(output, queue)


def _summary(queue: QueueDescription) -> str:
    first, longest = (duration_text(timedelta(seconds=s)) for s in (queue.retry_delay, queue.max_retry_delay))
    fields = {
        "stream": queue.stream,
        "group": queue.group,
        "deliveries": f"up to {queue.max_deliver} of a job, with delays from {first} to {longest}",
        "dead letters": f"{queue.dead_letters} so far, in stream {queue.dead_stream}",
        "suspects": f"{counted(queue.suspects, 'job')}, retried in isolation after the death of a worker",
        "purged": counted(queue.purged, "job"),
        "removed": f"{counted(queue.removed, 'job')}, by retention or a purge of the stream",
    }
    return "".join(f"{name:<14}{plain(text)}\n" for name, text in fields.items())


def _counts(jobs: QueueDescription | QueuePartition) -> list[object]:
    """The cells below `_COUNTS`."""
    parts = jobs.partitions if isinstance(jobs, lc.QueueDescription) else (jobs,)
    if all(each.error for each in parts):
        return ["-"] * len(_COUNTS)
    age = timedelta(seconds=max(0, time.time_ns() - jobs.oldest_timestamp) // SECOND)
    return [
        *(len(jobs.workers), jobs.waiting, jobs.in_progress, jobs.delayed, jobs.dead, jobs.done),
        duration_text(age) if jobs.oldest_timestamp else "-",
        "-" if jobs.deliveries_per_job is None else f"{jobs.deliveries_per_job:.2f}",
    ]


def _document(queue: QueueDescription) -> dict[str, object]:
    names = {"stream": queue.stream, "group": queue.group}
    return names | asdict(queue) | {"deliveries_per_job": queue.deliveries_per_job}


def _note_problems(output: Output, queue: QueueDescription) -> None:
    name = f"the queue of group {queue.group!r} on stream {queue.stream!r}"
    if queue.paused:
        output.note(f"{name} is paused; `liftbridge queue resume` ends that")
    if queue.lost:
        output.note(f"{name} has recently lost {counted(queue.lost, 'job')} to retention")
    for each in queue.partitions:
        place = f"group {queue.group!r} in partition {each.partition} of stream {queue.stream!r}"
        if each.error:
            output.note(f"the jobs of {place} are not counted: {each.error}")
        if each.limit:
            output.note(f"{place} takes no further jobs: {each.limit}")


def _of_queue(command: _Command) -> _Command:
    """Let a command explain that its queue does not exist."""

    async def explaining(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
        try:
            await command(options, client, output)
        except lc.NotFoundError as error:
            if error.reason == lc.Reason.PARTITION_NOT_FOUND:
                raise
            raise _no_queue(options) from None

    return explaining


async def _dead(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
    found = await client.cluster.dead_jobs(options.stream, options.group, limit=options.limit + 1)
    jobs = found[: options.limit]
    for job in jobs:
        output.document(_names(options) | asdict(job))
    rows = [(job.partition, job.offset, job.deliveries, time_as_text(job.died), job.reason) for job in jobs]
    output.table(("PARTITION", "OFFSET", "DELIVERIES", "DIED", "REASON"), rows, "The queue has no dead jobs.")
    if len(found) > len(jobs):
        output.note("the queue has more dead jobs; raise --limit to see them")


async def _retry(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
    if options.offset is not None:
        await _change_job(options, client, output, client.cluster.retry_job, _RETRIED)
        return
    if options.partition is not None:
        raise CommandError("--partition names the partition of one job: add --offset", Exit.USAGE)
    jobs = await client.cluster.retry_dead_jobs(options.stream, options.group)
    output.result(f"{counted(jobs.retried, 'dead job')} sent back", _names(options) | asdict(jobs))
    if jobs.missing:
        output.note(
            f"{counted(jobs.missing, 'dead job')} not sent back: erased, or the letters are no longer in "
            "their stream"
        )
    if jobs.remaining:
        text = f"the queue has no room for {counted(jobs.remaining, 'more dead job')}"
        raise CommandError(f"{text}: repeat the command when its workers have done some")


async def _drop(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
    await _change_job(options, client, output, client.cluster.drop_job, _DROPPED)


async def _change_job(
    options: argparse.Namespace,
    client: lc.Client,
    output: Output,
    change: Callable[..., Awaitable[JobState]],
    results: Mapping[str, str],
) -> None:
    if options.partition is None and len((await client.stream(options.stream)).partitions) > 1:
        raise CommandError(f"stream {options.stream!r} has several partitions: add --partition", Exit.USAGE)
    partition = options.partition or 0
    before = (await change(options.stream, options.group, options.offset, partition=partition)).value
    job = f"job {options.offset} of partition {partition}"
    if before not in results:
        raise CommandError(
            f"{job} is neither open nor dead: it is done, dropped, erased or removed, or does not exist; "
            "`liftbridge queue dead` lists the dead jobs, and `liftbridge queue seek` repeats finished ones",
            Exit.NOT_FOUND,
        )
    document = {"partition": partition, "offset": options.offset, "before": before}
    output.result(f"{job} {results[before]}", _names(options) | document)


async def _pause(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
    held = await client.cluster.pause_queue(options.stream, options.group)
    rest = f"; its workers still finish the {counted(held, 'job')} that they hold" if held else ""
    output.result(f"the queue is paused{rest}", _names(options) | {"paused": True, "held": held})


async def _resume(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
    await client.cluster.resume_queue(options.stream, options.group)
    output.result("the queue is running", _names(options) | {"paused": False})


def _seek_command(options: argparse.Namespace) -> int:
    question = f"Move the queue of {_described(options)}? Earlier jobs are dropped, and later ones run again."
    refusal = None if options.dry_run else confirm(options, question, "moved")
    return run(options, _of_queue(_seek), short=True) if refusal is None else refusal


async def _seek(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
    positions = await client.cluster.seek_queue(
        options.stream, options.group, options.to, partitions=options.partition, dry_run=options.dry_run
    )
    for each in positions:
        output.document(_names(options) | asdict(each) | {"dry_run": options.dry_run})
    output.table(("PARTITION", "NEXT OFFSET", "DROPPED", "WAITING"), [astuple(each) for each in positions])
    if options.dry_run:
        output.note("nothing was changed (--dry-run)")


def _purge_command(options: argparse.Namespace) -> int:
    queue = _described(options)
    question = {
        "open": f"Drop all jobs of {queue} that are waiting, delayed or in progress?",
        "dead": f"Drop the dead jobs of {queue}?",
        "queue": f"Delete the queue of {queue}? A later worker gets all stored messages again.",
    }
    refusal = confirm(options, question[options.what], "dropped") if options.what in question else None
    return run(options, _of_queue(_purge), short=True) if refusal is None else refusal


async def _purge(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
    purged = await client.cluster.purge_queue(options.stream, options.group, options.what)
    deleted = options.what == "queue"
    if options.what == "lost":
        text = f"{counted(purged, 'lost job')} no longer reported"
    else:
        text = f"{counted(purged, _PURGED[options.what])} dropped{', and the queue is deleted' * deleted}"
    output.result(text, _names(options) | {"purged": purged, "deleted": deleted})


def _described(options: argparse.Namespace) -> str:
    return f"group {plain(options.group)} in stream {plain(options.stream)}"


def _names(options: argparse.Namespace) -> dict[str, object]:
    return {"stream": options.stream, "group": options.group}


def _no_queue(options: argparse.Namespace) -> CommandError:
    whose = f" of group {options.group!r}" if options.group else ""
    text = f"there is no queue{whose} on stream {options.stream!r}; see `liftbridge queue list`"
    return CommandError(text, Exit.NOT_FOUND)
