"""Whether each message is stored exactly once, and in order, while servers of a cluster fail all the time.

    python benchmarks/exactly_once.py [--messages 1000000] [--system liftbridge jetstream] [--seed N]

Ten clients publish to a stream with three replicas. Half of them use `Nats-Msg-Id` and nats-py, the others
our client; with JetStream all use nats-py (exactly_once_publishers.py). Meanwhile the leader of the stream is
killed, stopped or frozen, or NATS is restarted. The next fault waits until all replicas are in sync again.
At the end the whole stream is read.

The table has a column for each system. It counts messages that are missing, stored more than once, behind a
later one of the same publisher, or elsewhere than their ack said. Failures are messages whose publisher got
neither an ack nor a refusal. All of these have to be 0; otherwise the command ends with 1, prints examples,
and keeps data and logs.

`--rate` spreads the messages over time, so that more faults hit them. After a fault, publishers catch up. The
same seed has the same faults, but they hit other messages.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from array import array
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "tests" / "support"))

import grpc
from chaos.damaged_jetstream import FAILURES
from exactly_once_publishers import CONNECTED, IDS, NOT_ACKED, NUMBERS, REFUSED, Outcome, Share
from exactly_once_systems import STREAM, SYSTEMS, Process, System
from harness import freeze
from tables import machine_line, table

from liftbridge.bench import common, machine

PUBLISHERS = Path(__file__).with_name("exactly_once_publishers.py")
LOOK_SECONDS = 0.1
RECOVERY_SECONDS = 60.0
EXAMPLES = 10


@dataclass
class Result:
    """What a run has found.

    Attributes:
        counts: figures of the table, by their name.
        examples: of messages that are not as they should be.
    """

    counts: Counter[str] = field(default_factory=Counter)
    examples: list[str] = field(default_factory=list)

    def note(self, kind: str, example: str) -> None:
        """Count a message that is not as it should be."""
        self.counts[kind] += 1
        if self.counts[kind] <= EXAMPLES:
            self.examples.append(f"{kind}: {example}")


MISSING, REPEATED, DISORDERED, ELSEWHERE = "missing", "repeated", "out of order", "not where the ack said"
FAILED, STUCK = "failures", "not in sync a minute after a fault"
WRONG = (MISSING, REPEATED, DISORDERED, ELSEWHERE, FAILED, STUCK)
KILLED, STOPPED, FROZEN, NATS_RESTARTED = "leader killed", "leader stopped", "leader frozen", "NATS restarted"
AGAIN, RECOGNISED = "sent again with ids", "duplicates recognised"
FIGURES = (
    "stored",
    *WRONG,
    "refused",
    AGAIN,
    RECOGNISED,
    "seconds",
    KILLED,
    STOPPED,
    FROZEN,
    NATS_RESTARTED,
)


def check(
    shares: Sequence[Share], acked: Sequence[array[int]], stored: Iterable[tuple[int, bytes]], result: Result
) -> None:
    """Compare the messages of a stream with what was published, and with the offsets in the acks."""
    found = [array("q", [NOT_ACKED]) * share.messages for share in shares]
    newest: dict[tuple[int, int], int] = {}
    for offset, value in stored:
        result.counts["stored"] += 1
        client, number = map(int, value.split())
        if found[client][number] != NOT_ACKED:
            result.note(REPEATED, f"{value!r} at {found[client][number]} and {offset}")
            continue
        found[client][number] = offset
        lane = client, number % shares[client].lanes
        if number < newest.get(lane, -1):
            result.note(DISORDERED, f"{value!r} at {offset} is behind {newest[lane]}")
        else:
            newest[lane] = number
    for share in shares:
        for number, (there, said) in enumerate(zip(found[share.client], acked[share.client], strict=True)):
            value = share.value(number)
            if there == NOT_ACKED:
                if said != REFUSED:
                    result.note(MISSING, f"{value!r}, its ack said {said}")
            elif said not in (there, NOT_ACKED):
                result.note(ELSEWHERE, f"{value!r} is at {there}, its ack said {said}")


class Faults:
    """Faults of a cluster, one at a time. Each kind comes once, in random order, before one comes again."""

    def __init__(self, system: System, chance: random.Random, result: Result) -> None:
        self._system = system
        self._chance = chance
        self._result = result
        self._kinds: dict[str, Callable[[], None]] = {
            KILLED: lambda: self._restart(system.leader(), signal.SIGKILL),
            STOPPED: lambda: self._restart(system.leader(), signal.SIGTERM),
            FROZEN: self._freeze,
        }
        if system.nats() is not None:
            self._kinds[NATS_RESTARTED] = self._restart_nats
        self._next: list[str] = []
        self._begin = time.monotonic()

    def one(self) -> None:
        """Have a fault happen, and wait until the cluster has recovered."""
        if not self._next:
            self._next = self._chance.sample(list(self._kinds), len(self._kinds))
        kind = self._next.pop()
        self._result.counts[kind] += 1
        self._kinds[kind]()
        seconds = self.wait_in_sync()
        self._say(f"{kind}; in sync {seconds:.1f} s later")

    def wait_in_sync(self) -> float:
        """Wait until all replicas are in sync. Returns how many seconds it took."""
        begin = time.monotonic()
        while not self._in_sync():
            if time.monotonic() > begin + RECOVERY_SECONDS:
                self._result.note(STUCK, f"{time.monotonic() - self._begin:.0f} s after the begin")
                break
            time.sleep(LOOK_SECONDS)
        return time.monotonic() - begin

    def _in_sync(self) -> bool:
        try:
            return self._system.in_sync()
        except (grpc.RpcError, *FAILURES):
            return False

    def _restart(self, process: Process, number: int) -> None:
        self._say(f"signal {number} to {process.name}")
        process.end(number)
        time.sleep(self._chance.uniform(0, 5))
        process.start()

    def _restart_nats(self) -> None:
        process = self._system.nats()
        assert process is not None, "only chosen if there is one"
        self._restart(process, self._chance.choice([signal.SIGKILL, signal.SIGTERM]))

    def _freeze(self) -> None:
        process = self._system.leader()
        self._say(f"{process.name} is frozen")
        freeze(process.pid)
        try:
            time.sleep(self._chance.uniform(1, 15))
        finally:
            os.kill(process.pid, signal.SIGCONT)

    def _say(self, text: str) -> None:
        print(f"{time.monotonic() - self._begin:7.1f} {text}", file=sys.stderr, flush=True)


def shares_of(options: argparse.Namespace, system: System, directory: Path) -> list[Share]:
    """Return what each client has to publish."""
    clients: int = options.clients
    kinds = [IDS if number % 2 == 0 or not system.addresses else NUMBERS for number in range(clients)]
    if system.addresses and options.publishers != "both":
        kinds = [options.publishers] * clients
    return [
        Share(
            kind=kind,
            servers=system.nats_urls if kind == IDS else system.addresses,
            stream=STREAM,
            client=number,
            messages=options.messages // clients + (number < options.messages % clients),
            lanes=options.lanes if kind == IDS else 1,
            rate=options.rate / clients,
            file=str(directory / f"acks{number}"),
        )
        for number, kind in enumerate(kinds)
    ]


@contextmanager
def publishing(shares: Sequence[Share]) -> Iterator[list[subprocess.Popen[str]]]:
    """Run a program for each share. All are connected when the block begins, and none is left after it."""
    programs = [
        subprocess.Popen(
            [sys.executable, str(PUBLISHERS), json.dumps(asdict(share))], stdout=subprocess.PIPE, text=True
        )
        for share in shares
    ]
    try:
        for program in programs:
            assert program.stdout is not None, "it is a pipe"
            line = program.stdout.readline()
            assert line.strip() == CONNECTED, f"a client is not connected: {line!r}"
        yield programs
    finally:
        for program in programs:
            program.kill()
            program.wait()


def outcome_of(program: subprocess.Popen[str]) -> Outcome:
    """Return what a client has printed, when it has ended."""
    printed, _ = program.communicate()
    assert program.returncode == 0, f"a client has ended with status {program.returncode}"
    return Outcome(**json.loads(printed))


def run(options: argparse.Namespace, name: str, directory: Path) -> Result:
    """Run the clients and faults on a system, and check the stream."""
    result = Result()
    chance = random.Random(options.seed)
    with SYSTEMS[name](directory) as system:
        shares = shares_of(options, system, directory)
        try:
            with publishing(shares) as programs:
                faults = Faults(system, chance, result)
                while not result.counts[STUCK] and _still_running(programs, chance.uniform(1, options.pause)):
                    faults.one()
                outcomes = [outcome_of(program) for program in programs]
            faults.wait_in_sync()
            acked = [array("q", Path(share.file).read_bytes()) for share in shares]
            check(shares, acked, system.read(), result)
        finally:
            system.save_logs()
    for outcome in outcomes:
        count(outcome, result)
    return result


def _still_running(programs: Sequence[subprocess.Popen[str]], seconds: float) -> bool:
    """Wait so long, or until all have ended. Returns whether any still runs."""
    end = time.monotonic() + seconds
    while running := any(program.poll() is None for program in programs):
        if time.monotonic() > end:
            break
        time.sleep(LOOK_SECONDS)
    return running


def count(outcome: Outcome, result: Result) -> None:
    """Add what came of a share to the figures."""
    counts = result.counts
    counts["seconds"] = max(counts["seconds"], round(outcome.seconds))
    counts[AGAIN] += outcome.sent_again
    counts[RECOGNISED] += outcome.duplicates
    counts["refused"] += outcome.refused
    for what, times in outcome.failures.items():
        counts[FAILED] += times
        result.examples.append(f"{FAILED}: {times} times {what}")


def main(options: argparse.Namespace) -> int:
    """Run all systems, print the table. Returns the exit status."""
    facts = machine.describe()
    results = {}
    for name in options.system:
        directory = Path(tempfile.mkdtemp(prefix=f"exactly-once-{name}-", dir=options.data_dir)).resolve()
        print(f"{name}, seed {options.seed}, data and logs in {directory}", file=sys.stderr, flush=True)
        results[name] = result = run(options, name, directory)
        if any(result.counts[kind] for kind in WRONG):
            print(*result.examples, sep="\n", file=sys.stderr)
        else:
            shutil.rmtree(directory)
    print(machine_line(facts))
    rows = [[figure, *(f"{result.counts[figure]:,}" for result in results.values())] for figure in FIGURES]
    print(table(["", *results], rows))
    return int(any(result.counts[kind] for result in results.values() for kind in WRONG))


def parser() -> argparse.ArgumentParser:
    """Return the parser of the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--messages", type=common.positive, default=1_000_000, help="of all clients (1000000)")
    add("--clients", type=common.positive, default=10, help="(10)")
    add("--publishers", choices=(IDS, NUMBERS, "both"), default="both", help="kinds for Liftbridge (both)")
    add("--lanes", type=common.positive, default=50, help="of a client with ids (50)")
    add("--rate", type=common.positive, default=2_500, help="messages per second of all clients (2500)")
    add("--pause", type=float, default=10.0, help="longest time between two faults in seconds (10)")
    add("--seed", type=int, default=random.randrange(1 << 30), help="of the faults")
    add("--system", nargs="+", choices=SYSTEMS, default=list(SYSTEMS), help="(both)")
    add("--data-dir", type=Path, default=Path(), help="where the servers' data is kept (.)")
    return parser


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that no server is left
    sys.exit(main(parser().parse_args()))
