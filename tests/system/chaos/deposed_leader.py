"""The sequence of faults after which a server with stale metadata meets a leader that was deposed.

1. The leader is paused, and the others elect a new one, which acks more messages.
2. The others are killed, and the old leader wakes up.
3. One of the others restarts. Its metadata snapshot may still name the old leader.
4. The rest restart.

Random faults almost never arrive in this order, so every timed round includes it.
"""

from __future__ import annotations

import itertools
import random
import time
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path

from harness import Server
from servers import described, until

from liftbridge.client import LiftbridgeError

from . import impairments
from .clients import Scene
from .progress import CLIENT_SECONDS

NAME = "deposed_leader_returns"
NEW_ACKS = 5


def deposed_leader_returns(scene: Scene, chance: random.Random, note: Callable[[str], None]) -> None:
    """Run the sequence against the leader of a scene's stream. Afterwards, all servers have been started."""
    network = scene.network
    old = network.leader_of(scene.stream)
    others = [server for server in network.all if server is not old]
    replicas = described(network.api(old), scene.stream).replicas
    first = chance.choice([server for server in others if server.server_id in replicas])
    _take_snapshot(scene, first)
    with impairments.paused(network, old):
        note(f"{NAME}: paused {old.server_id}, the leader of {scene.stream}")
        time.sleep(1)  # for acks that were on their way
        newest = scene.history.newest
        try:
            until(lambda: scene.history.newest >= newest + NEW_ACKS, CLIENT_SECONDS)
        except AssertionError:
            scene.history.fails(f"no acks for {CLIENT_SECONDS:g} s while {old.server_id} was paused")
        for server in others:
            server.kill()
        note(f"{NAME}: killed the others at offset {scene.history.newest}")
    # A vote needs a sync. A slow disk therefore delays the election that would end the stale state.
    slow_disk = network.machines and chance.random() < 0.75
    with impairments.syncs_hang(network, old) if slow_disk else nullcontext():
        first.spawn()
        disk = ", whose syncs hang" if slow_disk else ""
        note(f"{NAME}: woke {old.server_id}{disk}, and restarted {first.server_id}")
        time.sleep(chance.uniform(6, 10))
    time.sleep(chance.uniform(2, 8))
    for server in others:
        if server is not first:
            server.spawn()
    note(f"{NAME}: restarted the rest")


def _take_snapshot(scene: Scene, server: Server) -> None:
    """Change the metadata until a server takes a snapshot. It names the current leader, and the next one is
    not due for a while."""

    def snapshots() -> set[Path]:
        return set(server.data_dir.glob("metadata/snapshot-*[0-9]"))

    before, limits = snapshots(), itertools.count(10**9)
    with scene.network.connect() as client:

        def change() -> set[Path]:
            client.cluster.edit_stream(scene.stream, retention_max_messages=next(limits))
            return snapshots() - before

        until(change, retry_on=LiftbridgeError, describe=lambda: f"{server.server_id} takes no snapshot")
