"""How many plain NATS messages a stream loses when its leader is killed or replaced, beside JetStream.

    python benchmarks/plain_messages.py [--kills 50] [--transfers 50] [--topology leaves]

Publishers send numbered messages at a steady rate and without acks to a stream with three replicas. They are
connected to NATS servers that never fail. A killed leader is restarted once it has a successor, and the next
fault follows when all replicas are in sync. Kills and transfers each have their own stream, which is read at
the end. The exit status is 1 if Liftbridge has lost, doubled or reordered a message. This needs Go.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import deployments
import nats
import yaml
from deployments import TOPOLOGIES, Deployment, Server, Settings
from real_clients import SYSTEMS, build_go_load
from tables import machine_line, table

from liftbridge.bench import machine
from liftbridge.client import AckPolicy, LiftbridgeError, connect

REPLICAS = 3
PUBLISHERS = 4
MESSAGE_BYTES = 64
POLL_INTERVAL = 0.1
SETTLE_SECONDS = 2.0  # for subscriptions and messages to cross the NATS servers
TIMEOUT = 120.0


@dataclass(frozen=True)
class State:
    leader: str
    in_sync: bool


class LiftbridgeStream:
    """A stream as one server sees it."""

    def __init__(self, name: str) -> None:
        self.name = name

    async def create(self, via: Server) -> None:
        async with connect(via.address) as client:
            await client.create_stream(self.name, replication_factor=REPLICAS)

    async def state(self, via: Server) -> State:
        async with connect(via.address) as client:
            partition = (await client.metadata([self.name])).streams[self.name].partitions[0]
        return State(partition.leader, len(partition.isr) == REPLICAS)

    async def transfer(self, via: Server, successor: str) -> None:
        async with connect(via.address) as client:
            await client.cluster.elect(self.name, leader=successor)

    async def finish(self, via: Server) -> int:
        """Commit an empty message, and return the number of messages."""
        async with connect(via.address) as client:
            return (await client.publish(self.name, b"", ack_policy=AckPolicy.ALL)).offset + 1


class JetStreamStream:
    """The same for JetStream."""

    def __init__(self, name: str) -> None:
        self.name = name

    async def _request(self, via: Server, subject: str, body: object = None, seconds: float = TIMEOUT) -> Any:
        async with await nats.connect(via.address) as connection:
            reply = await connection.request(subject, json.dumps(body).encode() if body else b"", seconds)
        if "error" in (response := json.loads(reply.data)):
            raise nats.errors.Error(response["error"])
        return response

    async def create(self, via: Server) -> None:
        config = {"name": self.name, "num_replicas": REPLICAS}
        await self._request(via, f"$JS.API.STREAM.CREATE.{self.name}", config)

    async def state(self, via: Server) -> State:
        cluster = (await self._request(via, f"$JS.API.STREAM.INFO.{self.name}", seconds=1))["cluster"]
        current = sum(each["current"] for each in cluster.get("replicas", []))
        return State(cluster.get("leader", ""), current == REPLICAS - 1)

    async def transfer(self, via: Server, successor: str) -> None:
        placement = {"placement": {"preferred": successor}}
        await self._request(via, f"$JS.API.STREAM.LEADER.STEPDOWN.{self.name}", placement)

    async def finish(self, via: Server) -> int:
        return (await self._request(via, self.name))["seq"]


Stream = LiftbridgeStream | JetStreamStream


async def _wait_for(stream: Stream, via: Server, condition: Callable[[State], bool]) -> State:
    deadline, state = time.monotonic() + TIMEOUT, None
    while time.monotonic() < deadline:
        with suppress(LiftbridgeError, nats.errors.Error):  # there may be no answer during an election
            if (state := await stream.state(via)).leader and condition(state):
                return state
        await asyncio.sleep(POLL_INTERVAL)
    raise SystemExit(
        f"the stream has not recovered within {TIMEOUT:.0f} s: {state}; see the logs with --keep"
    )


async def _replace_leader(stream: Stream, deployment: Deployment, *, kill: bool) -> None:
    leader = (await _wait_for(stream, deployment.servers[0], lambda state: state.in_sync)).leader
    number = int(leader.removeprefix("n"))
    successor = (number + 1) % REPLICAS
    victim, via = deployment.servers[number], deployment.servers[successor]
    if kill:
        victim.kill()
    else:
        await stream.transfer(via, f"n{successor}")
    await _wait_for(stream, via, lambda state: state.leader != leader)
    if kill:
        victim.start()
        victim.wait_ready()
    await _wait_for(stream, via, lambda state: state.in_sync)


async def _run(
    system: str, fault: str, deployment: Deployment, go_load: Path, options: argparse.Namespace
) -> list[int]:
    """Return the numbers of sent, lost, doubled and reordered messages."""
    stream = LiftbridgeStream(fault) if system == "liftbridge" else JetStreamStream(fault)
    await stream.create(deployment.servers[0])
    await asyncio.sleep(SETTLE_SECONDS)
    common = [go_load, f"--prefix={fault}", f"--clients={PUBLISHERS}", f"--size={MESSAGE_BYTES}"]
    addresses = ",".join(each.address for each in deployment.nats)
    flags = ["--mode=plain", f"--address={addresses}", f"--rate={options.rate}"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    publishers = await asyncio.create_subprocess_exec(*common, *flags, **pipes)
    try:
        await publishers.stdout.readline()
        await asyncio.sleep(SETTLE_SECONDS)
        for _ in range(getattr(options, fault)):
            await _replace_leader(stream, deployment, kill=fault == "kills")
            await asyncio.sleep(options.pause)
    finally:
        publishers.stdin.close()
    (sent,) = await _numbers(publishers)
    await asyncio.sleep(SETTLE_SECONDS)
    stored = await stream.finish(deployment.servers[0])
    flags = ["--mode=audit", f"--system={system}", f"--address={deployment.address}", f"--messages={stored}"]
    distinct, *faults = await _numbers(await asyncio.create_subprocess_exec(*common, *flags, **pipes))
    return [sent, sent - distinct, *faults]


async def _numbers(load: asyncio.subprocess.Process) -> list[int]:
    output, _ = await load.communicate()
    if load.returncode:
        raise SystemExit("the load program has failed")
    return [int(each) for each in output.split()]


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--kills", type=int, default=50)
    parser.add_argument("--transfers", type=int, default=50)
    parser.add_argument("--system", action="append", choices=SYSTEMS, help="repeatable (both)")
    parser.add_argument("--topology", action="append", choices=TOPOLOGIES, help="of NATS; repeatable (all)")
    parser.add_argument("--rate", type=int, default=20_000, help="messages per second in all (20000)")
    parser.add_argument("--pause", type=float, default=0.3, help="seconds from a recovery to a fault (0.3)")
    parser.add_argument("--config", type=yaml.safe_load, default={}, help="settings of Liftbridge, as YAML")
    parser.add_argument("--python", default=sys.executable, help="the interpreter of the Liftbridge servers")
    parser.add_argument("--keep", type=Path, help="a new directory in which to keep the data and the logs")
    return parser.parse_args()


def main() -> int:
    options, facts, rows, failed = _parse(), machine.describe(), [], False
    # Otherwise a restarted server would take the leadership back, and kills would be mixed with transfers.
    config = {"clustering.leader.rebalance.enabled": False, **options.config}
    with tempfile.TemporaryDirectory(prefix="liftbridge-bench-") as name:
        go_load = build_go_load(Path(name))
        for system, topology in itertools.product(options.system or SYSTEMS, options.topology or TOPOLOGIES):
            if (system, topology) == ("jetstream", "single"):
                continue  # its three replicas need three NATS servers
            directory = Path(options.keep or name, f"{system}-{topology}").resolve()
            settings = Settings(servers=REPLICAS, sync="always", topology=topology, config=config)
            with deployments.deploy(system, settings, directory, directory, options.python) as deployment:
                for fault in ("transfers", "kills"):
                    if count := getattr(options, fault):
                        counts = asyncio.run(_run(system, fault, deployment, go_load, options))
                        failed |= system == "liftbridge" and any(counts[1:])
                        rows.append([system, topology, f"{count} {fault}", *(f"{each:,}" for each in counts)])
                        print(*rows[-1], sep=" | ", file=sys.stderr, flush=True)
    head = ["system", "NATS", "faults", "sent", "lost", "doubled", "reordered"]
    print(f"### plain messages\n\n{table(head, rows)}\n{machine_line(facts)}")
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
