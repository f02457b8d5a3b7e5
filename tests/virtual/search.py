"""Searches for bugs with many runs of the scenarios in this folder.

    matrix   every fault against every role, alone and with a restart of the other servers, and then all pairs
    random   random runs, without end
    damage   damaged files of one, two or all servers, and late returns, in every combination of three choices
    groups   members that are slow, hang, fail or read from followers while servers fail, without end
    nats     plain messages for two streams while NATS servers and servers fail, without end
    interest subscribers on NATS that come and go while copies are dropped and servers fail, without end
    copies   a second stream that records the copies of the first while NATS and servers fail, without end
    isolation  producers beside a slow, full or dead server, with expiring tokens, without end
    acked    leaders on congested links that give up their partitions for every reason, without end
    distance bulk work beside live messages, on links of 1 to 150 ms and 5 to 50 Mbit/s, without end
    all      the single faults of the leader, and then all of these but damage in turn
    repeat   a hundred random runs, each in two processes, which must give the same log and traffic

Results are kept in build/virtual for each version of the source, so a search continues where the last one has
stopped. A failure is printed with the command that repeats it. The exit status is 3 if any run has failed.
"""

from __future__ import annotations

import argparse
import hashlib
import itertools
import json
import os
import random
import re
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import test_virtual_bulk_work as bulk_work
import test_virtual_damage as damage
import test_virtual_groups as groups
import test_virtual_isolation as isolation
import test_virtual_matrix as matrix
from virtual_cluster import line_counts
from virtual_cluster.runs import Result, Run
from virtual_cluster.scenarios import RunServer

TESTS = Path(__file__).parents[1]
FAILED_RUNS = 3  # the exit status; 1 and 2 mean that the search itself has failed
REPEATED_SEEDS = 100
SCENARIO_FILES = (
    "matrix",
    "random",
    "damage",
    "groups",
    "nats_cluster",
    "interest",
    "copies",
    "isolation",
    "acked",
    "bulk_work",
)
SOURCE_SUFFIXES = (".py", ".pyx", ".pxi", ".pxd", ".h", ".c")


def matrix_runs(seed: int) -> list[list[Run]]:
    """Return the single faults of the leader, the other single faults, the restarts and the pairs.

    The seed chooses the order within each part, but the restarts begin with the faults of the leader.
    """
    choices = random.Random(seed)

    def shuffled(name: str, cases: list[dict[str, str]]) -> list[Run]:
        choices.shuffle(cases)
        return [Run(matrix.__name__, name, case, choices.randrange(10**6)) for case in cases]

    leader, *others = matrix.ROLES
    singles = [shuffled("test_one_fault", matrix.single_cases(roles)) for roles in ([leader], others)]
    pairs = shuffled("test_two_faults", matrix.pair_cases())
    restarts = [shuffled("test_others_restart", matrix.single_cases(roles)) for roles in ([leader], others)]
    return [*singles, list(itertools.chain(*restarts)), pairs]


def damage_runs(seed: int) -> Iterator[Run]:
    """Return the cases of all kinds in turn, beginning with their known losses.

    Each seed has its own covering arrays.
    """
    kinds = []
    for name, dimensions, known in (
        ("test_several_servers", damage.SEVERAL_WRITE_AHEAD_DIMENSIONS, damage.KNOWN_SEVERAL_LOSSES),
        ("test_several_servers", damage.SEVERAL_DIMENSIONS, ()),
        ("test_write_ahead", damage.WRITE_AHEAD_DIMENSIONS, ()),
        ("test_departure", damage.DEPARTURE_DIMENSIONS, damage.KNOWN_DEPARTURE_LOSSES),
        ("test_damage", damage.DIMENSIONS, damage.KNOWN_LOSSES),
    ):
        cases = damage.cases(seed, dimensions)
        choices = random.Random(seed)
        choices.shuffle(cases)
        seeded = [*known, *((case, choices.randrange(10**6)) for case in cases)]
        kinds.append([Run(damage.__name__, name, {"case": case}, each) for case, each in seeded])
    return filter(None, itertools.chain.from_iterable(itertools.zip_longest(*kinds)))


def group_runs(seed: int) -> Iterator[Run]:
    for each in itertools.count(seed * 10**6):
        if each % 2:
            yield Run(groups.__name__, "test_committed_log", groups.draw_log_case(random.Random(each)), each)
        elif each % 8:
            yield Run(groups.__name__, "test_real_handlers", groups.draw_case(random.Random(each)), each)
        else:
            yield Run(groups.__name__, "test_lagging_group", {"members": "all", "faults": "3"}, each)


def nats_runs(seed: int) -> Iterator[Run]:
    for each, faults in zip(itertools.count(seed * 10**6), itertools.cycle(("overlapping", "separate"))):
        yield Run("test_virtual_nats_cluster", "test_series_of_faults", {"faults": faults}, each)


def interest_runs(seed: int) -> Iterator[Run]:
    for each in itertools.count(seed * 10**6):
        yield Run("test_virtual_interest", "test_subscribers_come_and_go", {}, each)


def copy_runs(seed: int) -> Iterator[Run]:
    for each in itertools.count(seed * 10**6):
        yield Run("test_virtual_copies", "test_second_stream_has_each_message_once_after_faults", {}, each)


def isolation_runs(seed: int) -> Iterator[Run]:
    for each in itertools.count(seed * 10**6):
        yield Run(isolation.__name__, "test_bystanders", isolation.draw_case(random.Random(each)), each)


def acked_runs(seed: int) -> Iterator[Run]:
    for each in itertools.count(seed * 10**6):
        yield Run("test_virtual_acked", "test_random_causes", {}, each)


def distance_runs(seed: int) -> Iterator[Run]:
    for each in itertools.count(seed * 10**6):
        case = bulk_work.draw_case(random.Random(each))
        yield Run(bulk_work.__name__, "test_bulk_work_yields_to_live_messages", case, each)


def planned_runs(kind: str, seed: int) -> Iterator[Run]:
    endless = {
        "groups": group_runs,
        "nats": nats_runs,
        "interest": interest_runs,
        "copies": copy_runs,
        "isolation": isolation_runs,
        "acked": acked_runs,
        "distance": distance_runs,
    }
    if kind == "damage":
        return damage_runs(seed)
    if kind in endless:
        return endless[kind](seed)
    seeds = itertools.count(seed * 10**6)
    randoms = (Run("test_virtual_random", "test_random_faults", {}, each) for each in seeds)
    if kind == "random":
        return randoms
    if kind == "repeat":
        return itertools.islice(randoms, REPEATED_SEEDS)
    first, *parts = matrix_runs(seed)
    if kind == "matrix":
        return itertools.chain(first, *parts)
    in_turn = itertools.chain.from_iterable(
        itertools.zip_longest(randoms, *parts, *(runs(seed) for runs in endless.values()))
    )
    return itertools.chain(first, filter(None, in_turn))


def source_version() -> str:
    """Return a digest of everything that decides the result of a run."""
    # All planted bugs in Cython share one source, and a variable turns each of them on.
    digest = hashlib.sha256(repr(sorted(name for name in os.environ if name.startswith("PLANTED_"))).encode())
    for name in SCENARIO_FILES:
        digest.update((TESTS / f"virtual/test_virtual_{name}.py").read_bytes())
    for folder in (
        line_counts.source_directory(),
        TESTS / "virtual/virtual_cluster",
        TESTS / "system/chaos",
        TESTS / "log/disk",
    ):
        for path in sorted(folder.rglob("*")):
            # Cython generates the C files that are next to its own sources.
            if path.suffix in SOURCE_SUFFIXES and not (
                path.suffix == ".c" and path.with_suffix(".pyx").exists()
            ):
                digest.update(path.read_bytes())
    return digest.hexdigest()[:12]


class Search:
    """Hands runs to workers, and records their results in `directory`."""

    def __init__(self, options: argparse.Namespace, directory: Path) -> None:
        self._options, self._directory = options, directory
        self._file = directory / ("repeated.jsonl" if options.kind == "repeat" else "runs.jsonl")
        self.lines_file = directory / "lines"
        self._lock = threading.Lock()
        self.stopped = False
        lines = self._file.read_text().splitlines() if self._file.exists() else []
        self._records = [json.loads(line) for line in lines]
        self._earlier = len(self._records)
        done = {record["run"] for record in self._records}
        planned = planned_runs(options.kind, options.seed)
        self._runs = (run for run in planned if str(run) not in done and re.search(options.only, str(run)))

    @property
    def failures(self) -> list[dict]:
        return [record for record in self._records if record["failure"]]

    def work(self) -> None:
        variables = {line_counts.VARIABLE: str(self.lines_file)} if self._options.lines else {}
        with ExitStack() as stack:
            count = 2 if self._options.kind == "repeat" else 1
            servers = [stack.enter_context(closing(RunServer(variables))) for _ in range(count)]
            while run := self._next_run():
                self._record(run, *(server.execute(run) for server in servers))

    def _next_run(self) -> Run | None:
        with self._lock:
            minutes = sum(record["cpu"] for record in self._records[self._earlier :]) / 60
            is_over = 0 < self._options.minutes <= minutes or len(self.failures) >= self._options.failures
            return None if self.stopped or is_over else next(self._runs, None)

    def _record(self, run: Run, result: Result, again: Result | None = None) -> None:
        if again is not None:
            result = result.compared_with(again)
        record = {
            "run": str(run),
            "failure": result.verdict,
            "cpu": result.cpu_seconds,
            "virtual": result.virtual_seconds,
        }
        if result.failure:
            record["log"] = str(self._directory / f"{'_'.join([*run.arguments.values(), str(run.seed)])}.log")
            Path(record["log"]).write_text(result.report(run) + "\n")
        with self._lock, self._file.open("a") as file:
            self._records.append(record)
            print(json.dumps(record), file=file)
            if not self._options.quiet:
                print(f"{' '.join([*run.arguments.values(), str(run.seed)])}: {result.summary}", flush=True)

    def summary(self) -> str:
        lines = []
        for each in self.failures:
            command, log = Run.command_of(each["run"]), os.path.relpath(each["log"])
            lines += [each["failure"], f"    repeat: {command}", f"    log: {log}"]
        cpu, virtual = (sum(record[key] for record in self._records) for key in ("cpu", "virtual"))
        lines.append(
            f"{len(self._records)} runs of this source ({self._earlier} of them earlier), "
            f"{len(self.failures)} failed; {cpu / 60:.1f} CPU minutes, {virtual / 3600:.1f} virtual hours"
        )
        return "\n".join(lines)


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument(
        "kind",
        choices=(
            "matrix",
            "random",
            "damage",
            "groups",
            "nats",
            "interest",
            "copies",
            "isolation",
            "acked",
            "distance",
            "all",
            "repeat",
        ),
    )
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument(
        "--minutes", type=float, default=0, help="stop after this much CPU time; 0 for no limit"
    )
    parser.add_argument("--workers", type=int, default=1, help="how many runs execute at once")
    parser.add_argument(
        "--only", default="", help="a regular expression that the command of a run must match"
    )
    parser.add_argument("--failures", type=int, default=20, help="stop at this many failed runs")
    parser.add_argument(
        "--lines", action="store_true", help="report the share of the server's lines that ran"
    )
    parser.add_argument("--quiet", action="store_true", help="print only failures and the summary")
    return parser.parse_args()


def main() -> int:
    options = _parse_arguments()
    directory = TESTS.parent / "build/virtual" / source_version()
    directory.mkdir(parents=True, exist_ok=True)
    search = Search(options, directory)
    line_counts.create(search.lines_file)
    try:
        with ThreadPoolExecutor(options.workers) as pool:
            try:
                for worker in [pool.submit(search.work) for _ in range(options.workers)]:
                    worker.result()
            finally:
                search.stopped = True
    finally:
        print(search.summary())
        if options.lines:
            print(line_counts.report(search.lines_file, missed := directory / "missed-lines.txt"))
            print(f"The lines that did not run are in {os.path.relpath(missed)}.")
    return FAILED_RUNS if search.failures else 0


if __name__ == "__main__":
    sys.exit(main())
