"""Finds the job that crashes its workers, so that the jobs running beside it do not use up their deliveries.

When a worker dies while running several jobs, all of them become suspects. Suspects run in trials: a worker
gets no new ordinary jobs, finishes those it holds, and then gets a batch of suspects. If it dies again, the
batch is split into smaller ones, until the crashing job runs alone.

Workers are unaware of this. Since a worker holds jobs from all partitions, the leader that runs a trial polls
the leaders of the other partitions. Each poll reserves the worker there for a short time, and reports whether
it still holds jobs. If two partitions want the same worker, a trial that has already begun wins, and
otherwise the lower partition does.

A job may run for hours or hang, so each phase of a trial has a timeout. The timeout grows with the suspect's
crash count, so that a job that crashes its worker late is found too.

Invariants:
- A worker that is in a trial, in this or another partition, gets no ordinary jobs.
- A batch counts as isolated only if the worker held no other job at its start and at every poll since.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field

from liftbridge.core.queues.jobs import TrackedJob
from liftbridge.core.queues.state import QueueState, WorkerState
from liftbridge.util.quantities import SECOND

# When a worker crashes, its jobs are retried in this many separate batches to find the one that caused it.
BATCHES = 4
# The timeout for each phase of isolating a suspect job: draining the worker, then running the job. It applies
# after the job's first crash, and is multiplied by four for each further crash.
TRIAL_TIME = 30 * SECOND
# How long a worker gets no jobs from this partition after another partition has asked to isolate it.
RESERVATION_TIME = 3 * SECOND


@dataclass(eq=False, slots=True)
class WorkerIsolationPeriod:
    """A period in which one worker gets only jobs that are suspected of crashing workers.

    Attributes:
        deadline: the monotonic time at which the current phase ends.
        begun: false while the worker is still finishing its other jobs.
        quiet: whether the last poll found that the worker holds no jobs in other partitions.
        isolated: whether the worker has held nothing but the current batch.
        batch, size: the suspects assigned so far, and the maximum size of the batch.
    """

    worker: WorkerState
    deadline: int
    begun: bool = False
    quiet: bool = False
    isolated: bool = False
    batch: set[int] = field(default_factory=set)
    size: int = 0

    @property
    def is_running(self) -> bool:
        """Whether the worker holds a job of the batch."""
        return not (self.batch.isdisjoint(self.worker.started) and self.batch.isdisjoint(self.worker.reserve))


class PoisonJobIsolator:
    """Finds jobs that crash workers, by running suspect jobs in "trials" on otherwise idle workers.

    There is one instance per queue and partition. All times are monotonic.

    `changed` is called for a worker whenever the result of `excludes` may have changed. The caller sets
    `partition` and `partitions` to this partition's number and the stream's partition count.
    """

    def __init__(self, state: QueueState, changed: Callable[[WorkerState], None], now: int) -> None:
        self.partition = 0
        self.partitions = 1
        self.trials: dict[WorkerState, WorkerIsolationPeriod] = {}
        self._state = state
        self._jobs = state.jobs
        self._changed = changed
        # For each other partition: the workers that it is isolating, and when that request expires.
        self._reserved: dict[int, tuple[set[str], int]] = {}
        for worker in state.workers.values():  # keep isolating workers that already run suspect jobs
            tracked = {offset: self._jobs.tracked.get(offset) for offset in worker.started}
            if suspects := {offset: job for offset, job in tracked.items() if job and job.crashes}:
                deadline = now + max(map(_time_limit, suspects.values()))
                self.trials[worker] = WorkerIsolationPeriod(worker, deadline, begun=True, batch=set(suspects))

    def excludes(self, worker: WorkerState) -> bool:
        """Return whether a worker is set aside for testing suspect jobs, and so gets no ordinary jobs."""
        return worker in self.trials or any(worker.id in names for names, _ in self._reserved.values())

    def had_nothing_else(self, worker: WorkerState) -> bool:
        """Return whether a worker certainly held no jobs from other partitions."""
        trial = self.trials.get(worker)
        return self.partitions == 1 or (trial is not None and trial.isolated)

    def end(self, worker: WorkerState) -> None:
        if self.trials.pop(worker, None) is not None:
            self._changed(worker)

    # -- trials ------------------------------------------------------------------------------------------

    def advance(self, available: Collection[WorkerState], now: int) -> None:
        """Advance the trials, in which isolated workers run the jobs suspected of crashing workers.

        Ends finished trials, begins new batches of suspects, and starts trials on more `available` workers.
        """
        suspects = [] if self._state.paused else self._jobs.suspects
        first = self._jobs.tracked[suspects[0]] if suspects else None
        for trial in list(self.trials.values()):
            self._advance(trial, first, now)
        if first is None:
            return
        # Use at most half of the workers for trials, so that ordinary jobs keep running.
        free = max(1, len(self._state.workers) // 2) - len(self.trials)
        needed = -(-len(suspects) // first.batch) - sum(not each.is_running for each in self.trials.values())
        for _ in range(min(free, needed, len(available))):
            worker = min(available, key=lambda each: each.held)
            trial = self.trials[worker] = WorkerIsolationPeriod(worker, now + _time_limit(first))
            self._changed(worker)
            self._advance(trial, first, now)

    def _advance(self, trial: WorkerIsolationPeriod, first: TrackedJob | None, now: int) -> None:
        worker = trial.worker
        is_present = worker.call is not None and worker.active
        if trial.is_running:
            # Do not time out the trial of a disconnected worker. If the worker has crashed, the trial is the
            # evidence that it was running only the suspect jobs.
            if is_present and now > trial.deadline:
                self.end(worker)
        elif first is None or not is_present:
            self.end(worker)
        elif trial.begun and not trial.batch:
            trial.size = first.batch
            if now > trial.deadline:  # the worker is not asking for jobs
                self.end(worker)
        else:
            isolated = not worker.held and (trial.quiet or self.partitions == 1)
            if isolated or trial.begun or now > trial.deadline:
                trial.begun = True
                trial.isolated = isolated
                trial.batch, trial.size, trial.deadline = set(), first.batch, now + _time_limit(first)

    def next_batch(self, written: int) -> tuple[WorkerIsolationPeriod, list[int]] | None:
        """Choose suspect jobs for an isolated worker that has room, and return its trial and those jobs.

        `written` is the number of the last completed write of the queue state.
        """
        for worker, trial in self.trials.items():
            count = min(trial.size - len(trial.batch), worker.room if worker.is_known(written) else 0)
            chosen = []
            for offset in self._jobs.suspects[: max(0, count)]:
                if self._jobs.tracked[offset].batch < trial.size:
                    break
                chosen.append(offset)
            if chosen:
                return trial, chosen
        return None

    # -- other partitions --------------------------------------------------------------------------------

    def poll(self) -> dict[str, bool]:
        """Map the id of each worker being isolated here to whether it has begun to get suspect jobs.

        The caller sends this to the other partitions' leaders, so that they give those workers no jobs.
        """
        return {worker.id: trial.begun for worker, trial in self.trials.items()}

    def record_answers(self, polled: Collection[str], busy: Collection[str]) -> None:
        """Record which of the `polled` workers may still hold jobs in other partitions (`busy`)."""
        for worker, trial in self.trials.items():
            if worker.id in polled:
                trial.quiet = worker.id not in busy
                trial.isolated &= trial.quiet

    def answer(self, partition: int, polled: dict[str, bool], now: int) -> list[str]:
        """Stop giving jobs to the `polled` workers, which another partition wants to isolate.

        Returns the ids of those that may still hold jobs in this partition.
        """
        before, _ = self._reserved.pop(partition, (set(), 0))
        if polled:
            self._reserved[partition] = set(polled), now + RESERVATION_TIME
        for worker, trial in list(self.trials.items()):
            if worker.id in polled and not trial.begun and (polled[worker.id] or partition < self.partition):
                self.end(worker)
        workers = self._update_workers(before | polled.keys())
        return [
            worker.id
            for worker in workers
            if worker.id in polled
            and (worker.held or worker.lost_reserve or worker.inherited or worker in self.trials)
        ]

    def expire(self, now: int) -> None:
        """Release the workers that another partition had reserved for isolation but no longer asks for."""
        for partition, (names, until) in list(self._reserved.items()):
            if now > until:
                del self._reserved[partition]
                self._update_workers(names)

    def _update_workers(self, names: Iterable[str]) -> list[WorkerState]:
        workers = [self._state.workers[name] for name in sorted(names) if name in self._state.workers]
        for worker in workers:
            self._changed(worker)
        return workers


def _time_limit(job: TrackedJob) -> int:
    return TRIAL_TIME << 2 * min(job.crashes - 1, 10)
