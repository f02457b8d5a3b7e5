"""Work queues: their jobs, and how the numbers have developed while somebody watched.

Tests: tests/console/test_console_queues.py.
"""

from __future__ import annotations

import time
from dataclasses import asdict

import anyio

from liftbridge.client import QueueDescription, QueuePartition
from liftbridge.console.answers import RefusedError, milliseconds
from liftbridge.console.groups import FRESH_SECONDS
from liftbridge.console.history import ManySeries
from liftbridge.console.watch import Watch

_STATES = ("waiting", "in_progress", "delayed", "dead")
_OPEN_JOBS = 50


class Queues:
    """What was seen of the queues last."""

    def __init__(self, watch: Watch) -> None:
        self._watch = watch
        self._found: dict[tuple[str, str], QueueDescription] = {}
        self._stale_at = 0.0
        self._turn = anyio.Lock()
        self._history = ManySeries(_STATES)

    async def _latest(self, *, fresh: bool = False) -> dict[tuple[str, str], QueueDescription]:
        """The queues by stream and group. Raises LiftbridgeError when the server does not tell them."""
        async with self._turn:
            begun = time.monotonic()
            if fresh or begun >= self._stale_at:
                queues = await self._watch.client.cluster.queues()
                self._found = {(each.stream, each.group): each for each in queues}
                took = time.monotonic() - begun
                self._stale_at = begun + took + max(FRESH_SECONDS, 10 * took)
                self._history.add(time.time(), {name: _point(each) for name, each in self._found.items()})
            return self._found

    def forget(self) -> None:
        """Something was changed: ask again."""
        self._stale_at = 0.0

    async def list_document(self, search: str, first: int, count: int) -> dict[str, object]:
        """A part of the list, those with the most waiting jobs first."""
        found, words = await self._latest(), search.lower().split()
        rows = [queue for name, queue in found.items() if all(w in "\n".join(name).lower() for w in words)]
        rows.sort(key=lambda queue: -queue.waiting)
        return {"found": len(rows), "all": len(found), "rows": [_row(each) for each in rows[first:][:count]]}

    async def document(self, stream: str, group: str, first: int, count: int) -> dict[str, object]:
        name = stream, group
        queue = (await self._latest()).get(name) or (await self._latest(fresh=True)).get(name)
        if queue is None:
            text = f"there is no queue of group {group!r} on stream {stream!r}"
            raise RefusedError(404, text, "The first worker creates it.")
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
                for partition, job in jobs[:_OPEN_JOBS]
            ],
            "history": self._history.document(name),
        }


def _point(queue: QueueDescription) -> dict[str, float | None]:
    known = not any(each.error for each in queue.partitions)
    return {state: getattr(queue, state) if known else None for state in _STATES}


def _counts(jobs: QueueDescription | QueuePartition) -> dict[str, object]:
    return {name: getattr(jobs, name) for name in (*_STATES, "done", "deliveries_per_job")} | {
        "workers": len(jobs.workers),
        "oldest": milliseconds(jobs.oldest_timestamp),
    }


def _row(queue: QueueDescription) -> dict[str, object]:
    same = ("stream", "group", "dead_stream", "dead_letters", "max_deliver", "removed")
    problems = [
        f"The jobs of partition {each.partition} are not counted: {each.error}"
        if each.error
        else f"Partition {each.partition} takes no further jobs: {each.limit}"
        for each in queue.partitions
        if each.error or each.limit
    ]
    known = not all(each.error for each in queue.partitions)
    return (
        _counts(queue)
        | {name: getattr(queue, name) for name in same}
        | {"known": known, "problems": problems}
    )
