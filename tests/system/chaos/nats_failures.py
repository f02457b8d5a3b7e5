"""Failures of NATS servers and rolling restarts must lose no message that a healthy NATS server has taken.

    tests/python -m chaos.nats_failures [--faults 20] [--restarts 10] [--seed N] [--tls]

Three servers with default timeouts have the same list of three clustered NATS servers. `shop.py` has the
streams, the publishers and the check. A fault kills or freezes a NATS server: `alone`, together with the
server that uses it (`user`), or with an `other` one. Frozen processes are later continued or killed. Every 18
faults contain each NATS server, frozen and killed, in each of these three ways.

A fault lasts until all partitions store messages again, and the cluster heals before the next step. A rolling
restart stops each server with SIGTERM, and waits only for its /readyz. The seed chooses the order of the
steps and the leaders that they hit, but not the timing. Each reported gap is a finding. A run with findings
leaves its data, the logs, `timeline.log` and `findings.txt`.
"""

from __future__ import annotations

import argparse
import itertools
import os
import random
import re
import shutil
import signal
import sys
import tempfile
import time
import urllib.request
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc
from harness import Server, freeze
from ports import free_port
from servers import metadata
from waiting import until

from chaos.gaps import gap_reports
from chaos.network import NATS_SERVERS, Network
from chaos.plain import has_routes
from chaos.shop import AUDIT, DEVICES, ORDERS, PARTITIONS, Shop, Verdict
from chaos.timeline import Timeline, log_clients
from liftbridge.client import LiftbridgeError, sync
from liftbridge.proto import api_pb2

SERVERS = 3
PATIENCE = 60.0  # seconds for each condition that the run waits for
SETTLE_SECONDS = 10.0  # for the last messages to be committed

KILLED, CONTINUED, FROZEN_KILLED = MANNERS = "killed", "frozen-continued", "frozen-killed"
ALONE, USER, OTHER = COMPANIONS = "alone", "user", "other"
KINDS = [f"{manner}:{companion}" for manner in MANNERS for companion in COMPANIONS]

CONNECTIONS = ("streams", "acks", "publishes")
_CONNECTED = re.compile(r"liftbridge\.nats\.(\w+): (?:connected|switched) to NATS \S+ at \S+:(\d+)")


@dataclass(frozen=True)
class Fault:
    """The failure of a NATS server, which its companion among our servers shares."""

    nats: int
    manner: str
    companion: str

    @property
    def kind(self) -> str:
        return f"{self.manner}:{self.companion}"


def faults_in_order(chance: random.Random) -> Iterator[Fault]:
    """Yield shuffled rounds of faults without end. The two ends of a freeze alternate."""
    for turn in itertools.count(chance.randrange(2)):
        faults = [
            Fault(nats, manner, companion)
            for nats in range(NATS_SERVERS)
            for place, companion in enumerate(COMPANIONS)
            for manner in (KILLED, (CONTINUED, FROZEN_KILLED)[(turn + nats + place) % 2])
        ]
        yield from chance.sample(faults, len(faults))


def schedule(seed: int, faults: int, restarts: int, kinds: Sequence[str] = KINDS) -> list[Fault | None]:
    """Return the steps of a run, in which None is a rolling restart."""
    chance = random.Random(seed)
    chosen = (fault for fault in faults_in_order(chance) if fault.kind in kinds)
    steps: list[Fault | None] = list(itertools.islice(chosen, faults))
    for _ in range(restarts):
        steps.insert(chance.randint(0, len(steps)), None)
    return steps


class NatsCluster(Network):
    """Servers that have metrics, and reach NATS without a proxy, so that they see its failures unchanged."""

    def __init__(self, directory: Path, *, tls: bool = False) -> None:
        super().__init__(directory, SERVERS, tls=tls, machines=False)
        for server in self.all:
            server.config["http.listen"] = f"127.0.0.1:{free_port()}"
        for number, nats in enumerate(self.nats_servers):
            nats.config += f'log_file: "{directory / f"nats{number}.log"}"\n'

    def nats_urls(self) -> list[str]:
        """See `Servers`."""
        return [nats.url for nats in self.nats_servers]

    def nats_used_by(self, server: Server) -> set[int]:
        """Return the numbers of the NATS servers to which a server has made its newest connections."""
        newest = dict(_CONNECTED.findall(server.log))
        ports = [nats.port for nats in self.nats_servers]
        return {ports.index(int(newest[connection])) for connection in CONNECTIONS}

    def is_spread(self) -> bool:
        """Whether each server has a NATS server to itself."""
        used = sorted(sorted(self.nats_used_by(server)) for server in self.all)
        return used == [[number] for number in range(NATS_SERVERS)]

    def is_ready(self, server: Server) -> bool:
        """Ask /readyz. Raises OSError if the server is not ready."""
        with urllib.request.urlopen(f"http://{server.config['http.listen']}/readyz", timeout=5) as response:
            return response.status == 200

    def partitions(self, server: Server) -> dict[tuple[str, int], Any]:
        """Return a server's description of the shop's partitions."""
        return {
            (stream.name, number): partition
            for stream in metadata(self.api(server), *PARTITIONS).streamMetadata
            for number, partition in stream.partitions.items()
        }


class StuckError(Exception):
    """The cluster has not reached a state that the run needs to go on."""


class NatsFailures:
    """A run against one cluster.

    Attributes:
        verdict: its findings and counts.
        done: how often each kind of step was completed.
        longest: the most seconds that each phase has taken.
    """

    def __init__(self, cluster: NatsCluster, client: sync.Client, seed: int) -> None:
        self.verdict = Verdict()
        self.done: Counter[str] = Counter()
        self.longest: dict[str, float] = {}
        self._cluster = cluster
        self._client = client
        self._chance = random.Random(f"{seed} servers")
        self._shop = Shop(client)
        self._say = Timeline(cluster.directory).note
        self._steps = [(0.0, "before the first step")]

    def run(self, steps: Sequence[Fault | None]) -> None:
        """Take the steps, and check the streams. Ctrl-C during a step ends the run without a check."""
        cluster = self._cluster
        findings = []
        try:
            for nats in cluster.nats_servers:
                self._wait("NATS has its routes", lambda nats=nats: has_routes(nats, cluster.nats_servers))
            self._wait("the servers are spread over NATS", cluster.is_spread)
            with self._shop:
                for number, nats in enumerate(cluster.nats_servers):
                    self._shop.publish_at(nats, f"nats{number}")
                for step in steps:
                    if step is None:
                        self._roll()
                    else:
                        self._inject(step)
                self._heal()
        except StuckError as error:
            findings.append(f"{error} ({self._steps[-1][1]})")
        else:
            self._check()
        findings += self._shop.errors
        for server in cluster.all:
            findings += [f"{server.server_id}: {line}" for line in gap_reports(server.log)]
            if "Traceback" in server.log:
                findings.append(f"{server.server_id} has failed: see its log")
        self.verdict.findings += findings

    def _check(self) -> None:
        history = self._shop.history()
        end = time.monotonic() + SETTLE_SECONDS
        while True:
            is_last = time.monotonic() > end
            self.verdict = history.check(self._shop.read(), self._step_at)
            if is_last or not self.verdict.findings:
                return
            time.sleep(1)

    def _step_at(self, when: float) -> str:
        return next(name for began, name in reversed(self._steps) if began <= when)

    def _begin_step(self, name: str, leaders: dict[str, Server]) -> None:
        self._steps.append((time.time(), f"step {len(self._steps)}, {name}"))
        led = ", ".join(f"{server.server_id} leads {stream}" for stream, server in leaders.items())
        self._say(f"{self._steps[-1][1]}; {led}")

    def _wait(self, what: str, condition: Callable[[], Any]) -> None:
        errors = grpc.RpcError, LiftbridgeError, OSError
        try:
            until(condition, PATIENCE, alive=self._cluster.alive, retry_on=errors)
        except AssertionError as error:
            raise StuckError(f"waited in vain until {what}: {str(error).strip()}") from error

    def _measure(self, phase: str, began: float) -> None:
        seconds = time.time() - began
        self.longest[phase] = max(self.longest.get(phase, 0), seconds)
        self._say(f"  {phase} took {seconds:.1f} s")

    def _inject(self, fault: Fault) -> None:
        cluster = self._cluster
        nats = cluster.nats_servers[fault.nats]
        user = cluster[fault.nats]  # servers choose by their place among the ids
        other = self._chance.choice([server for server in cluster.all if server is not user])
        victims = {ALONE: [], USER: [user], OTHER: [other]}[fault.companion]
        leaders = {
            ORDERS: self._chance.choice(cluster.all),
            AUDIT: self._chance.choice([user, *victims]),
        }
        self._heal(leaders)
        names = " and ".join([f"nats{fault.nats}", *(victim.server_id for victim in victims)])
        self._begin_step(f"{names} {fault.manner}", leaders)

        pids = [nats.process.pid, *(victim.pid for victim in victims)]
        is_frozen = fault.manner != KILLED
        began = time.time()
        for pid in pids:
            if is_frozen:
                freeze(pid)
            else:
                os.kill(pid, signal.SIGKILL)
        self._shop.record_failure(nats, began, had_copies=leaders[ORDERS] is user)
        if not is_frozen:
            self._kill(fault, victims)
        self._wait_for_failover(fault, [server for server in cluster.all if server not in victims])
        self._measure("failover", began)

        if fault.manner == FROZEN_KILLED:
            self._kill(fault, victims)
        if fault.manner == CONTINUED:
            for pid in pids:
                os.kill(pid, signal.SIGCONT)
        else:
            nats.start()
            cluster.start_together(*victims)
        self._wait("NATS has its routes", lambda: has_routes(nats, cluster.nats_servers))
        self._shop.publish_at(nats, f"nats{fault.nats}")
        self.done[fault.kind] += 1

    def _kill(self, fault: Fault, victims: Sequence[Server]) -> None:
        self._cluster.nats_servers[fault.nats].stop()
        for victim in victims:
            victim.kill()

    def _wait_for_failover(self, fault: Fault, survivors: Sequence[Server]) -> None:
        cluster = self._cluster
        names = {server.server_id for server in survivors}
        self._wait(
            "the servers have left the failed NATS server",
            lambda: not any(fault.nats in cluster.nats_used_by(server) for server in survivors),
        )
        self._wait(
            "only survivors lead and are in sync",
            lambda: all(
                each.leader in names and names.issuperset(each.isr)
                for each in cluster.partitions(survivors[0]).values()
            ),
        )
        self._wait_for_progress(survivors[0])

    def _wait_for_progress(self, server: Server) -> None:
        """Wait until a new order is acked, and each partition commits more messages."""
        began = time.time()
        first: dict[tuple[str, int], int] = {}

        def commits() -> bool:
            found = self._cluster.partitions(server)
            marks = {
                key: self._high_watermark(*key, each.leader) for key, each in found.items() if each.leader
            }
            advanced = [mark > first.setdefault(key, mark) for key, mark in marks.items()]
            return len(marks) == len(found) and all(advanced)

        self._wait("an order is acked", lambda: self._shop.last_acked > began)
        self._wait("all partitions commit messages", commits)

    def _high_watermark(self, stream: str, partition: int, leader: str) -> int:
        request = api_pb2.FetchPartitionMetadataRequest(stream=stream, partition=partition)
        api = self._cluster.api(self._cluster.named(leader))
        return api.FetchPartitionMetadata(request, timeout=5).metadata.highWatermark

    def _roll(self) -> None:
        cluster = self._cluster
        leaders = {stream: self._chance.choice(cluster.all) for stream in (ORDERS, AUDIT)}
        order = self._chance.sample(cluster.all, SERVERS)
        self._heal(leaders)
        self._begin_step(f"rolling restart of {' '.join(server.server_id for server in order)}", leaders)
        began = time.time()
        for server in order:
            if (status := server.stop()) != 0:
                raise StuckError(f"{server.server_id} stopped with status {status}")
            server.spawn()
            self._wait(f"{server.server_id} is ready", lambda server=server: cluster.is_ready(server))
        self._measure("rolling restart", began)
        self.done["rolling restart"] += 1

    def _heal(self, leaders: dict[str, Server] | None = None) -> None:
        """Wait until the cluster is whole, with these leaders and a partition of `devices` on each server."""
        cluster = self._cluster
        began = time.time()
        placement = {(stream, 0): server for stream, server in (leaders or {}).items()}
        placement |= {(DEVICES, number): cluster[number] for number in range(PARTITIONS[DEVICES])}
        self._wait("all replicas are in sync", self._is_in_sync)
        # A transfer keeps the order of plain messages only if the followers listen.
        self._wait("all followers listen", self._followers_listen)
        self._wait("the leaders are elected", lambda: self._elect(placement))
        self._wait("the servers are spread over NATS", cluster.is_spread)
        self._wait(
            "all followers listen to the new leaders", lambda: self._is_in_sync() and self._followers_listen()
        )
        self._wait_for_progress(cluster[0])
        self._measure("healing", began)

    def _is_in_sync(self) -> bool:
        views = (self._cluster.partitions(server) for server in self._cluster.all)
        return all(len(each.isr) == SERVERS for view in views for each in view.values())

    def _elect(self, placement: dict[tuple[str, int], Server]) -> bool:
        """Return whether the partitions have these leaders, and otherwise ask for that."""
        found = self._cluster.partitions(self._cluster[0])
        wrong = {key: server for key, server in placement.items() if found[key].leader != server.server_id}
        for (stream, partition), server in wrong.items():
            self._client.cluster.elect(stream, [partition], leader=server.server_id)
        return not wrong

    def _followers_listen(self) -> bool:
        found = self._cluster.partitions(self._cluster[0])
        leaders = [each.leader for (stream, _), each in found.items() if stream != ORDERS]
        return all(
            server.metric("standby_partitions") == sum(leader != server.server_id for leader in leaders)
            for server in self._cluster.all
        )

    def summary(self) -> str:
        """What was done, checked and found."""
        verdict = self.verdict
        lines = [
            "steps: " + ", ".join(f"{count} {kind}" for kind, count in sorted(self.done.items())),
            "longest: " + ", ".join(f"{phase} {seconds:.1f} s" for phase, seconds in self.longest.items()),
            "messages: " + ", ".join(f"{count} {what}" for what, count in verdict.counts.items()),
            f"anomalies of messages that a NATS server had when it failed: {len(verdict.exposed) or 'none'}",
            *(f"  {each}" for each in verdict.exposed),
            f"findings: {len(verdict.findings) or 'none'}",
            *(f"  {each}" for each in verdict.findings[:20]),
        ]
        return "\n".join(lines)


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 30))
    parser.add_argument("--faults", type=int, default=20)
    parser.add_argument("--restarts", type=int, default=10, help="rolling restarts of all three servers")
    parser.add_argument(
        "--only", nargs="+", choices=KINDS, default=KINDS, metavar="FAULT", help=f"only: {', '.join(KINDS)}"
    )
    parser.add_argument("--tls", action="store_true", help="TLS to clients, between servers and to NATS")
    parser.add_argument("--server-source", type=Path, help="run the servers from this built checkout")
    options = parser.parse_args()
    if options.server_source and not (options.server_source / "src" / "liftbridge").is_dir():
        parser.error(f"{options.server_source} is not a checkout of Liftbridge")
    return options


def main() -> int:
    """Run as the command line says; the exit status says whether anything was found."""
    options = _parse_arguments()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    directory = Path(tempfile.mkdtemp(prefix="liftbridge-chaos-nats-"))
    print(f"seed {options.seed}, in {directory}", flush=True)
    log_clients(directory / "clients.log")
    cluster = NatsCluster(directory, tls=options.tls)
    for server in cluster.all if options.server_source else ():
        server.environment["PYTHONPATH"] = str(options.server_source.resolve() / "src")
    try:
        with cluster, cluster.connect() as client:
            run = NatsFailures(cluster, client, options.seed)
            run.run(schedule(options.seed, options.faults, options.restarts, options.only))
    finally:
        for server in cluster.all:
            (directory / f"{server.server_id}.log").write_text(server.log)
    print(run.summary())
    if not run.verdict.findings:
        shutil.rmtree(directory)
        return 0
    (directory / "findings.txt").write_text("".join(f"{each}\n" for each in run.verdict.findings))
    print(f"data and logs are in {directory}")
    return 1


if __name__ == "__main__":
    sys.exit(main())
