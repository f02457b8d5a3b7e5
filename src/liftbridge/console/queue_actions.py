"""The console's actions on work queues. `ACTIONS` in `actions.py` registers them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Literal

from liftbridge import client as lc
from liftbridge.admin.command_line import CommandLine, Flags, flag, switch
from liftbridge.admin.streams.removal import PlanOutdatedError, has_outgrown
from liftbridge.console.arguments import ActionArguments
from liftbridge.console.plans import ActionPlan, Document
from liftbridge.console.responses import ApiError
from liftbridge.console.wording import counted
from liftbridge.util.quantities import INT64_MAX


def command(
    action: str, more: Callable[[ActionArguments], Flags] = lambda _: ()
) -> Callable[[ActionArguments], CommandLine]:
    """Return the command line builder for a queue action. `more` supplies additional flags."""
    return lambda given: CommandLine(
        action, (given.text("stream"),), flag("--group", given.text("group")) + more(given)
    )


def purge_flags(given: ActionArguments) -> Flags:
    what = _purged(given)
    return switch(f"--{what}", what != "open") + switch("--yes")


def job_flags(given: ActionArguments) -> Flags:
    partition, offset = _job(given)
    return flag("--partition", partition) + flag("--offset", offset)


async def plan_retry(client: lc.Client, given: ActionArguments) -> ActionPlan:
    return await _plan_for_jobs(client, given, "dead", _retry_dead_jobs)


async def plan_purge(client: lc.Client, given: ActionArguments) -> ActionPlan:
    return await _plan_for_jobs(client, given, _purged(given), _purge)


async def _plan_for_jobs(
    client: lc.Client,
    given: ActionArguments,
    what: Literal["open", "dead", "lost"],
    run: Callable[[lc.Client, ActionArguments], Awaitable[Document]],
) -> ActionPlan:
    """Plan a change of all jobs of one kind. The server takes no limit, so they are counted again."""
    stream, group = _queue(given)

    async def count() -> int:
        for queue in await client.cluster.queues(stream, group):
            if error := next((each.error for each in queue.partitions if each.error), ""):
                raise ApiError(409, f"the jobs cannot be counted: {error}", "Try again in a moment.")
            open_jobs = queue.waiting + queue.in_progress + queue.delayed
            return {"open": open_jobs, "dead": queue.dead, "lost": queue.lost}[what]
        raise ApiError(404, f"stream {stream!r} has no queue {group!r}", "It may have been deleted.")

    shown = await count()

    async def carry_out() -> Document:
        if has_outgrown(shown, await count()):
            raise PlanOutdatedError("there are more jobs than were shown")
        return await run(client, given)

    return ActionPlan({"jobs": shown}, carry_out)


async def _retry_dead_jobs(client: lc.Client, given: ActionArguments) -> Document:
    jobs = await client.cluster.retry_dead_jobs(*_queue(given))
    done = f"{counted(jobs.retried, 'dead job')} sent back"
    if jobs.remaining:
        done += f"; the queue has no room for {jobs.remaining:,} more now"
    if jobs.missing:
        done += f"; the dead letters of {jobs.missing:,} are gone"
    return {"done": done}


async def _purge(client: lc.Client, given: ActionArguments) -> Document:
    what = _purged(given)
    purged = await client.cluster.purge_queue(*_queue(given), what)
    return {"done": "The lost jobs are dismissed" if what == "lost" else f"{counted(purged, 'job')} dropped"}


async def retry_job(client: lc.Client, given: ActionArguments) -> Document:
    partition, offset = _job(given)
    before = await client.cluster.retry_job(*_queue(given), offset, partition=partition)
    _check_was_open(before, given)
    if before in (lc.JobState.DEAD, lc.JobState.DELAYED):
        return {"done": f"Job {partition}/{offset} sent back"}
    return {"done": f"Job {partition}/{offset} is already {before.value.replace('_', ' ')}"}


async def drop_job(client: lc.Client, given: ActionArguments) -> Document:
    partition, offset = _job(given)
    _check_was_open(await client.cluster.drop_job(*_queue(given), offset, partition=partition), given)
    return {"done": f"Job {partition}/{offset} dropped"}


async def pause(client: lc.Client, given: ActionArguments) -> Document:
    held = await client.cluster.pause_queue(*_queue(given))
    finishing = f"; its workers finish the {counted(held, 'job')} that they hold" if held else ""
    return {"done": f"The queue is paused{finishing}"}


async def resume(client: lc.Client, given: ActionArguments) -> Document:
    await client.cluster.resume_queue(*_queue(given))
    return {"done": "The queue is resumed"}


def _queue(given: ActionArguments) -> tuple[str, str]:
    return given.text("stream"), given.text("group")


def _job(given: ActionArguments) -> tuple[int, int]:
    return given.integer("partition"), given.integer("offset", maximum=INT64_MAX)


def _purged(given: ActionArguments) -> Literal["open", "dead", "lost"]:
    return "dead" if given.switch("dead") else "lost" if given.switch("lost") else "open"


def _check_was_open(before: lc.JobState, given: ActionArguments) -> None:
    if before is lc.JobState.FINISHED:
        text = "job {}/{} is neither open nor dead, so it is no longer in the queue".format(*_job(given))
        raise ApiError(404, text, "It may have been done, dropped or erased meanwhile.")
