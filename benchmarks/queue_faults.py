"""Whether workers do each job of a queue, and few twice, while they and the servers fail all the time.

    python benchmarks/queue_faults.py [--jobs 200000] [--workers 100] [--seed N]

The stream has three partitions with three replicas. Each worker is a process that does one job at a time
(queue_faults_workers.py). About once a second, one of them is killed, gets SIGTERM, or is frozen for up to
twice its lease. The servers have the faults of exactly_once.py. One job in a thousand is bad: it always
fails, is rejected, or kills its worker. A few good ones block their worker for longer than its lease.

The command ends with 1, and keeps data and logs, if a good job was not done or is a dead letter, a job was
begun after its confirmation, or a bad job is not a dead letter exactly once. Repeated runs of good jobs
should stay near the number of jobs that were interrupted, by a kill or a freeze beyond the lease.

Tests: tests/bench/test_bench_queues.py.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import random
import shutil
import signal
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "tests" / "support"))

from exactly_once import FROZEN, KILLED, NATS_RESTARTED, STOPPED, STUCK, Faults, Result
from exactly_once_systems import STREAM, Liftbridge
from queue_faults_workers import GROUP, Event, Kind, Worker, events_in, value_of
from tables import machine_line, table

from liftbridge.bench import common, machine
from liftbridge.client import sync

PROCESSES = multiprocessing.get_context("forkserver")
PARTITIONS = 3
LOOK_SECONDS = 0.1
STALL_SECONDS = 120.0  # without a job that is finished, after which the run gives up
RARE = 4  # jobs that kill their worker, and as many that block it

NOT_DONE, AFTER_CONFIRMATION, GOOD_DEAD = "not done", "begun after their confirmation", "good, but dead"
NOT_DEAD_ONCE = "bad, and not exactly one dead letter"
WRONG = (NOT_DONE, AFTER_CONFIRMATION, GOOD_DEAD, NOT_DEAD_ONCE, STUCK)
DONE, SEEN_CONFIRMED, BAD = "good jobs done", "confirmations that workers saw", "bad jobs"
REPEATED, INTERRUPTED = "repeated runs of good jobs", "good jobs interrupted by kills and freezes"
WORKER_FAULTS = {
    signal.SIGKILL: "workers killed",
    signal.SIGTERM: "workers stopped",
    signal.SIGSTOP: "workers frozen",
}
FIGURES = (
    *(DONE, SEEN_CONFIRMED, BAD, *WRONG, REPEATED, INTERRUPTED, *WORKER_FAULTS.values()),
    *(KILLED, STOPPED, FROZEN, NATS_RESTARTED, "seconds"),
)


class Fleet:
    """The workers. One that has ended is replaced."""

    def __init__(self, options: argparse.Namespace, addresses: Sequence[str], directory: Path) -> None:
        self._options = options
        self._addresses = addresses
        self._directory = directory
        self._running: list[multiprocessing.process.BaseProcess] = []
        self._thaws: dict[int, float] = {}
        self.files: list[Path] = []
        self.faults: Counter[str] = Counter()

    def run(self, ended: threading.Event) -> None:
        """Keep workers running and have faults hit them, until the event is set."""
        chance, due = random.Random(self._options.seed), time.monotonic() + 1
        try:
            while not ended.wait(LOOK_SECONDS):
                self._running = [process for process in self._running if process.is_alive()]
                while len(self._running) < self._options.workers:
                    self._start()
                self._thaw()
                if time.monotonic() > due:
                    self._fault(chance)
                    due = time.monotonic() + chance.uniform(0, 2)
        finally:
            for process in self._running:
                process.kill()
                process.join()

    def _start(self) -> None:
        number = len(self.files)
        self.files.append(self._directory / f"worker{number}.events")
        self.files[-1].touch()
        worker = Worker(self._addresses, STREAM, self._options.lease, self.files[-1])
        self._running.append(PROCESSES.Process(target=worker.run, args=(number,)))
        self._running[-1].start()

    def _fault(self, chance: random.Random) -> None:
        pid, number = chance.choice(self._running).pid, chance.choice(list(WORKER_FAULTS))
        assert pid is not None
        if number == signal.SIGSTOP:
            self._thaws[pid] = time.monotonic() + chance.uniform(0.1, 2) * self._options.lease
        with suppress(ProcessLookupError):  # a job has just killed it
            os.kill(pid, number)
            self.faults[WORKER_FAULTS[number]] += 1

    def _thaw(self) -> None:
        for process in self._running:
            if process.pid in self._thaws and time.monotonic() > self._thaws[process.pid]:
                del self._thaws[process.pid]
                with suppress(ProcessLookupError):
                    os.kill(process.pid, signal.SIGCONT)


def kinds_of(jobs: int, chance: random.Random) -> list[Kind]:
    """What each job does."""
    bad = [chance.choice([Kind.FAILS, Kind.IS_REJECTED]) for _ in range(max(2, jobs // 1000))]
    rare = min(RARE, max(1, jobs // 10_000))
    special = [*[Kind.KILLS] * rare, *[Kind.BLOCKS] * rare, *bad[rare:]]
    kinds = [Kind.SLEEPS] * jobs
    # Not at the end, where the run would only wait for them.
    for place, kind in zip(chance.sample(range(jobs // 2), len(special)), special, strict=True):
        kinds[place] = kind
    return kinds


def check(
    kinds: Sequence[Kind],
    workers: Iterable[Iterable[tuple[int, int, int]]],
    dead: Counter[int],
    lease: float,
    result: Result,
) -> None:
    """Compare the events of the workers and the dead letters with the jobs."""
    runs: Counter[int] = Counter()
    last_begun: dict[int, int] = {}
    confirmed: dict[int, int] = {}
    ended: set[int] = set()
    for events in workers:
        running: dict[int, int] = {}
        for event, job, when in events:
            if event == Event.BEGUN:
                runs[job] += 1
                running[job] = when
                last_begun[job] = max(when, last_begun.get(job, when))
            elif event == Event.ENDED:
                ended.add(job)
                frozen = when - running.pop(job) > lease * 1e9
                result.counts[INTERRUPTED] += frozen and kinds[job] == Kind.SLEEPS
            else:
                confirmed[job] = min(when, confirmed.get(job, when))
        result.counts[INTERRUPTED] += sum(kinds[job] < Kind.FAILS for job in running)
    result.counts[SEEN_CONFIRMED] = len(confirmed)
    for job, kind in enumerate(kinds):
        if kind >= Kind.FAILS:
            result.counts[BAD] += 1
            if dead[job] != 1:
                result.note(NOT_DEAD_ONCE, f"job {job} has {dead[job]}")
            continue
        result.counts[DONE] += job in ended
        result.counts[REPEATED] += max(0, runs[job] - 1)
        if job not in ended:
            result.note(NOT_DONE, f"job {job}")
        if dead[job]:
            result.note(GOOD_DEAD, f"job {job}")
        if job in confirmed and last_begun[job] > confirmed[job]:
            result.note(AFTER_CONFIRMATION, f"job {job}")


def publish(client: sync.Client, kinds: Sequence[Kind], options: argparse.Namespace) -> None:
    chance = random.Random(options.seed)

    def seconds(kind: Kind) -> float:
        if kind == Kind.BLOCKS:
            return 1.5 * options.lease
        return chance.uniform(0, 2 * options.job_seconds) if chance.random() < options.slow else 0.0

    with client.publisher(STREAM, ack_policy=sync.AckPolicy.ALL, partitioner=sync.RoundRobin()) as publisher:
        publisher.send_batch(value_of(number, kind, seconds(kind)) for number, kind in enumerate(kinds))


def wait_for_the_end(client: sync.Client, ended: threading.Event) -> None:
    """Set the event when the servers know no open job, or the workers make no progress."""
    least, progress = sys.maxsize, time.monotonic()
    try:
        while least and time.monotonic() < progress + STALL_SECONDS and not ended.wait(5 * LOOK_SECONDS):
            with suppress(sync.RpcError):
                for queue in client.cluster.queues(STREAM, GROUP):
                    left = queue.waiting + queue.in_progress + queue.delayed + queue.dead - queue.dead_letters
                    if left < least and not any(each.error for each in queue.partitions):
                        least, progress = left, time.monotonic()
    finally:
        ended.set()


def dead_letters(client: sync.Client) -> Counter[int]:
    name = f"{STREAM}.dead"
    if name not in client.metadata([name]).streams:
        return Counter()
    with client.subscribe(name, all_partitions=True, start="earliest", stop="latest") as letters:
        return Counter(int(letter.value.split()[0]) for letter in letters)


def run(options: argparse.Namespace, directory: Path) -> Result:
    result, ended, chance = Result(), threading.Event(), random.Random(options.seed)
    kinds = kinds_of(options.jobs, chance)
    # Workers are forks of a process that has imported this script. Otherwise each start takes a second.
    os.environ["PYTHONPATH"] = os.pathsep.join(sys.path)
    PROCESSES.set_forkserver_preload(["queue_faults", "anyio._backends._asyncio", "anyio._backends._trio"])
    system = Liftbridge(directory, PARTITIONS, {"cursors.stream.partitions": PARTITIONS})
    with system, sync.connect(*system.addresses) as client, ThreadPoolExecutor() as pool:
        publish(client, kinds, options)
        fleet, faults = Fleet(options, system.addresses, directory), Faults(system, chance, result)
        begin = time.monotonic()
        threads = [pool.submit(fleet.run, ended), pool.submit(wait_for_the_end, client, ended)]
        try:
            for _ in range(options.server_faults):
                if result.counts[STUCK] or ended.wait(chance.uniform(1, options.pause)):
                    break
                faults.one()
            ended.wait()
        finally:
            ended.set()
            system.save_logs()
        for thread in threads:
            thread.result()
        result.counts.update(fleet.faults, seconds=round(time.monotonic() - begin))
        check(kinds, map(events_in, fleet.files), dead_letters(client), options.lease, result)
    return result


def main(options: argparse.Namespace) -> int:
    """Run, and print the table. Returns the exit status."""
    facts = machine.describe()
    directory = Path(tempfile.mkdtemp(prefix="queue-faults-", dir=options.data_dir)).resolve()
    print(f"seed {options.seed}, data and logs in {directory}", file=sys.stderr, flush=True)
    result = run(options, directory)
    wrong = any(result.counts[kind] for kind in WRONG)
    if wrong:
        print(*result.examples, sep="\n", file=sys.stderr)
    elif not options.keep:
        shutil.rmtree(directory)
    print(machine_line(facts))
    print(table(["", "count"], [[figure, f"{result.counts[figure]:,}"] for figure in FIGURES]))
    return int(wrong)


def parser() -> argparse.ArgumentParser:
    """Return the parser of the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--jobs", type=common.positive, default=200_000, help="(200000)")
    add("--workers", type=common.positive, default=100, help="(100)")
    add("--job-seconds", type=float, default=0.05, help="average time of a slow job (0.05)")
    add("--slow", type=float, default=0.02, help="share of the slow jobs; others take no time (0.02)")
    add("--lease", type=float, default=10.0, help="of the workers in seconds (10)")
    add(
        "--pause", type=float, default=20.0, help="longest time between two faults of servers in seconds (20)"
    )
    add("--server-faults", type=int, default=1000, help="at most (1000)")
    add("--seed", type=int, default=random.randrange(1 << 30), help="of jobs and faults")
    add("--data-dir", type=Path, default=Path(), help="where the servers' data is kept (.)")
    add("--keep", action="store_true", help="keep data and logs, also if all is well")
    return parser


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that no server is left
    sys.exit(main(parser().parse_args()))
