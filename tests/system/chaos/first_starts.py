"""Servers that start for the first time, all as seeds, in any order and timing.

They may create one cluster only, and all have to be in it. NATS starts beside them, alone or as a
cluster, and a server may be killed and started again meanwhile, as by an impatient service manager.
tests/virtual/test_virtual_seeds.py covers a founder that is killed before any other server knows of it.
"""

from __future__ import annotations

import random
import signal
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from harness import Nats, Server, freeze
from ports import free_port
from servers import metadata, until

from .network import joined

# The longest time between the first start and the last one.
SPREAD_SECONDS = 4.0


def start_seeds(directory: Path, chance: random.Random, count: int = 3) -> list[str]:
    """Start new servers once. Returns what cannot be."""
    with ExitStack() as stack:
        nats_servers = _nats_servers(directory, chance.choice((1, 2)))
        servers = []
        for number in range(count):
            config = {
                "clustering.server.id": f"s{number}",
                "nats.servers": chance.sample([nats.url for nats in nats_servers], len(nats_servers)),
            }
            servers.append(Server(directory / f"server{number}", config, embedded=False))
        steps: list[tuple[float, Callable[[], object]]] = []
        for nats in nats_servers:
            stack.callback(nats.stop)
            steps.append((chance.choice((0, _moment(chance))), nats.start))
        for server in servers:
            stack.callback(server.close)
            steps.append((_moment(chance), server.spawn))
        begun = time.monotonic()
        for moment, step in sorted(steps, key=lambda step: step[0]):
            time.sleep(max(0, begun + moment - time.monotonic()))
            step()
        if chance.random() < 0.5:
            time.sleep(_moment(chance))
            victim = chance.choice(servers)
            _kill(victim, servers)
            victim.spawn()
        return _wrong_with(servers)


def _kill(victim: Server, servers: list[Server]) -> None:
    """Kill a server, but not while it is the only one that knows of its cluster."""
    freeze(victim.process.pid)
    if "creating cluster" in victim.log:
        victim.process.send_signal(signal.SIGCONT)
        until(lambda: any("serving clients" in each.log for each in servers if each is not victim))
    victim.kill()


def _moment(chance: random.Random) -> float:
    """Within the spread, and often at the same time as others."""
    return chance.choice((0, 0.2, chance.uniform(0, SPREAD_SECONDS)))


def _nats_servers(directory: Path, count: int) -> list[Nats]:
    ports = [free_port() for _ in range(count)]
    return [
        Nats(directory / f"nats{number}", joined(number, ports) if count > 1 else "", free_port())
        for number in range(count)
    ]


def _wrong_with(servers: list[Server]) -> list[str]:
    """What is wrong with the cluster that these servers have formed."""
    try:
        for server in servers:
            server.wait_up()
        for server in servers:
            api = server.api()
            until(lambda api=api: len(metadata(api).brokers) == len(servers))
    except AssertionError:
        logs = "\n".join(server.log for server in servers)
        return [f"new seeds have not formed one cluster:\n{logs}"]
    return []
