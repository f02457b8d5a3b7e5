"""Damage to the files of one server at a time, with publishers and readers all the time.

    tests/python -m chaos.disk_faults [--faults 1000] [--seed N] [--system liftbridge|jetstream]

A round damages files of one of three servers, while it runs or while it is stopped, and then nobody helps:
the server has to be whole again by itself (`problem` of each system says when it is). Indexes, notes and
metadata are read at a start only, so the server restarts when these were damaged. Now and then another server
restarts too, and leadership moves. The next round begins when the server is whole, so two servers are never
damaged at once. One that is not whole after `--patience` seconds stays the only one that gets damaged; it
gets an empty disk if it does not even start and catch up.

All the time every acked message has to be readable at its offset with its bytes; readers may wait, and never
get an error. At the end this is compared with what each server has. A seed repeats the choice of faults.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import random
import shutil
import signal
import statistics
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from waiting import until

from chaos.damaged_jetstream import JetStream
from chaos.damaged_liftbridge import Liftbridge
from chaos.file_damage import Damage, damage, damage_disk, some_target

SYSTEMS = {"liftbridge": Liftbridge, "jetstream": JetStream}
RUNNING = 0
STATES = (RUNNING, RUNNING, signal.SIGTERM, signal.SIGKILL)  # how the server is meanwhile
STATE_NAMES = {RUNNING: "running", signal.SIGTERM: "stopped", signal.SIGKILL: "killed"}
MOST_FAULTS = 30  # of a round, unless told
WHOLE_DISK = 0.1  # share of the rounds on stopped servers in which the disk is lost or goes back in time
ONE_KIND = 0.7  # share of the others that hit one kind of file
OTHERS_RESTART = 0.25  # share of the rounds in which another server restarts, so that others lead
ROUNDS_OF_A_COPY = 10
SHORT_TIMEOUT = 5.0
SHOWN = 30  # findings
LOOK_SECONDS = 0.1


class DiskFaults:
    """A run on a system that has started.

    Attributes:
        findings: what may not be.
        faults: how many there were of each kind.
        places: how many hit what, and how the server was meanwhile.
        over: set it to have no more rounds.
        repairs: seconds until the server was whole, of each round in which it became so by itself.
    """

    def __init__(
        self, system: Any, seed: int, patience: float, copies: Path, at_once: int = MOST_FAULTS
    ) -> None:
        self.findings: list[str] = []
        self.faults: Counter[str] = Counter()
        self.places: Counter[str] = Counter()
        self.repairs: list[float] = []
        self.counts: Counter[str] = Counter()
        self._system = system
        self._seed = seed
        self._patience = patience
        self._copies = copies
        self._at_once = at_once
        self.over = False
        self._left = ""  # the server that was not repaired
        self._begun = time.monotonic()

    def run(self, faults: int, messages: int) -> None:
        """So many faults, on streams that have so many messages when it begins."""
        self._system.fill(messages)
        self._say(f"{messages} messages in each stream")
        with self._system.clients():
            # Faults begin when the readers are at work, however slow the machine is.
            histories = self._system.histories.values()
            until(lambda: sum(len(history.read) for history in histories) > messages, 3 * self._patience)
            while (done := self.faults.total()) < faults and not self.over:
                if self.counts["rounds"] % ROUNDS_OF_A_COPY == 0:
                    self._copy()
                self._round(faults - done)
            if problem := self._problem_after(3 * self._patience, *self._system.names):
                self.findings.append(f"at the end: {problem}")
        self._compare()
        for name in self._system.names:
            self._stop(name, signal.SIGTERM)

    def _round(self, most: int) -> None:
        self.counts["rounds"] += 1
        number = self.counts["rounds"]
        chance = random.Random(f"{self._seed} {number}")
        victim, state = chance.choice(self._system.names), chance.choice(STATES)
        victim = self._left or victim
        if state != RUNNING:
            self._stop(victim, state)
        mark = self._system.mark(victim)
        damages = self._damage(chance, victim, most, running=state == RUNNING)
        damaged = self._system.damaged(victim, damages)
        self.faults.update(each.kind for each in damages)
        self.places.update(each.target for each in damages)
        self.places[f"{STATE_NAMES[state]} server"] += len(damages)
        began = time.monotonic()
        if state != RUNNING:
            self._system.start_server(victim)
        if chance.random() < OTHERS_RESTART:
            self._restart(chance.choice([name for name in self._system.names if name != victim]), chance)
        problem = self._repaired(victim, damages, began)
        hidden = self._system.reads_memory or any(each.target != "segment" for each in damages)
        if state == RUNNING and (problem or hidden):
            self._restart(victim, chance)
            problem = self._repaired(victim, damages, time.monotonic())
        self._say(
            f"{number}: {len(damages)} faults on {victim}, {STATE_NAMES[state]}: {problem or 'repaired'}"
        )
        unreported = self._system.unreported(victim, damaged, mark)
        self.counts["partitions damaged"] += len(damaged)
        self.counts["partitions damaged, and not reported"] += len(unreported)
        self.findings += [
            f"round {number}: {victim} has not reported the damage in {each}" for each in unreported
        ]
        if problem:
            faults = "".join(f"\n    {each}" for each in damages)
            self._give_up(victim, f"round {number}: {victim} is not whole: {problem}{faults}")
        else:
            self._left = ""

    def _give_up(self, victim: str, finding: str) -> None:
        """Go on with a server that was not repaired."""
        self.counts["rounds that were not repaired"] += 1
        self.findings.append(finding)
        self._left = victim
        if self._problem_after(self._patience, victim):
            self._say(f"{victim} gets an empty disk")
            self.counts["empty disks"] += 1
            self._system.replace_disk(victim)
            if problem := self._problem_after(3 * self._patience, *self._system.names):
                self.findings.append(f"with an empty disk: {problem}")
            else:
                self._left = ""

    def _damage(self, chance: random.Random, victim: str, most: int, *, running: bool) -> Sequence[Damage]:
        """Damage some files of a server, in most rounds of one kind."""
        root, earlier = self._system.root(victim), self._copies / victim
        if not running and chance.random() < WHOLE_DISK:
            return [damage_disk(chance, root, earlier)]
        count = min(most, chance.randint(1, self._at_once))
        only = some_target(chance) if chance.random() < ONE_KIND else ""
        files = self._system.files
        done = [damage(chance, root, earlier, files, only=only, running=running) for _ in range(count)]
        return [each for each in done if each is not None]

    def _restart(self, name: str, chance: random.Random) -> None:
        self._stop(name, chance.choice([signal.SIGTERM, signal.SIGKILL]))
        self._system.start_server(name)

    def _stop(self, name: str, number: int) -> None:
        if problem := self._system.stop_server(name, number):
            self.findings.append(problem)

    def _repaired(self, victim: str, damages: Sequence[Damage], began: float) -> str:
        """Wait until a server is whole; returns what is wrong if it is not."""
        # What was not repaired before will hardly be now.
        patience = SHORT_TIMEOUT if self._left else self._patience
        while problem := self._system.problem(victim, damages, time.monotonic() - began):
            if time.monotonic() > began + patience:
                return problem
            time.sleep(LOOK_SECONDS)
        self.repairs.append(time.monotonic() - began)
        return ""

    def _problem_after(self, seconds: float, *names: str) -> str:
        """Wait until servers run and are in sync; returns what is wrong if one is not."""
        end = time.monotonic() + seconds
        for name in names:
            while problem := self._system.problem(name, []):
                if time.monotonic() > end:
                    return f"{name}: {problem}"
                time.sleep(LOOK_SECONDS)
        return ""

    def _copy(self) -> None:
        """Keep what the servers have now, for faults that bring it back."""
        for name in self._system.names:
            shutil.rmtree(self._copies / name, ignore_errors=True)
            # A file may go meanwhile, as for anybody who copies a directory that is in use.
            with contextlib.suppress(shutil.Error):
                shutil.copytree(self._system.root(name), self._copies / name)

    def _compare(self) -> None:
        """Check what clients have seen, with what every server has now."""
        for stream, history in self._system.histories.items():
            leader, replicas = self._system.replicas(stream)
            found = history.check(replicas, leader)
            lacking = {name: set(history.lacking(log)) for name, log in replicas.items()}
            self.counts["acked"] += len(history.acked)
            self.counts["read"] += len(history.read)
            # A stream without a leader gives its readers nothing.
            self.counts["acked, and not on the leader"] += len(lacking.get(leader, history.acked))
            self.counts["acked, and on no server"] += len(set.intersection(*lacking.values()))
            self.counts["acked, and missing on a server"] += len(set.union(*lacking.values()))
            self.findings += found
            self._say(f"{stream}: {len(history.acked)} acked, {len(found)} findings")

    def _say(self, text: str) -> None:
        print(f"{time.monotonic() - self._begun:7.1f} {text}", flush=True)

    def summary(self) -> dict[str, Any]:
        """What was done, checked and found."""
        return {
            "system": self._system.name,
            "seed": self._seed,
            "seconds": round(time.monotonic() - self._begun),
            "faults": dict(sorted(self.faults.items())),
            "places": dict(sorted(self.places.items())),
            "counts": dict(self.counts),
            "found by": dict(self._system.found),
            "seconds to repair": {
                "median": round(statistics.median(self.repairs), 1) if self.repairs else None,
                "longest": round(max(self.repairs), 1) if self.repairs else None,
            },
            "findings": len(self.findings),
        }


def main() -> int:
    """Run as the command line says; the exit status says whether anything was found."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 30))
    parser.add_argument("--faults", type=int, default=100)
    parser.add_argument("--at-once", type=int, default=MOST_FAULTS, help="faults of a round, at most")
    parser.add_argument("--system", choices=SYSTEMS, default="liftbridge")
    parser.add_argument("--messages", type=int, default=3000, help="in each stream when it begins")
    parser.add_argument("--pause", type=float, default=0.1, help="seconds between messages of a publisher")
    parser.add_argument(
        "--patience", type=float, default=15, help="seconds after which a server has to be whole"
    )
    parser.add_argument("--summary", type=Path, help="where the summary goes as JSON")
    options = parser.parse_args()
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)  # so that no server is left
    directory = Path(tempfile.mkdtemp(prefix="liftbridge-disk-faults-"))
    print(f"seed {options.seed}, {options.system} in {directory}", flush=True)
    with SYSTEMS[options.system](directory, options.seed, options.pause) as system:
        run = DiskFaults(system, options.seed, options.patience, directory / "copies", options.at_once)
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, lambda *_: setattr(run, "over", True))
        run.run(options.faults, options.messages)
    text = json.dumps(run.summary(), indent=2)
    print("\n".join(finding[:1000] for finding in run.findings[:SHOWN]))
    print(text)
    if options.summary:
        options.summary.write_text(text + "\n")
    if not run.findings:
        shutil.rmtree(directory)
        return 0
    (directory / "findings").write_text("\n".join(run.findings))
    system.keep_logs()
    print(f"{len(run.findings)} findings; data and logs are in {directory}")
    return 1


if __name__ == "__main__":
    sys.exit(main())
