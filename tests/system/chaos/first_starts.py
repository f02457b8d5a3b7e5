"""Servers that start for the first time, all as seeds, in any order and timing.

They may create one cluster only, and all have to be in it. NATS starts beside them, alone or as a
cluster, and a server may be killed and started again meanwhile, as by an impatient service manager. The one
exception is a server that is killed just after it has created a cluster: the others cannot know of that one.
"""

from __future__ import annotations

import random
import shutil
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path

from harness import Nats, Server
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
            victim.kill()
            founders = [server for server in servers if "creating cluster" in server.log]
            victim.spawn()
            if founders == [victim]:
                _rejoin_if_refused(victim, servers)
        return _wrong_with(servers)


def _rejoin_if_refused(founder: Server, servers: list[Server]) -> None:
    """Follow the advice of servers that exit because a second cluster was created without the founder."""
    if _exits_with(founder, "of which no other server was found"):
        shutil.rmtree(founder.data_dir)
        founder.spawn()
        for server in servers:
            if _exits_with(server, "there are several clusters"):
                server.spawn()


def _exits_with(server: Server, text: str) -> bool:
    """Wait until a server is up or has exited, and close it if its log contains `text`."""
    with suppress(AssertionError):  # `_wrong_with` reports any other failure
        server.wait_up()
    if text in server.log:
        server.close()
    return text in server.log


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
