"""The random faults of `chaos.py`, and their schedule, which a seed determines.

A fault is a generator that injects a failure, yields its duration in seconds, and then undoes it. It first
reserves the servers and links that it affects (`_held`), so that concurrent faults never undo each other.
A fault does nothing if its targets are reserved or its precondition does not hold.

`Trouble` starts and advances all faults in one thread. When its time is up, it starts no more and ends the
active ones at once.
"""

from __future__ import annotations

import contextlib
import functools
import os
import random
import signal
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

import grpc
from harness import Server, freeze
from servers import described, metadata

from . import impairments
from .impairments import Impairment
from .network import CLIENT, NATS, Network
from .plain import has_routes

Steps = Iterator[float]

LINKS = "links"
# The interval at which a fault polls a condition.
LOOK_SECONDS = 0.05
STOP_SECONDS = 30.0
FAILOVER_SECONDS = 10.0
CLOCK_ERRORS = (-600, -30, -1, 0, 0, 1, 30, 600)  # seconds


class StopError(Exception):
    """A server did not shut down cleanly."""


@dataclass
class Place:
    """The cluster that faults act on, and their random generator.

    Attributes:
        stream: the stream whose leader is targeted.
        longest: seconds that a fault lasts at most.
        note: adds an event to the timeline.
    """

    network: Network
    chance: random.Random
    stream: str
    longest: float
    note: Callable[[str], None]

    def seconds(self) -> float:
        """Choose the duration of a fault: usually short, sometimes longer than a session timeout."""
        return min(self.longest, self.chance.choice([0.05, 0.3, 1, 1, 3, 5, 8, 15]))

    def servers(self, count: int, *, running: bool = True) -> list[Server]:
        """Choose up to the given number of servers that no other fault has reserved."""
        free = [
            server
            for server in self.network.all
            if server.server_id not in self.network.held and (server.process is not None or not running)
        ]
        return self.chance.sample(free, min(count, len(free)))

    def leader(self) -> list[Server]:
        """Return the leader of the stream, if it is known and no other fault has reserved it."""
        for server in self.servers(len(self.network.all)):
            with contextlib.suppress(grpc.RpcError):
                leader = described(server.api(), self.stream).leader
                if leader and leader not in self.network.held:
                    found = self.network.named(leader)
                    return [found] if found.process is not None else []
        return []


Fault = Callable[[Place], Steps]


@contextlib.contextmanager
def _held(place: Place, *names: str) -> Iterator[bool]:
    """Reserve these resources during the block if all are free, and yield whether they were."""
    held = place.network.held
    free = bool(names) and not held & set(names)
    held |= set(names) if free else set()
    try:
        yield free
    finally:
        if free:
            held -= set(names)


def _ids(servers: Sequence[Server]) -> list[str]:
    return [server.server_id for server in servers]


def _impaired(impairment: Impairment, *resources: str) -> Fault:
    """Return the fault that impairs the leader or any other server, and also holds `resources`."""

    @functools.wraps(impairment)
    def fault(place: Place) -> Steps:
        victims = place.leader() if place.chance.random() < 0.5 else place.servers(1)
        if not victims or (impairment in impairments.OF_DISKS and not place.network.machines):
            return
        with _held(place, *_ids(victims), *resources) as free:
            if free:
                with impairment(place.network, victims[0]):
                    yield min(place.longest, place.chance.choice([1, 3, 5, 8, 15, 25]))

    return fault


# -- processes


def _killed(place: Place, victims: Sequence[Server]) -> Steps:
    with _held(place, *_ids(victims)) as free:
        if free:
            for victim in victims:
                victim.kill()
            yield place.seconds()
            for victim in victims:
                victim.spawn()


def kill(place: Place) -> Steps:
    """kill -9 of one server."""
    return _killed(place, place.servers(1))


def kill_leader(place: Place) -> Steps:
    """kill -9 of the stream's leader."""
    return _killed(place, place.leader())


def kill_minority(place: Place) -> Steps:
    """kill -9 of a minority of the servers."""
    return _killed(place, place.servers((len(place.network.all) - 1) // 2))


def kill_majority(place: Place) -> Steps:
    """kill -9 of a majority of the servers."""
    return _killed(place, place.servers(len(place.network.all) // 2 + 1))


def kill_all(place: Place) -> Steps:
    """kill -9 of all running servers at once."""
    return _killed(place, place.servers(len(place.network.all)))


def kill_two_leaders(place: Place) -> Steps:
    """Kill the leader, and then its successor as soon as it is elected."""
    first = place.leader()
    with _held(place, *_ids(first)) as free:
        if not free:
            return
        first[0].kill()
        end = time.monotonic() + FAILOVER_SECONDS
        while not (second := place.leader()) and time.monotonic() < end:
            yield LOOK_SECONDS
        yield from _killed(place, second)
        first[0].spawn()


def _stopped(place: Place, victim: Server) -> Steps:
    """Ask a server to stop, and wait until it has."""
    # A server that is still starting may not handle the signal yet.
    allowed = {0} if victim.is_up else {0, -signal.SIGTERM}
    place.network.ask_to_stop(victim)
    end = time.monotonic() + STOP_SECONDS
    assert victim.process is not None
    while victim.process.poll() is None:
        if time.monotonic() > end:
            victim.kill()
            raise StopError(f"{victim.server_id} did not stop within {STOP_SECONDS:g} seconds")
        yield LOOK_SECONDS
    status = victim.wait_end()
    if status not in allowed:
        raise StopError(f"{victim.server_id} stopped with status {status}")


def stop(place: Place) -> Steps:
    """Stop a server gracefully, and restart it."""
    victims = place.servers(1)
    with _held(place, *_ids(victims)) as free:
        if free:
            try:
                yield from _stopped(place, victims[0])
                yield place.seconds()
            finally:
                victims[0].spawn()


def rolling_restart(place: Place) -> Steps:
    """Restart each server gracefully, once the previous one is up again."""
    for victim in place.network.all:
        with _held(place, victim.server_id) as free:
            if not free or victim.process is None:
                continue
            try:
                yield from _stopped(place, victim)
            finally:
                victim.spawn()
            end = time.monotonic() + place.longest
            while not victim.is_up and time.monotonic() < end:
                yield LOOK_SECONDS


def restart_all_and_kill(place: Place) -> Steps:
    """Restart all servers gracefully twice, waiting until they are in sync. Then kill any one: by then,
    others have all of its messages, also those of paused partitions."""
    for _ in range(2):
        for victim in place.network.all:
            with _held(place, victim.server_id) as free:
                if not free or victim.process is None:
                    return
                try:
                    yield from _stopped(place, victim)
                finally:
                    victim.spawn()
                end = time.monotonic() + place.longest
                while not _all_in_sync(place.network):
                    if time.monotonic() > end:
                        return  # other faults prevent it
                    yield 10 * LOOK_SECONDS
    yield from kill(place)


def freeze_one(place: Place) -> Steps:
    """Suspend a server with SIGSTOP for a while."""
    victims = place.leader() if place.chance.random() < 0.5 else place.servers(1)
    with _held(place, *_ids(victims)) as free:
        if free and victims[0].process is not None and victims[0].process.poll() is None:
            freeze(victims[0].pid)
            try:
                yield min(place.longest, place.chance.choice([1, 1, 2, 3, 5, 10, 30, 60]))
            finally:
                os.kill(victims[0].pid, signal.SIGCONT)


def wipe(place: Place) -> Steps:
    """Delete a server's data while all other replicas are complete."""
    victims = place.servers(1)
    with _held(place, *place.network.names) as free:  # no other server may fail meanwhile
        if not free or not _all_in_sync(place.network):
            return
        place.network.wipe(victims[0])
    with _held(place, *_ids(victims)):
        yield place.seconds()
        victims[0].spawn()


def _all_in_sync(network: Network) -> bool:
    """Return whether every server is running, is a voter, and reports all replicas in sync."""
    if any(server.process is None for server in network.all) or not network.all_vote():
        return False
    try:
        return all(
            set(partition.isr) == set(partition.replicas) and len(partition.replicas) > 1
            for server in network.all
            for stream in metadata(server.api()).streamMetadata
            for partition in stream.partitions.values()
        )
    except grpc.RpcError:
        return False


# -- machines


def clock_jumps(place: Place) -> Steps:
    """Move a server's wall clock forward or back, by seconds or minutes."""
    machines = place.network.machines
    victims = place.servers(1)
    if machines and victims:
        error = place.chance.choice(CLOCK_ERRORS)
        machines[victims[0].server_id].clock(error)
        place.note(f"the clock of {victims[0].server_id}, and so its log, is off by {error:+} s")
        yield 0


def disk_full(place: Place) -> Steps:
    """Fill a server's disk for a while. The server must recover by itself afterwards."""
    victims = place.servers(1) if place.network.machines else []
    with _held(place, *_ids(victims)) as free:
        if free:
            machine = place.network.machines[victims[0].server_id]
            machine.full()
            yield place.seconds()
            machine.well()


def restart_on_full_disk(place: Place) -> Steps:
    """Kill a server and restart it on a full disk, then free the space."""
    victims = place.servers(1) if place.network.machines else []
    with _held(place, *_ids(victims)) as free:
        if free:
            machine = place.network.machines[victims[0].server_id]
            machine.full()
            victims[0].kill()
            victims[0].spawn()
            yield place.seconds()
            machine.well()


# -- links


def _cut(place: Place, resource: str, ways: Sequence[tuple[str, str]]) -> Steps:
    """Block some links. Their data is either delayed, or lost together with the connections."""
    proxies = place.network.proxies
    with _held(place, resource) as free:
        if free:
            change = place.chance.choice([proxies.cut, proxies.swallow])
            for way in ways:
                change(*way)
            place.note(f"{change.__name__}: {', '.join(f'{source} to {target}' for source, target in ways)}")
            yield place.seconds()
            for way in ways:
                proxies.heal(*way)


def _between(ones: Sequence[str], others: Sequence[str]) -> list[tuple[str, str]]:
    return [way for one in ones for other in others for way in ((one, other), (other, one))]


def partition(place: Place) -> Steps:
    """Two sides that do not reach each other; both reach NATS."""
    names = place.chance.sample(place.network.names, len(place.network.names))
    side = place.chance.randint(1, len(names) - 1)
    return _cut(place, LINKS, _between(names[:side], names[side:]))


def isolate_leader(place: Place) -> Steps:
    """Cut the leader off from the other servers, but not from NATS."""
    ones = _ids(place.leader())
    return _cut(place, LINKS, _between(ones, [name for name in place.network.names if name not in ones]))


def bridge(place: Place) -> Steps:
    """Two servers do not reach each other, and all others reach both."""
    one, other = place.chance.sample(place.network.names, 2)
    return _cut(place, LINKS, _between([one], [other]))


def one_way(place: Place) -> Steps:
    """Block either the outgoing or the incoming traffic between one server and others."""
    one, *others = place.chance.sample(place.network.names, len(place.network.names))
    ways = [(one, other) for other in others[: place.chance.randint(1, len(others))]]
    if place.chance.random() < 0.5:
        ways = [(target, source) for source, target in ways]
    return _cut(place, LINKS, ways)


def cut_from_nats(place: Place) -> Steps:
    """Some servers do not reach NATS, or are not reached by it; they reach each other."""
    names = place.chance.sample(place.network.names, place.chance.randint(1, len(place.network.names)))
    ways = _between(names, [NATS])
    return _cut(place, NATS, place.chance.choice([ways, ways, ways[::2], ways[1::2]]))


def cut_off(place: Place) -> Steps:
    """Cut a server off completely, in both directions."""
    name = place.chance.choice(place.network.names)
    others = [other for other in place.network.names if other != name]
    with _held(place, NATS) as free:
        if free:
            yield from _cut(place, LINKS, _between([name], [*others, NATS, CLIENT]))


def slow(place: Place) -> Steps:
    """Add varying latency to the links between servers."""
    proxies, names = place.network.proxies, place.network.names
    with _held(place, LINKS) as free:
        if free:
            ways = [way for way in _between(names, names) if way[0] != way[1]]
            for way in ways:
                delay = place.chance.choice([0, 0.002, 0.02, 0.2])
                proxies.slow(*way, delay=delay, rate=place.chance.choice([0, 50_000, 1_000_000]))
            yield place.seconds()
            for way in ways:
                proxies.heal(*way)


def lossy(place: Place) -> Steps:
    """Connections between servers, and to NATS, stall and break over and over."""
    proxies, end = place.network.proxies, time.monotonic() + place.seconds()
    with _held(place, LINKS, NATS) as free:
        while free and time.monotonic() < end:
            one, other = place.chance.sample([*place.network.names, NATS], 2)
            if place.chance.random() < 0.3:
                proxies.reset(one, other)
            else:
                proxies.cut(one, other)
                yield place.chance.uniform(0.01, 0.5)
                proxies.heal(one, other)
            yield place.chance.uniform(0.01, 0.3)


# -- NATS


def kill_nats(place: Place) -> Steps:
    """kill -9 of one NATS server, or of all."""
    with _held(place, "nats-server") as free:
        if free:
            servers = place.network.nats_servers
            victims = place.chance.sample(servers, place.chance.randint(1, len(servers)))
            for victim in victims:
                victim.stop()
            yield place.seconds()
            for victim in victims:
                victim.start()


def freeze_nats(place: Place) -> Steps:
    """Suspend a NATS server for a while."""
    with _held(place, "nats-server") as free:
        process = place.chance.choice(place.network.nats_servers).process
        if free and process is not None:
            freeze(process.pid)
            try:
                yield place.seconds()
            finally:
                os.kill(process.pid, signal.SIGCONT)


def lame_duck(place: Place) -> Steps:
    """A NATS server stops in lame duck mode, as for a planned upgrade, and comes back."""
    with _held(place, "nats-server") as free:
        if not free:
            return
        victim, *others = place.chance.sample(place.network.nats_servers, len(place.network.nats_servers))
        if victim.process is None:
            return
        victim.process.send_signal(signal.SIGUSR2)
        while victim.process.poll() is None:
            yield LOOK_SECONDS
        victim.start()
        end = time.monotonic() + STOP_SECONDS
        while not has_routes(victim, others):
            if time.monotonic() > end:
                raise StopError("the NATS servers do not find each other again")
            yield LOOK_SECONDS


def permission_revoked(place: Place) -> Steps:
    """NATS no longer lets the servers subscribe to the subject of the stream, and later does again."""
    network = place.network
    with _held(place, "nats-server") as free:
        if free and all(nats.process is not None for nats in network.nats_servers):
            network.deny_subscriptions(place.stream)
            try:
                yield place.seconds()
            finally:
                network.deny_subscriptions()


PROCESSES: dict[Fault, int] = {
    kill: 3,
    kill_leader: 3,
    kill_minority: 1,
    kill_majority: 1,
    kill_all: 1,
    kill_two_leaders: 2,
    stop: 2,
    rolling_restart: 1,
    restart_all_and_kill: 1,
    freeze_one: 3,
    wipe: 1,
}
MACHINES: dict[Fault, int] = {
    clock_jumps: 2,
    disk_full: 2,
    restart_on_full_disk: 1,
    _impaired(impairments.syncs_fail): 2,
    _impaired(impairments.syncs_hang): 3,
}
NETWORK: dict[Fault, int] = {
    partition: 3,
    isolate_leader: 3,
    bridge: 2,
    one_way: 3,
    cut_from_nats: 2,
    cut_off: 2,
    _impaired(impairments.only_clients, LINKS, NATS): 2,
    _impaired(impairments.nats_refused, NATS): 2,
    _impaired(impairments.server_connections_stop, LINKS, NATS): 1,
    _impaired(impairments.client_connections_stop, CLIENT): 1,
    slow: 2,
    lossy: 2,
    kill_nats: 1,
    freeze_nats: 1,
    permission_revoked: 2,
    lame_duck: 2,
}
# Faults with their weights, and how many there may be at a time.
PROFILES: dict[str, tuple[dict[Fault, int], int]] = {
    "processes": (PROCESSES, 1),
    "network": (NETWORK, 1),
    # Nothing else, so that no plain message may be lost either.
    "lame-duck": ({lame_duck: 1}, 1),
    "machines": ({**MACHINES, kill: 1}, 1),
    "everything": ({**PROCESSES, **MACHINES, **NETWORK}, 3),
}


class Trouble:
    """Starts the faults of a profile at random times.

    Attributes:
        over: set it to stop the faults.
        done: how often each fault has happened, by its name.
        findings: violations that were noticed during the faults.
        calm: multiplies the pause between two faults.
    """

    def __init__(self, network: Network, chance: random.Random, profile: str) -> None:
        self.over = threading.Event()
        self.done: Counter[str] = Counter()
        self.findings: list[str] = []
        self.calm = 1.0
        self._network = network
        self._chance = chance
        self._faults, self._at_a_time = PROFILES[profile]
        self._active: list[tuple[float, str, Steps]] = []

    def run(self, stream: str, seconds: float, note: Callable[[str], None]) -> None:
        """Inject faults for the given time and pass each to `note`. All have ended on return."""
        place = Place(self._network, self._chance, stream, longest=seconds / 2, note=note)
        end = time.monotonic() + seconds
        begin = 0.0
        while (now := time.monotonic()) < end or self._active:
            if self.over.is_set():
                end = now
            if begin <= now < end and len(self._active) < self._at_a_time:
                # Most faults overlap, but some pauses are long enough for a recovery.
                begin = now + self.calm * self._chance.choice([0.2, 1, 2, 4, 12])
                (fault,) = self._chance.choices(list(self._faults), list(self._faults.values()))
                self._step(fault.__name__, fault(place), note, first=True)
            due = [each for each in self._active if each[0] <= now or now >= end]
            self._active = [each for each in self._active if each not in due]
            for _, name, steps in due:
                self._step(name, steps, note)
            self.restart_exited()
            time.sleep(LOOK_SECONDS)
        self.restart_exited()

    def _step(self, name: str, steps: Steps, note: Callable[[str], None], *, first: bool = False) -> None:
        """Advance a fault to its next wait."""
        before = set(self._network.held)
        try:
            wait = next(steps)
        except StopIteration:
            if not first:
                note(f"{name} ends")
            return
        except StopError as error:
            self.findings.append(str(error))
            return
        self.done[name] += first
        if (taken := self._network.held - before) or first:
            note(f"{name}: {', '.join(sorted(taken))}")
        self._active.append((time.monotonic() + wait, name, steps))

    def restart_exited(self) -> None:
        """Report and restart the servers that have exited without a fault."""
        for server in self._network.ended():
            self.findings.append(f"{server.server_id} has ended by itself")
            server.spawn()
