"""Finds the job that kills its workers, so that the jobs that ran beside it keep their deliveries.

When a worker dies with several jobs, all of them become suspects. Suspects run in trials: a worker gets no
other jobs, finishes those that it holds, and then gets a batch of suspects. If it dies again, those of the
batch are tried in smaller batches, until the guilty job is alone.

Workers take no part in this. A worker holds jobs of all partitions, so the leader with a trial polls the
leaders of the other partitions. Each poll reserves the worker there for a short time, and reports whether it
still has jobs. If two partitions want the same worker, a trial that has begun wins, and otherwise the lower
partition.

A job may run for hours or hang, so each phase of a trial has a time limit. It grows with the crashes of the
suspect, so a job that kills its worker late is found too.

Invariants:
- A worker that is on trial, here or in another partition, gets no ordinary jobs.
- A batch counts as isolated only if the worker had nothing else at its start and at every poll since.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field

from liftbridge.core.queues.jobs import Job
from liftbridge.core.queues.state import QueueState, Worker
from liftbridge.util.quantities import SECOND

# After a crash, the jobs of the worker are divided into this many batches.
BATCHES = 4
# The limit of each phase after the first crash of a job. Each further crash multiplies it by four.
TRIAL_TIME = 30 * SECOND
# How long a poll of another partition reserves a worker.
RESERVATION_TIME = 3 * SECOND


@dataclass(eq=False, slots=True)
class Trial:
    """A worker that gets suspects only.

    Attributes:
        deadline: the steady time at which the current phase ends.
        begun: false while it waits for the worker to finish its other jobs.
        quiet: whether the last poll found no jobs of the worker in other partitions.
        isolated: whether the worker has had nothing but the current batch.
        batch, size: the suspects that it has got so far, and how many it may get.
    """

    worker: Worker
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


class Isolation:
    """The trials of a queue in one partition. Times are steady.

    Arguments:
        changed: called for a worker when `excludes` may have changed.

    Attributes:
        partition, partitions: the number of this partition, and how many the stream has. Set by the caller.
    """

    def __init__(self, state: QueueState, changed: Callable[[Worker], None], now: int) -> None:
        self.partition, self.partitions = 0, 1
        self.trials: dict[Worker, Trial] = {}
        self._state, self._jobs, self._changed = state, state.jobs, changed
        self._reserved: dict[int, tuple[set[str], int]] = {}  # by other partitions: workers, and until when
        for worker in state.workers.values():  # continue the trials of the last leader
            tracked = {offset: self._jobs.tracked.get(offset) for offset in worker.started}
            if suspects := {offset: job for offset, job in tracked.items() if job and job.crashes}:
                deadline = now + max(map(_time_limit, suspects.values()))
                self.trials[worker] = Trial(worker, deadline, begun=True, batch=set(suspects))

    def excludes(self, worker: Worker) -> bool:
        """Whether a worker may get no ordinary jobs."""
        return worker in self.trials or any(worker.id in names for names, _ in self._reserved.values())

    def had_nothing_else(self, worker: Worker) -> bool:
        """Whether a worker certainly had no jobs of other partitions."""
        trial = self.trials.get(worker)
        return self.partitions == 1 or (trial is not None and trial.isolated)

    def end(self, worker: Worker) -> None:
        """End the trial of a worker, if it has one."""
        if self.trials.pop(worker, None) is not None:
            self._changed(worker)

    # -- trials ------------------------------------------------------------------------------------------

    def advance(self, hungry: Collection[Worker], now: int) -> None:
        """End trials, begin batches, and put more of the workers that can take jobs on trial."""
        suspects = [] if self._state.paused else self._jobs.suspects
        first = self._jobs.tracked[suspects[0]] if suspects else None
        for trial in list(self.trials.values()):
            self._advance(trial, first, now)
        if first is None:
            return
        # Half of the workers continue with other jobs.
        free = max(1, len(self._state.workers) // 2) - len(self.trials)
        needed = -(-len(suspects) // first.batch) - sum(not each.is_running for each in self.trials.values())
        for _ in range(min(free, needed, len(hungry))):
            worker = min(hungry, key=lambda each: each.held)
            trial = self.trials[worker] = Trial(worker, now + _time_limit(first))
            self._changed(worker)
            self._advance(trial, first, now)

    def _advance(self, trial: Trial, first: Job | None, now: int) -> None:
        worker = trial.worker
        is_present = worker.call is not None and worker.active
        if trial.is_running:
            if is_present and now > trial.deadline:  # an absent one may have died, and needs its verdict
                self.end(worker)
        elif first is None or not is_present:
            self.end(worker)
        elif trial.begun and not trial.batch:
            trial.size = first.batch
            if now > trial.deadline:  # it asks for no jobs
                self.end(worker)
        else:
            isolated = not worker.held and (trial.quiet or self.partitions == 1)
            if isolated or trial.begun or now > trial.deadline:
                trial.begun, trial.isolated = True, isolated
                trial.batch, trial.size, trial.deadline = set(), first.batch, now + _time_limit(first)

    def next_batch(self, written: int) -> tuple[Trial, list[int]] | None:
        """Return a trial whose worker can take suspects after the write `written`, and those that it gets."""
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
        """Return the workers on trial, each with whether its trial has begun."""
        return {worker.id: trial.begun for worker, trial in self.trials.items()}

    def note_answers(self, polled: Collection[str], busy: Collection[str]) -> None:
        """All other partitions have answered a poll. `busy` are the workers that may have jobs there."""
        for worker, trial in self.trials.items():
            if worker.id in polled:
                trial.quiet = worker.id not in busy
                trial.isolated &= trial.quiet

    def answer(self, partition: int, polled: dict[str, bool], now: int) -> list[str]:
        """Reserve workers for another partition, in place of its earlier ones. Returns the busy ones."""
        before, _ = self._reserved.pop(partition, (set(), 0))
        if polled:
            self._reserved[partition] = set(polled), now + RESERVATION_TIME
        for worker, trial in list(self.trials.items()):
            if worker.id in polled and not trial.begun and (polled[worker.id] or partition < self.partition):
                self.end(worker)
        workers = self._note_changed(before | polled.keys())
        return [
            worker.id
            for worker in workers
            if worker.id in polled
            and (worker.held or worker.lost_reserve or worker.inherited or worker in self.trials)
        ]

    def expire(self, now: int) -> None:
        """End the reservations that were not renewed."""
        for partition, (names, until) in list(self._reserved.items()):
            if now > until:
                del self._reserved[partition]
                self._note_changed(names)

    def _note_changed(self, names: Iterable[str]) -> list[Worker]:
        workers = [self._state.workers[name] for name in sorted(names) if name in self._state.workers]
        for worker in workers:
            self._changed(worker)
        return workers


def _time_limit(job: Job) -> int:
    return TRIAL_TIME << 2 * min(job.crashes - 1, 10)
