"""Seeds that start together on simulated NATS servers create one cluster."""

from __future__ import annotations

import heapq
import random
from dataclasses import dataclass, field

import pytest

from liftbridge.broker.cluster.seed_election import SEED_EXPIRY, SILENCE_SECONDS, SeedElectionStateMachine

SECONDS = 60.0


@dataclass
class Nats:
    """One NATS server. It tells a listener whether it is the only one, and delivers announcements late."""

    random: random.Random
    listeners: set[str] = field(default_factory=set)

    def sole(self, name: str) -> bool:
        return not self.listeners - {name}


class Seed:
    """A server that looks for a cluster as `Seeding` does."""

    def __init__(self, name: str, nats: Nats, now: float, *, clustered: bool = False) -> None:
        self.name, self.nats = name, nats
        self.heard: dict[str, tuple[float, bool]] = {}
        nats.listeners.add(name)
        self.election = SeedElectionStateMachine(name, now, crowded=not nats.sole(name), clustered=clustered)
        self.listens, self.again = True, now
        self.sole = nats.sole(name)

    def step(self, now: float):
        if self.listens or now >= self.again:
            self.nats.listeners.add(self.name)
            self.sole = self.nats.sole(self.name)
        rivals = {name: claims for name, (when, claims) in self.heard.items() if when >= now - SEED_EXPIRY}
        step = self.election.step(now, sole=self.sole, rivals=rivals)
        if not step.listens:
            self.nats.listeners.discard(self.name)
            self.again = now + step.pause
        self.listens = step.listens
        return step


def play(seed: int, *, monitored: bool = False, crashes: bool = True) -> tuple[int, float]:
    """Run a few seeds until one has created a cluster and the others know. Returns the number of clusters,
    and when the first was created."""
    chance = random.Random(seed)
    nats = Nats(chance, {"a monitoring tool"} if monitored else set())
    events: list[tuple[float, int, str, str, bool]] = []
    order = iter(range(1_000_000))
    names = chance.sample("abcde", chance.randint(1, 5))
    spread = chance.choice((0.0, 0.01, 0.5, 5.0))
    seeds: dict[str, Seed] = {}
    clusters: list[float] = []
    members: set[str] = set()
    known = SECONDS  # when the cluster answers

    def at(time: float, kind: str, name: str, claims: bool = False) -> None:
        heapq.heappush(events, (time, next(order), kind, name, claims))

    for name in names:
        at(chance.uniform(0, spread), "start", name)
    crashing = chance.choice(names) if crashes and len(names) > 1 else ""
    if crashing:
        at(chance.uniform(0, 6), "crash", crashing)
    while events:
        now, _, kind, name, claims = heapq.heappop(events)
        if now > SECONDS:
            break
        if kind == "start":
            seeds[name] = Seed(name, nats, now)
            at(now, "step", name)
        elif kind == "crash" and name in seeds and name not in members:
            del seeds[name]
            nats.listeners.discard(name)
            at(now + chance.uniform(0.5, 10), "start", name)
        elif kind == "hear":
            source, target = name.split()
            if target in seeds:
                seeds[target].heard[source] = now, claims
        elif kind == "creating" and now < known:
            for other in seeds.keys() - {name}:
                at(now + 0.05, "hear", f"{name} {other}", claims=True)
            at(now + 0.5, "creating", name)
        elif kind == "step" and name in seeds and name not in members:
            if now >= known:  # this server joins it
                members.add(name)
                nats.listeners.add(name)
                continue
            step = seeds[name].step(now)
            if step.creates:
                clusters.append(now)
                members.add(name)
                written = now + chance.choice((0.01, 0.1, 10.0))  # a slow disk
                known = min(known, written + 0.05)
                at(now, "creating", name)
                continue
            for other in seeds.keys() - {name}:
                at(now + chance.uniform(0, 0.05), "hear", f"{name} {other}", step.claims)
            late = chance.choice((0.0, 0.0, 0.1, 0.5))  # a busy machine
            at(now + step.pause + late, "step", name)
    return len(clusters), min(clusters, default=SECONDS)


@pytest.mark.parametrize("monitored", [False, True])
def test_seeds_that_start_together_create_one_cluster(monitored):
    for seed in range(400):
        clusters, created = play(seed, monitored=monitored)
        assert clusters == 1, seed
        assert created < 30, seed


def test_seed_alone_creates_the_cluster_at_once():
    assert (
        SeedElectionStateMachine("a", 0.0, crowded=False, clustered=False)
        .step(0.0, sole=True, rivals={})
        .creates
    )


def test_seed_waits_for_others_that_may_not_be_reachable_yet():
    for crowded, clustered in ((True, False), (False, True)):
        election = SeedElectionStateMachine("a", 0.0, crowded=crowded, clustered=clustered)
        step = election.step(0.0, sole=True, rivals={})
        assert (step.creates, step.claims, step.listens) == (False, True, True)
        assert election.step(10.0, sole=True, rivals={}).creates


def test_of_two_claims_the_lower_id_stays():
    """Two NATS servers that connect late tell both seeds that they are alone."""
    low, high = (SeedElectionStateMachine(name, 0.0, crowded=False, clustered=True) for name in "ab")
    assert low.step(0.0, sole=True, rivals={}).claims
    assert high.step(0.0, sole=True, rivals={}).claims
    assert low.step(1.0, sole=False, rivals={"b": True}).claims is False
    assert low.step(1.1, sole=True, rivals={"b": True}).reason == "b creates the cluster"
    assert high.step(1.0, sole=True, rivals={"a": True}).reason == "a creates the cluster"


def test_seed_does_not_wait_for_one_that_is_gone():
    election = SeedElectionStateMachine("b", 0.0, crowded=True, clustered=False)
    assert not election.step(0.0, sole=False, rivals={"a": True}).claims
    assert not election.step(SILENCE_SECONDS - 0.1, sole=False, rivals={}).claims
    assert election.step(SILENCE_SECONDS, sole=False, rivals={}).claims
    assert election.step(SILENCE_SECONDS + 2, sole=False, rivals={}).creates
