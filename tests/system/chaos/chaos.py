"""Real servers under faults, with producers and readers all the time, and then the checks of `history.py`.

    tests/python -m chaos.chaos [--seed N] [--minutes 5] [--servers 3] [--profile everything] [--tls]

A run consists of rounds, each with its own stream. Clients use the stream while faults are injected. Within
`HEAL_SECONDS` after the last fault, every replica must be in sync and a message must be acked.
Then what clients have seen is compared with what every replica holds. Before each round, other servers
start for the first time, as seeds, and have to form one cluster. The random seed reproduces the schedule of
the faults, but not the timing of the servers.

Rounds alternate between overlapping random faults (`faults.py`) and timed faults, which come one at a time
(`timed_faults.py`). The clients of one stream (`probes.py`) must work again within the limits of
`progress.py` during each timed fault, and after the faults of either kind have ended.

Two more streams have publishers that resend their messages, and a work queue whose workers are killed and
frozen too (`queues.py`). Another queue is ordered (`ordered_jobs.py`), and `--no-queue` leaves out both.
Writers compete for the keys of a keyed stream
(`competing_writers.py`), and those of another are deleted, expire and are erased (`changing_values.py`).
Producers without the Python client publish batches by key through any server (`stub_producers.py`).

It ends at the first round with findings, and leaves the data, the logs of servers and clients, `timeline.log`
and `findings.txt`. SIGTERM or Ctrl-C end it after a last check. The summary says what was done, what was
checked and what was found, as text and with `--summary` as JSON.
"""

from __future__ import annotations

import argparse
import json
import math
import random
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, nullcontext
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import harness
from harness import Server, run_command
from servers import described, metadata, until

from chaos.balanced_calls import open_balanced_call
from chaos.changing_values import ChangingValues
from chaos.clients import (
    ATTEMPT_SECONDS,
    PRODUCERS_AND_READERS,
    WITH_EXPECTED_OFFSETS,
    WITH_RESENDS,
    Scene,
    at_work,
    piece,
)
from chaos.competing_writers import CompetingWriters, random_settings
from chaos.faults import CLOCK_ERRORS, PROFILES, Trouble
from chaos.first_starts import start_seeds
from chaos.gaps import Period, check_losses, check_once_and_in_order, logged_gaps, touches, with_clock_errors
from chaos.history import Held
from chaos.jobs import check_jobs
from chaos.network import Network
from chaos.ordered_jobs import OrderedJobs
from chaos.plain import check, publishing, restarts_of
from chaos.probes import LIMITS, probes
from chaos.queue_worker import GROUP
from chaos.queues import Workers, produce_jobs
from chaos.stub_producers import StubProducers
from chaos.timed_faults import FAULTS, NAMES, TimedFaults
from chaos.timeline import Timeline, log_clients
from liftbridge.client import LiftbridgeError
from liftbridge.proto import api_pb2

ROUND_SECONDS = 120.0
HEAL_SECONDS = 60.0
FIRST_STARTS = 2  # before each round
REPLICAS = 3
PROBED = 3  # the index of the scene whose progress is checked
DEDUP_WINDOW_MS = 3_600_000  # longer than a round plus the largest difference between two clocks
TIMED = "timed"  # the profile that has only timed faults
# Servers often restart from a snapshot, or are sent one.
SNAPSHOTS = {"clustering.raft.snapshot.threshold": 40, "clustering.raft.cache.size": 20}


class Chaos:
    """A chaos run against one cluster.

    Attributes:
        findings: the violations found so far.
        trouble: its random faults.
        timed: its timed faults, which are those with the names `timed_faults`.
        keep_going: whether it continues after a round with findings.
        patience: seconds within which the cluster must recover.
        first_starts: how many new clusters start before each round.
        counts: what was done and checked.
    """

    def __init__(
        self,
        network: Network,
        seed: int,
        profile: str,
        *,
        pause: float = 0.01,
        queue: bool = True,
        timed_faults: Sequence[str] = NAMES,
    ) -> None:
        self.findings: list[str] = []
        self.counts: Counter[str] = Counter()
        self.longest_healing = 0.0
        self.patience = HEAL_SECONDS
        self.first_starts = FIRST_STARTS
        self._network = network
        self._seed = seed
        self._pause = pause
        self._profile = profile
        self._queue = queue
        self._excused: list[Period] = []  # in which timed faults may cause gaps
        self.keep_going = False
        self._timeline = Timeline(network.directory)
        self._say = self._timeline.note
        self.trouble = Trouble(network, random.Random(seed), "everything" if profile == TIMED else profile)
        self.timed = TimedFaults(network, random.Random(f"{seed} timed"), self._say, timed_faults)

    def end(self) -> None:
        """Stop injecting faults, and make the current round the last."""
        self.trouble.over.set()

    def run(self, seconds: float) -> None:
        """Run rounds until the time is up or a check fails."""
        end = time.monotonic() + seconds
        while (self.keep_going or not self.findings) and not self.trouble.over.is_set():
            left = end - time.monotonic()
            if self.counts["rounds"] and left < ROUND_SECONDS / 2:
                return
            self._start_seeds()
            self._round(min(left, ROUND_SECONDS))

    def _start_seeds(self) -> None:
        for _ in range(self.first_starts):
            self.counts["first starts"] += 1
            number = self.counts["first starts"]
            directory = self._network.directory / f"first-start{number}"
            found = start_seeds(directory, random.Random(f"{self._seed} {number}"))
            self._say(f"first start {number}: {len(found)} findings")
            self.findings += found

    def _round(self, seconds: float) -> None:
        self.counts["rounds"] += 1
        number = self.counts["rounds"]
        timed = self._profile == TIMED or (self._profile == "everything" and number % 2 == 0)
        for machine in self._network.machines.values():
            machine.clock(0)  # so that the logs match the timeline
        clients = {
            "chaos": PRODUCERS_AND_READERS,
            "ordered": WITH_EXPECTED_OFFSETS,
            "resent": WITH_RESENDS,
            "probed": probes(self._network.all),
        }
        # The server would create these with fewer replicas during a fault, and then `wipe` would never run.
        until(lambda: self.create(f"probed{number}.dead"))
        if self._queue:
            clients["jobs"] = (produce_jobs,)
            until(lambda: self.create(f"jobs{number}.dead"))
        scenes = [
            Scene(self._network, f"{kind}{number}", self._seed + number, self._pause) for kind in clients
        ]
        for scene in scenes:
            until(lambda scene=scene: self.create(scene.stream))
        workers, writers = Workers(scenes[-1]), self._create_writers(f"keyed{number}")
        values = ChangingValues(f"values{number}", random.Random(f"{self._seed} values {number}"))
        chance = random.Random(f"{self._seed} order {number}")
        in_order = OrderedJobs(f"in-order{number}", self._network.connect_async, chance, 20 * self._pause)
        stubs = self._stub_producers(f"batches{number}")
        with workers.running() if self._queue else nullcontext():
            with ExitStack() as stack:
                finish_writers = stack.enter_context(writers.running_in_thread())
                finish_values = stack.enter_context(
                    values.running_in_thread(self._network.connect_async, 0.5)
                )
                finish_jobs = stack.enter_context(in_order.running_in_thread()) if self._queue else list
                finish_stubs = stack.enter_context(stubs.running_in_thread())
                # Start these clients last, because their threads would delay the setup of the others.
                for scene, its_clients in zip(scenes, clients.values(), strict=True):
                    stack.enter_context(at_work(scene, its_clients))
                self._wait_for_clients(scenes)
                healed, check_plain = self._run_with_plain_messages(
                    f"plain{number}", scenes, seconds, timed=timed
                )
                self._report(finish_stubs() if healed else stubs.findings)
                self._report(finish_writers() if healed else writers.chains.findings)
                self._report(finish_jobs() if healed else in_order.findings)
                if healed:
                    with self._network.clocks_ahead(0):
                        self._report(finish_values([each.data_dir for each in self._network.all], "own"))
            if healed and self._queue:
                self._drain_queue(scenes[-1], workers)
        self.counts += workers.counts + writers.chains.counts + values.counts + in_order.counts + stubs.counts
        if healed:
            check_plain()
        for scene in scenes:
            if healed:
                self._compare(scene)
            else:
                self.findings += [f"{scene.stream}: {each}" for each in scene.history.findings]
            for objects in (scene.cursors, scene.names):
                self.counts += objects.counts
                self.findings += objects.check()
            self.findings += scene.assignments.findings
            self.counts += scene.counts
            self.counts["calls that grpcio never ended"] += scene.stuck
            self.counts["stored directly"] += scene.copies
            self.counts["in overlapping streams"] += scene.shared
            self.counts["epochs of groups"] += len(scene.assignments.served)
        self._clean_up()
        self.findings += [
            f"{server.server_id} has failed: see its log"
            for server in self._network.all
            if "Traceback" in server.log
        ]
        self._say(f"round {number}: {len(self.findings)} findings")

    def _create_writers(self, stream: str) -> CompetingWriters:
        """Create a keyed stream with a partition for each server, so that each fault hits a leader."""
        chance = random.Random(f"{self._seed} {stream}")
        settings = random_settings(chance, (2000, 20_000, 1 << 28))
        self._say(f"{stream} has the settings {settings}")
        with self._network.connect() as client:
            client.create_stream(stream, partitions=len(self._network.all), **settings)
        return CompetingWriters(
            stream, self._network.connect_async, chance, writers=8, pause=20 * self._pause
        )

    def _stub_producers(self, stream: str) -> StubProducers:
        chance = random.Random(f"{self._seed} {stream}")
        open_call = partial(open_balanced_call, self._network, chance)
        return StubProducers(stream, self._network.connect_async, open_call, chance, 20 * self._pause)

    def _run_random_faults(self, scenes: Sequence[Scene], seconds: float) -> bool:
        """Inject overlapping faults, and return whether the cluster has healed afterwards."""
        self.trouble.run(scenes[0].stream, seconds, self._say)
        return self._recover("random faults", scenes)

    def _run_timed_faults(self, scenes: Sequence[Scene], seconds: float, plain: str) -> bool:
        """Inject one fault at a time, and return whether the cluster has healed after each."""
        end = time.monotonic() + seconds
        healed = self.heal(scenes)
        for name in self.timed.of_round() if healed else ():
            began = time.time()
            self._report(self.timed.inject(name, scenes[PROBED], plain))
            healed = self._recover(name, scenes)
            if name not in FAULTS:  # it hits all servers
                self._excused.append((began, time.time()))
            if not healed or time.monotonic() > end or self.trouble.over.is_set():
                break
        return healed

    def _recover(self, fault: str, scenes: Sequence[Scene]) -> bool:
        """Check that servers and clients recover from a fault that has just ended, and return `heal`."""
        begin = time.monotonic()
        self.trouble.restart_exited()
        self._report(self.trouble.findings)
        self.trouble.findings.clear()
        healed = self.heal(scenes)
        self._report(self.timed.check_recovery(fault, scenes[PROBED], begin))
        return healed

    def _report(self, findings: Sequence[str]) -> None:
        for finding in findings:
            self._say(f"finding: {finding}")
        self.findings += findings

    def _wait_for_clients(self, scenes: Sequence[Scene]) -> None:
        """Wait until each kind of client has succeeded, so that the faults hit running work."""
        main, _, resent, *_ = scenes
        conditions: dict[str, Callable[[], Any]] = {
            "acks in every stream": lambda: all(scene.history.acked for scene in scenes),
            "successes of every program": lambda: scenes[PROBED].progress.all_succeeded_since(LIMITS, 0),
            "reads": lambda: main.history.read,
            "operations on cursors": lambda: main.cursors.counts,
            "operations on streams": lambda: main.names.counts,
            "acks of messages with ids": lambda: resent.counts["acked with ids"],
            "acks of numbered messages": lambda: resent.counts["acked with numbers"],
        }
        end = time.monotonic() + self.patience
        self.findings += [
            f"there are no {what} even without faults"
            for what, condition in conditions.items()
            if not _comes_true(condition, end)
        ]

    def _run_with_plain_messages(
        self, stream: str, scenes: Sequence[Scene], seconds: float, *, timed: bool
    ) -> tuple[bool, Callable[[], None]]:
        """Inject faults while programs publish plain NATS messages.

        Returns whether the cluster heals, and the check of these messages. A timed fault of one server must
        cause no gap. After others, each loss must have been reported. Stop the other clients before the
        check, because grpcio competes with their threads for each message that it reads.
        """
        until(lambda: self.create(stream))
        nats, is_lame_duck = self._network.nats_servers, self._profile == "lame-duck"
        clock_faults = self.trouble.done["clock_jumps"]
        pause = self._pause * (1 if is_lame_duck else 5)
        with publishing(nats, stream, pause) as publishers, restarts_of(nats) as restarts:
            until(lambda: self._stored(stream))
            healed = (
                self._run_timed_faults(scenes, seconds, stream)
                if timed
                else self._run_random_faults(scenes, seconds)
            )
        published = {value: period for each in publishers for value, period in each.published.items()}
        findings: list[str] = []

        def is_right() -> bool:
            stored = [message.value for message in self._stored(stream)]
            gaps = logged_gaps("".join(each.log for each in self._network.all), stream)
            if is_lame_duck:
                findings[:] = check(publishers, stored)
            elif timed:
                findings[:] = check_losses(published, stored, gaps) + check_once_and_in_order(stored)
                if not all(any(touches(each, gap) for each in self._excused) for gap in gaps):
                    findings.append(f"the fault of one server has caused a gap in {stream}")
            else:
                errors = CLOCK_ERRORS if self.trouble.done["clock_jumps"] > clock_faults else [0]
                findings[:] = check_losses(published, stored, with_clock_errors(gaps, errors) + restarts)
            return not findings

        def check_stored() -> None:
            try:
                until(is_right, self.patience)
            except AssertionError as error:
                self._report(findings or [f"{stream} cannot be read: {error}"])

        self.counts["plain messages"] += sum(len(each.published) for each in publishers)
        self.counts["moves of plain publishers"] += sum(each.moves for each in publishers)
        return healed, check_stored

    def _drain_queue(self, scene: Scene, workers: Workers) -> None:
        """Wait until the workers have finished all jobs or make no more progress, and check the jobs."""
        fewest, end = math.inf, time.monotonic() + self.patience
        events, letters = [], []
        # Retry delays follow the leader's clock, so a job that failed under a fast clock is due only later.
        with self._network.clocks_ahead(max(CLOCK_ERRORS)):
            while True:
                try:
                    open_jobs = self._open_jobs(scene.stream)
                    letters, events = self._stored(f"{scene.stream}.dead"), workers.events()
                except (LiftbridgeError, grpc.RpcError) as error:
                    findings = [f"the queue of {scene.stream} cannot be read: {error}"]
                else:
                    findings = check_jobs(scene.history.acked, events, letters)
                    if (left := open_jobs + len(findings)) < fewest:
                        fewest, end = left, time.monotonic() + self.patience
                    if open_jobs:
                        findings.insert(0, f"the queue of {scene.stream} still has {open_jobs} open jobs")
                if not findings or time.monotonic() > end:
                    break
                time.sleep(0.5)
        self.findings += findings
        self.counts.update(f"jobs: {name.decode()}" for name, _, _ in events)
        self.counts["jobs: dead letters"] += len(letters)
        self._say(f"{scene.stream}: {len(letters)} dead letters, {len(findings)} findings")

    def _open_jobs(self, stream: str) -> float:
        """Return the number of unfinished jobs in the queue of a stream, or infinity if it is unknown."""
        with self._network.connect() as client:
            queues = client.cluster.queues(stream, GROUP)
        if not queues or any(partition.error for partition in queues[0].partitions):
            return math.inf
        return queues[0].waiting + queues[0].in_progress + queues[0].delayed

    def _stored(self, stream: str) -> list[Any]:
        """Return the messages on the leader of a stream."""
        api = self._network.api(self._network.leader_of(stream))
        newest = described(api, stream).newestOffset
        return list(piece(api, stream, 0, newest, self.patience)) if newest >= 0 else []

    def create(self, stream: str) -> bool:
        """Try to create the stream of a scene, and return whether it exists."""
        request = api_pb2.CreateStreamRequest(
            name=stream,
            subject=stream,
            optimisticConcurrencyControl=api_pb2.NullableBool(value=stream.startswith("ordered")),
        )
        if stream.startswith("resent"):
            request.natsAcks.value, request.dedupWindow.value = True, DEDUP_WINDOW_MS
        try:
            self._network.any_api().CreateStream(request, timeout=10)
        except grpc.RpcError as error:
            return error.code() == grpc.StatusCode.ALREADY_EXISTS
        return True

    def _clean_up(self) -> None:
        """Delete the streams of the round, unless their data is needed to debug a finding."""
        api = self._network.any_api()
        for stream in metadata(api).streamMetadata if not self.findings else ():
            if not stream.name.startswith("__"):
                api.DeleteStream(api_pb2.DeleteStreamRequest(name=stream.name), timeout=self.patience)

    def heal(self, scenes: Sequence[Scene]) -> bool:
        """Return whether all servers are up, in sync and accepting messages soon after the last fault."""
        begin, network = time.monotonic(), self._network
        conditions: list[tuple[str, Callable[[], Any]]] = [
            ("not all servers are up", lambda: all(server.is_up for server in network.all))
        ]
        for scene in scenes:
            conditions += [
                (
                    f"servers do not agree on a leader of {scene.stream}",
                    partial(self._agree_on_leader, scene.stream),
                ),
                (f"replicas of {scene.stream} are not in sync", partial(self._in_sync, scene.stream)),
                (f"no message to {scene.stream} is acked", partial(self._acked, scene)),
            ]
        conditions.append(("servers do not say the same of the metadata", self._agree))
        end = begin + self.patience
        failed = next((what for what, condition in conditions if not _comes_true(condition, end)), None)
        if failed is not None:
            self._report([f"{failed} {self.patience:g} seconds after the last fault"])
            return False
        seconds = time.monotonic() - begin
        self.longest_healing = max(self.longest_healing, seconds)
        self._say(f"healed within {seconds:.1f} seconds")
        return True

    def _views(self, stream: str) -> Iterator[Any]:
        """Yield each server's description of the partition of a stream."""
        return (described(self._network.api(server), stream) for server in self._network.all)

    def _agree_on_leader(self, stream: str) -> bool:
        leaders = {view.leader for view in self._views(stream)}
        return len(leaders) == 1 and "" not in leaders

    def _in_sync(self, stream: str) -> bool:
        return all(len(view.isr) == REPLICAS for view in self._views(stream))

    def _agree(self) -> bool:
        """Return whether all servers describe each stream alike, while clients keep changing some."""
        found = set()
        for server in self._network.all:
            streams = sorted(metadata(self._network.api(server)).streamMetadata, key=lambda each: each.name)
            found.add(
                tuple(
                    (stream.name, number, partition.leader, tuple(sorted(partition.isr)), partition.readonly)
                    for stream in streams
                    for number, partition in sorted(stream.partitions.items())
                )
            )
        return len(found) == 1

    def _acked(self, scene: Scene) -> bool:
        self.counts["messages after healing"] += 1
        value = b"healed-%d" % self.counts["messages after healing"]
        scene.history.sends(value)
        request = api_pb2.PublishRequest(
            stream=scene.stream, value=value, ackPolicy=api_pb2.ALL, expectedOffset=-1
        )
        ack = self._network.any_api().Publish(request, timeout=ATTEMPT_SECONDS).ack
        scene.history.acks(value, ack.offset)
        return True

    def _compare(self, scene: Scene) -> None:
        """Compare the clients' history with the content of every replica."""
        leader = self._network.leader_of(scene.stream)
        found = described(self._network.api(leader), scene.stream)
        replicas = {
            name: self._content(self._network.named(name), scene.stream, found.newestOffset)
            for name in found.replicas
        }
        history = scene.history
        self.findings += [f"{scene.stream}: {each}" for each in history.check(replicas, leader.server_id)]
        self.counts += Counter(
            {
                "acked": len(history.acked),
                "refused": len(history.refused),
                "results of latest": history.latest_answers,
                "read": len(history.read),
                "compared": sum(map(len, replicas.values())),
            }
        )
        self._say(f"{scene.stream}: {len(history.acked)} acked, {len(history.read)} read")

    def _content(self, server: Server, stream: str, newest: int) -> dict[int, Held]:
        """Return the messages of a replica, up to an offset that every replica must have."""
        api = self._network.api(server)
        held: dict[int, Held] = {}

        def read() -> bool:
            held.clear()
            for message in piece(api, stream, 0, newest, self.patience):
                held[message.offset] = Held.of(message)
            return True

        # A server that is short of processor time leaves the ISR for a moment, and then refuses readers.
        if not _comes_true(read, time.monotonic() + self.patience):
            self.findings.append(
                f"{server.server_id} delivers {stream} only up to {max(held, default=-1)} of {newest}"
            )
        return held

    def stop(self) -> None:
        """Stop all servers, and verify their log files offline."""
        for server in self._network.all:
            if server.process is not None and (status := server.stop()) != 0:
                self.findings.append(f"{server.server_id} stopped with status {status}")
        for server in self._network.all:
            if not any(server.data_dir.glob("streams/*/*/*.log")):
                continue
            verified = run_command("log", "verify", "--quiet", str(server.data_dir))
            self.counts["data directories verified"] += 1
            if verified.status != 0:
                self.findings.append(f"{server.data_dir}: {verified.out}{verified.err}")

    def summary(self) -> dict[str, Any]:
        """What was done, checked and found."""
        return {
            "seed": self._seed,
            "servers": len(self._network.all),
            "seconds": round(self._timeline.seconds),
            "faults": dict(sorted((self.trouble.done + self.timed.done).items())),
            "counts": dict(self.counts),
            "longest healing in seconds": round(self.longest_healing, 1),
            "findings": self.findings,
        }


def _comes_true(condition: Callable[[], Any], end: float) -> bool:
    try:
        until(condition, end - time.monotonic())
    except AssertionError:
        return False
    return True


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 30))
    parser.add_argument("--minutes", type=float, default=5)
    parser.add_argument("--servers", type=int, default=3)
    parser.add_argument("--profile", choices=[*PROFILES, TIMED], default="everything")
    parser.add_argument(
        "--only",
        nargs="+",
        choices=NAMES,
        metavar="FAULT",
        help=f"only these timed faults: {', '.join(NAMES)}",
    )
    parser.add_argument("--server-source", type=Path, help="run the servers from this built checkout")
    parser.add_argument("--keep-going", action="store_true", help="continue after a round with findings")
    parser.add_argument("--sync", choices=("never", "interval", "always"), default="always")
    parser.add_argument("--tls", action="store_true", help="TLS to clients, between servers and to NATS")
    parser.add_argument("--no-queue", action="store_true", help="leave out the work queues and their workers")
    parser.add_argument("--pause", type=float, default=0.01, help="seconds between messages of a producer")
    parser.add_argument("--calm", type=float, default=1, help="how many times as long between faults")
    parser.add_argument(
        "--patience", type=float, default=HEAL_SECONDS, help="seconds after which all has to be well again"
    )
    parser.add_argument("--summary", type=Path, help="where the summary goes as JSON")
    options = parser.parse_args()
    if options.server_source and not (options.server_source / "src" / "liftbridge").is_dir():
        parser.error(f"{options.server_source} is not a checkout of Liftbridge")
    return options


def main() -> int:
    """Run as the command line says; the exit status says whether anything was found."""
    options = _parse_arguments()
    harness.START_SECONDS = max(harness.START_SECONDS, options.patience)
    directory = Path(tempfile.mkdtemp(prefix="liftbridge-chaos-"))
    print(f"seed {options.seed}, {options.servers} servers in {directory}", flush=True)
    log_clients(directory / "clients.log")
    config = {"streams.sync.policy": options.sync, **SNAPSHOTS}
    network = Network(directory, options.servers, config, tls=options.tls)
    for server in network.all if options.server_source else ():
        server.environment["PYTHONPATH"] = str(options.server_source.resolve() / "src")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # until servers run there is nothing to check
    with network:
        chaos = Chaos(
            network,
            options.seed,
            TIMED if options.only else options.profile,
            pause=options.pause,
            queue=not options.no_queue,
            timed_faults=options.only or NAMES,
        )
        chaos.patience, chaos.trouble.calm = options.patience, options.calm
        chaos.keep_going = options.keep_going
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, lambda *_: chaos.end())
        try:
            chaos.run(60 * options.minutes)
            chaos.stop()
        finally:
            for server in network.all:
                (directory / f"{server.server_id}.log").write_text(server.log)
            (directory / "findings.txt").write_text("".join(f"{each}\n" for each in chaos.findings))
        summary = chaos.summary()
    summary["findings"] = summary["findings"][:20]
    print(json.dumps(summary, indent=2))
    print(f"The longest time without progress, by fault:\n\n{chaos.timed.times.table()}\n")
    if options.summary:
        summary["outages"] = chaos.timed.times.summary()
        options.summary.write_text(json.dumps(summary, indent=2) + "\n")
    if not chaos.findings:
        shutil.rmtree(directory)
        print("nothing found")
        return 0
    print(f"{len(chaos.findings)} findings; data and logs are in {directory}")
    return 1


if __name__ == "__main__":
    sys.exit(main())
