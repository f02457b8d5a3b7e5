"""`liftbridge queue`: the jobs of work queues, and what to do with dead ones.

A queue is a stream and a group. Its first worker creates it.

Tests: tests/cli/test_cli_queue.py.
"""

from __future__ import annotations

import argparse
import time
from dataclasses import asdict
from datetime import timedelta
from typing import TYPE_CHECKING

from liftbridge.cli.deferred import lc
from liftbridge.cli.exits import CommandError, Exit
from liftbridge.cli.output import Output, counted, plain, time_as_text
from liftbridge.cli.session import Parser, add_call, add_connection, completes, confirm, run
from liftbridge.cli.stream_settings import duration_text
from liftbridge.cli.values import argument, check_text
from liftbridge.quantities import SECOND

if TYPE_CHECKING:
    from liftbridge.client import QueueDescription, QueuePartition

_COUNTS = ("WORKERS", "WAITING", "IN PROGRESS", "DELAYED", "DEAD", "DONE", "OLDEST", "DELIVERIES/JOB")
_PURGED = {"open": "open job", "dead": "dead job", "queue": "job"}


def parser() -> argparse.ArgumentParser:
    top = Parser(prog="liftbridge queue", description="Look at work queues, retry and drop their jobs.")
    actions = top.add_subparsers(metavar="ACTION", required=True)
    listing = actions.add_parser("list", help="list the queues with the numbers of their jobs")
    only = listing.add_argument("stream", nargs="?", type=argument(_name), help="(default: all streams)")
    completes(only, "stream")
    add_call(listing, _list)
    describe = actions.add_parser("describe", help="settings, partitions, workers and failing jobs")
    _add_names(describe, required=False)
    add_call(describe, _describe)
    retry = actions.add_parser("retry", help="give the dead jobs to the workers again")
    _add_names(retry, required=True)
    add_call(retry, _retry)
    purge = actions.add_parser("purge", help="drop the jobs that are waiting, delayed or in progress")
    _add_names(purge, required=True)
    what = purge.add_mutually_exclusive_group()
    what.add_argument(
        "--dead", action="store_const", const="dead", dest="what", help="drop the dead jobs instead"
    )
    what.add_argument(
        "--delete",
        action="store_const",
        const="queue",
        dest="what",
        help="delete the queue; its workers end, and a later one gets all stored messages again",
    )
    purge.add_argument("--yes", "-y", action="store_true", help="do not ask, even on a terminal")
    add_connection(purge)
    purge.set_defaults(run=_purge_command, what="open")
    return top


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
    for each in queue.partitions:
        place = f"group {queue.group!r} in partition {each.partition} of stream {queue.stream!r}"
        if each.error:
            output.note(f"the jobs of {place} are not counted: {each.error}")
        if each.limit:
            output.note(f"{place} takes no further jobs: {each.limit}")


async def _retry(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
    try:
        jobs = await client.cluster.retry_dead_jobs(options.stream, options.group)
    except lc.NotFoundError:
        raise _no_queue(options) from None
    output.result(f"{counted(jobs.retried, 'dead job')} sent back", _names(options) | asdict(jobs))
    if jobs.missing:
        output.note(f"the letters of {counted(jobs.missing, 'dead job')} are no longer in their stream")
    if jobs.remaining:
        text = f"the queue has no room for {counted(jobs.remaining, 'more dead job')}"
        raise CommandError(f"{text}: repeat the command when its workers have done some")


def _purge_command(options: argparse.Namespace) -> int:
    queue = f"group {plain(options.group)} in stream {plain(options.stream)}"
    question = {
        "open": f"Drop all jobs of {queue} that are waiting, delayed or in progress?",
        "dead": f"Drop the dead jobs of {queue}?",
        "queue": f"Delete the queue of {queue}? A later worker gets all stored messages again.",
    }
    refusal = confirm(options, question[options.what], "dropped")
    return run(options, _purge, short=True) if refusal is None else refusal


async def _purge(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
    try:
        purged = await client.cluster.purge_queue(options.stream, options.group, options.what)
    except lc.NotFoundError:
        raise _no_queue(options) from None
    deleted = options.what == "queue"
    text = f"{counted(purged, _PURGED[options.what])} dropped{', and the queue is deleted' * deleted}"
    output.result(text, _names(options) | {"purged": purged, "deleted": deleted})


def _names(options: argparse.Namespace) -> dict[str, object]:
    return {"stream": options.stream, "group": options.group}


def _no_queue(options: argparse.Namespace) -> CommandError:
    whose = f" of group {options.group!r}" if options.group else ""
    text = f"there is no queue{whose} on stream {options.stream!r}; see `liftbridge queue list`"
    return CommandError(text, Exit.NOT_FOUND)
