"""Jobs that kill their workers, among jobs that do not, in one partition and in several."""

from __future__ import annotations

import itertools

import pytest
from queue_leader import Leader, started

from liftbridge.core.queues.delays import SECOND
from liftbridge.core.queues.isolation import RESERVATION_TIME, TRIAL_TIME


class Stream:
    """The leaders of all partitions, and a worker process that is restarted whenever a deadly job kills it.

    A step is 0.1 s. Good jobs take `duration` steps, and deadly ones kill after `fuse` steps.
    """

    def __init__(self, partitions, jobs, deadly, concurrency, duration=8, fuse=2):
        self.leaders = [self._leader(number, partitions, jobs) for number in range(partitions)]
        self.deadly, self.concurrency, self.duration, self.fuse = deadly, concurrency, duration, fuse
        self.done, self.crashes = [], 0
        self._start_worker()

    @staticmethod
    def _leader(number, partitions, jobs):
        leader = Leader(jobs)
        leader.queue.isolation.partition, leader.queue.isolation.partitions = number, partitions
        return leader

    def _open(self, leader, working=()):
        return leader.open(
            f"w{self.crashes}", 0, lease_ms=1000, max_deliver=2, retry_delay_ms=100, working=working
        )

    def _start_worker(self):
        self.calls = [self._open(leader) for leader in self.leaders]
        self.running = {}  # steps so far, by partition and offset

    def change_leader(self, number):
        old = self.leaders[number]
        working = [
            job
            for where, offset in self.running
            if where == number
            for job in started(offset, delivery=old.queue.state.jobs.failures(offset) + 1)
        ]
        new = self.leaders[number] = old.successor()
        new.queue.isolation.partition, new.queue.isolation.partitions = number, len(self.leaders)
        self.calls[number] = self._open(new, working)

    def step(self):
        for number, (leader, call) in enumerate(zip(self.leaders, self.calls, strict=True)):
            leader.send(call, credit=call.worker.held + self.concurrency - len(self.running))
            offsets = leader.deliver().get(call.worker.id, [])
            self.running |= {(number, offset): 0 for offset in offsets}
            leader.send(call, start=offsets)
            leader.write()
            leader.wait(0.1)
        for leader in self.leaders:
            asking = leader.queue.isolation
            polled, others = asking.poll(), (each for each in self.leaders if each is not leader)
            answers = [
                each.queue.isolation.answer(asking.partition, polled, each.now.steady) for each in others
            ]
            asking.record_answers(polled, set(itertools.chain(*answers)))
        self.running = {job: steps + 1 for job, steps in self.running.items()}
        if any(steps >= self.fuse for job, steps in self.running.items() if job in self.deadly):
            for leader, call in zip(self.leaders, self.calls, strict=True):
                leader.queue.disconnect(call)
            self.crashes += 1
            self._start_worker()
        for job in [
            job for job, steps in self.running.items() if steps >= self.duration and job not in self.deadly
        ]:
            leader = self.leaders[job[0]]
            assert leader.queue.state.jobs.failures(job[1]) == 0
            leader.send(self.calls[job[0]], done=[job[1]])
            leader.write()
            del self.running[job]
            self.done.append(job)

    def dead(self):
        return {
            (number, offset)
            for number, each in enumerate(self.leaders)
            for offset in each.queue.state.jobs.dying
        }

    def finish(self, changes_every=0):
        total = sum(leader.queue.end for leader in self.leaders)
        for step in range(1, 20_000):
            self.step()
            if changes_every and not step % changes_every:
                self.change_leader(step // changes_every % len(self.leaders))
            if len(self.done) + len(self.dead()) == total:
                break
        assert (self.dead(), len(set(self.done))) == (self.deadly, total - len(self.deadly))


@pytest.mark.parametrize(
    ("partitions", "jobs", "concurrency", "crashes"),
    [(1, 4, 1, 2), (1, 4, 4, 3), (1, 300, 256, 6), (4, 1, 4, 3)],
)
def test_only_the_guilty_job_uses_up_its_deliveries(partitions, jobs, concurrency, crashes):
    stream = Stream(partitions, jobs, {(partitions - 1, min(2, jobs - 1))}, concurrency)
    stream.finish()
    assert stream.crashes == crashes


@pytest.mark.slow
@pytest.mark.parametrize("changes_every", [0, 37, 53])
@pytest.mark.parametrize("partitions", [1, 3])
def test_several_guilty_jobs_are_found_while_leaders_change(partitions, changes_every):
    deadly = {(number, offset) for number in range(partitions) for offset in range(number, 40, 9)}
    Stream(partitions, 40, deadly, 16).finish(changes_every)


def test_job_that_kills_later_than_the_first_trial_lasts_is_found():
    steps = TRIAL_TIME * 10 // SECOND
    Stream(2, 2, {(1, 0)}, 4, duration=3 * steps, fuse=2 * steps).finish()


def crashed(count, end):
    """A leader whose worker has died with the first jobs."""
    leader = Leader(end)
    call = leader.open("dead", count, lease_ms=1000)
    leader.send(call, start=leader.deliver()["dead"])
    leader.wait(2.2)
    return leader


def test_suspect_that_hangs_keeps_its_worker_for_a_limited_time():
    leader = crashed(1, 3)
    call = leader.open("w")
    assert leader.deliver() == {"w": [0]}
    leader.wait(TRIAL_TIME / SECOND - 0.1, call)
    assert not leader.deliver()
    leader.wait(0.2, call)
    assert leader.deliver() == {"w": [1, 2]}


def test_half_of_the_workers_continue_with_other_jobs():
    leader = crashed(4, 6)
    for name in "abcd":
        leader.open(name)
    assert sorted(leader.deliver().values()) == [[0], [1], [4], [5]]


def test_reservation_of_a_partition_that_stops_polling_ends():
    leader = Leader(1)
    leader.queue.isolation.answer(1, {"w": True}, leader.now.steady)
    call = leader.open("w")
    assert not leader.deliver()
    leader.wait(RESERVATION_TIME / SECOND + 0.1, call)
    assert leader.deliver() == {"w": [0]}
