"""The work queue pages: job counts, and their history while a page is open."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator
from dataclasses import asdict

import anyio

from liftbridge.admin.command_line import CommandLine, flag
from liftbridge.admin.health import HealthFinding
from liftbridge.client import Client, LiftbridgeError, QueueDescription, QueuePartition
from liftbridge.console.cache import CachedValue
from liftbridge.console.history import KeyedTimeSeries
from liftbridge.console.message_model import PREVIEW_BYTES, message_document
from liftbridge.console.messages import READ_TIMEOUT
from liftbridge.console.poller import ClusterPoller
from liftbridge.console.responses import ApiError, milliseconds, to_api_error
from liftbridge.console.search import SearchText
from liftbridge.console.wording import counted
from liftbridge.protocol.names import DEAD_LETTER_HEADER, DEAD_LETTER_SUFFIX

_STATES = ("waiting", "in_progress", "delayed", "dead")
_MAX_OPEN_JOBS = 50
_MAX_NAMED_QUEUES = 20
_OVERVIEW_TIMEOUT = 0.5  # seconds that the overview waits for fresh job counts
MAX_DEAD_JOBS = 1000


class WorkQueueCache:
    """A short-lived cache of the cluster's work queues, with the history of their job counts."""

    def __init__(self, poller: ClusterPoller) -> None:
        self._poller = poller
        self._queues = CachedValue(self._fetch)
        self._history = KeyedTimeSeries(_STATES)
        self._notes: list[HealthFinding] = []
        self._poll_requested = anyio.Event()
        self._polled = anyio.Event()

    async def run(self) -> None:
        """Fetch the queue warnings in the background, so that a failed server cannot delay the overview."""
        while True:
            await self._poll_requested.wait()
            try:
                self._notes = list(_notes_on((await self._queues.get()).values()))
            except (LiftbridgeError, ApiError):  # the queues page shows the error
                self._notes = []
            self._polled.set()
            self._poll_requested = anyio.Event()
            self._polled = anyio.Event()

    async def notes(self) -> list[HealthFinding]:
        """Return the overview page's warnings about dead jobs, queues without workers and paused queues."""
        self._poll_requested.set()
        with anyio.move_on_after(_OVERVIEW_TIMEOUT):
            await self._polled.wait()
        return self._notes

    async def _fetch(self) -> dict[tuple[str, str], QueueDescription]:
        """Return the queues keyed by (stream, group). Raises LiftbridgeError."""
        found = {(each.stream, each.group): each for each in await self._poller.client.cluster.queues()}
        self._history.add(time.time(), {name: _point(each) for name, each in found.items()})
        return found

    def invalidate(self) -> None:
        """Mark the cache as stale after a change."""
        self._queues.invalidate()

    async def list_document(self, search: str, first: int, count: int) -> dict[str, object]:
        """Return a page of the queue list, sorted by descending number of waiting jobs."""
        found = await self._queues.get()
        text = SearchText(search)
        rows = [queue for name, queue in found.items() if text.words_occur_in(*name)]
        rows.sort(key=lambda queue: -queue.waiting)
        return {"found": len(rows), "all": len(found), "rows": [_row(each) for each in rows[first:][:count]]}

    async def document(self, stream: str, group: str, first: int, count: int) -> dict[str, object]:
        name = stream, group
        queue = (await self._queues.get()).get(name) or (await self._queues.get(fresh=True)).get(name)
        if queue is None:
            text = f"there is no queue of group {group!r} on stream {stream!r}"
            raise ApiError(404, text, "The first worker creates it.")
        jobs = [(each.partition, job) for each in queue.partitions for job in each.open_jobs]
        jobs.sort(key=lambda each: -each[1].deliveries)
        return {
            "queue": _row(queue),
            "found": len(queue.partitions),
            "partitions": [
                _counts(each) | {"partition": each.partition, "known": not each.error}
                for each in queue.partitions[first:][:count]
            ],
            "jobs": [
                asdict(job) | {"partition": partition, "due": milliseconds(job.due)}
                for partition, job in jobs[:_MAX_OPEN_JOBS]
            ],
            "history": self._history.document(name),
        }


async def dead_jobs_document(client: Client, stream: str, group: str, count: int) -> dict[str, object]:
    """Return the oldest `count` dead jobs of a queue, with the beginnings of their keys and values.

    Those come from the dead letters, which need another permission. `problem` says why any are missing.
    """
    jobs = await client.cluster.dead_jobs(stream, group, limit=count)
    rows = {job.letter: asdict(job) | {"died": milliseconds(job.died)} for job in jobs}
    problem = await _add_contents(client, stream + DEAD_LETTER_SUFFIX, group, rows) if rows else ""
    return {"jobs": list(rows.values()), "problem": problem}


async def _add_contents(client: Client, stream: str, group: str, rows: dict[int, dict[str, object]]) -> str:
    """Add keys and values to rows, by the offsets of their dead letters. Returns why that failed, or ""."""
    of_group = {f"{DEAD_LETTER_HEADER}Group": group.encode()}
    with anyio.move_on_after(READ_TIMEOUT):
        try:
            async with client.subscribe(
                stream, 0, start=min(rows), stop=max(rows), headers=of_group
            ) as letters:
                async for letter in letters:
                    if letter.offset in rows:
                        shown = message_document(letter, PREVIEW_BYTES)
                        rows[letter.offset] |= {"key": shown["key"], "value": shown["value"]}
        except LiftbridgeError as error:
            return str(to_api_error(error))
        return ""
    return f"stream {stream!r} was not read within {READ_TIMEOUT:g} seconds"


def _notes_on(queues: Collection[QueueDescription]) -> Iterator[HealthFinding]:
    """Yield findings for queues that need attention even though the cluster is healthy."""
    if dead := sorted((each for each in queues if each.dead), key=lambda each: -each.dead):
        title = f"{counted(sum(each.dead for each in dead), 'dead job')} in {counted(len(dead), 'queue')}"
        advice = "Open a queue to see why they failed, and to retry or drop them."
        yield _queue_finding("dead-jobs", title, advice, dead, "queue dead")
    unserved = [
        each
        for each in queues
        if each.waiting and not (each.workers or each.paused or any(part.error for part in each.partitions))
    ]
    if unserved:
        unserved.sort(key=lambda each: -each.waiting)
        waiting = counted(sum(each.waiting for each in unserved), "waiting job")
        title = f"{counted(len(unserved), 'queue')} without workers, with {waiting}"
        yield _queue_finding(
            "no-workers", title, "Start a worker, or delete a queue that is no longer used.", unserved
        )
    if paused := [each for each in queues if each.paused]:
        advice = "The workers get no jobs until the queue is resumed:"
        yield _queue_finding(
            "paused-queues", counted(len(paused), "paused queue"), advice, paused, "queue resume"
        )


def _queue_finding(
    key: str, title: str, advice: str, queues: list[QueueDescription], action: str = ""
) -> HealthFinding:
    command = CommandLine(action, (queues[0].stream,), flag("--group", queues[0].group)) if action else None
    named = tuple((each.stream, each.group) for each in queues[:_MAX_NAMED_QUEUES])
    return HealthFinding(key, "note", title, advice=advice, command=command, queues=named)


def _point(queue: QueueDescription) -> dict[str, float | None]:
    known = not any(each.error for each in queue.partitions)
    return {state: getattr(queue, state) if known else None for state in _STATES}


def _counts(jobs: QueueDescription | QueuePartition) -> dict[str, object]:
    return {name: getattr(jobs, name) for name in (*_STATES, "done", "deliveries_per_job")} | {
        "workers": len(jobs.workers),
        "oldest": milliseconds(jobs.oldest_timestamp),
    }


def _row(queue: QueueDescription) -> dict[str, object]:
    same = (
        "stream",
        "group",
        "dead_stream",
        "dead_letters",
        "max_deliver",
        "removed",
        "lost",
        "paused",
        "ordered",
    )
    problems = [
        f"The jobs of partition {each.partition} are not counted: {each.error}"
        if each.error
        else f"Partition {each.partition} is blocked, and takes no further jobs: {each.limit}"
        for each in queue.partitions
        if each.error or each.limit
    ]
    known = not all(each.error for each in queue.partitions)
    return (
        _counts(queue)
        | {name: getattr(queue, name) for name in same}
        | {"known": known, "problems": problems}
    )
