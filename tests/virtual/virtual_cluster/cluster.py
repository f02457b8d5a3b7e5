"""Starts, kills and pauses the servers of a run, and asks them for their health.

Invariants:
- Servers have the default settings, apart from addresses, busy polling and what the scenario sets.
- A killed server runs no more code. Its connections are closed and its locks released.
- A server that ends with an exception fails the run, unless its syncs fail or the scenario expects it.
"""

from __future__ import annotations

import json
import math
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import AbstractAsyncContextManager, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace

import trio
from chaos.competing_writers import MASTER_KEY

from liftbridge.broker.app import LiftbridgeServer
from liftbridge.broker.config import load
from liftbridge.broker.obs.endpoint import MonitoringEndpoint
from liftbridge.broker.services import ServiceRegistry
from liftbridge.client import Client, Options, connect
from liftbridge.proto.health_pb2 import HealthCheckResponse
from liftbridge.util.containment import FAILURES, FailureRegistry
from virtual_cluster import raw_rpc
from virtual_cluster.disk import Disk
from virtual_cluster.nats import NatsCluster
from virtual_cluster.network import HOST, PORTS
from virtual_cluster.world import CURRENT, Machine, Process, describe, world


@dataclass(frozen=True)
class Readiness:
    """The response of `/readyz`."""

    ready: bool
    reasons: list[str]
    problems: list[str]


@dataclass
class _Life:
    process: Process
    server: LiftbridgeServer
    serving: trio.Event = field(default_factory=trio.Event)
    ended: trio.Event = field(default_factory=trio.Event)
    may_fail: bool = False
    error: Exception | None = None


class Cluster:
    """The servers s1, s2 and so on. Their data directories are below the working directory.

    Attributes:
        tasks: a nursery for background tasks, which are cancelled when the scenario ends.
        token: the token of `client`, if the servers need one.
        kills: how often each server was killed.
        deaths: for each server, the beginning and the end of each time that it was killed, crashed or paused.
        nats: the name of the cluster's first NATS server in the network.
        nats_cluster: all its NATS servers. Call its `grow` before `form` to have three.
    """

    def __init__(self, servers: trio.Nursery, tasks: trio.Nursery, prefix: str = "s") -> None:
        self.tasks = tasks
        self.nats = f"nats-{prefix}"
        self._prefix = prefix
        self.network = world.network
        self.names: tuple[str, ...] = ()
        self.token: str | None = None
        self.kills: Counter[str] = Counter()
        self.deaths: defaultdict[str, list[tuple[float, float]]] = defaultdict(list)
        self.machines: dict[str, Machine] = {}
        self.disks: dict[str, Disk] = {}
        self.directories: dict[str, Path] = {}
        self._settings: dict[str, object] = {}
        self._servers = servers
        self._lives: dict[str, _Life] = {}
        self.nats_cluster = NatsCluster(servers, self.nats)

    def another(self) -> Cluster:
        """Return a second cluster in the same network, with the servers m1, m2 and so on and its own NATS."""
        return Cluster(self._servers, self.tasks, "m")

    async def form(self, settings: dict[str, object] | None = None, *, size: int = 3) -> None:
        """Start a new cluster, and wait until all servers serve clients."""
        self.names = tuple(f"{self._prefix}{number + 1}" for number in range(size))
        self._settings = {"clustering.raft.bootstrap.peers": self.names, "busy.polling": False}
        # The model of a disk holds copies of whole files, and a small ring also wraps around sooner.
        self._settings["streams.write.ahead.bytes"] = 256 << 10
        self._settings |= settings or {}
        for name in self.names:
            self.start(name)
        await self.wait_serving(*self.names)

    def configure(self, settings: dict[str, object]) -> None:
        """Change settings for all later starts."""
        self._settings |= settings

    def machine(self, name: str) -> Machine:
        """Return the machine of a server, which is new if the server has not started before."""
        if name not in self.machines:
            self.disks[name] = disk = Disk(name)
            self.machines[name], self.directories[name] = Machine(name, disk), disk.directory
        return self.machines[name]

    def others(self, *names: str) -> list[str]:
        return [name for name in self.names if name not in names]

    def nats_of(self, name: str) -> str:
        """Return the NATS server that a server prefers, and that counts as being on its machine."""
        names = self.nats_cluster.names
        return names[self.names.index(name) % len(names)]

    def client(self, *names: str, **options: float | str) -> AbstractAsyncContextManager[Client]:
        """Connect a client that starts from these servers, or from all."""
        return connect(*self.addresses(*names), token=self.token, options=Options(**options))

    def addresses(self, *names: str) -> list[str]:
        return [f"{HOST}:{PORTS[name]}" for name in names or self.names]

    # Processes.

    def start(self, name: str, settings: dict[str, object] | None = None) -> None:
        assert name not in self._lives or not self.is_alive(name), f"{name} is already running"
        world.log(f"start {name}")
        machine = self.machine(name)
        machine.disk.note_start()
        own = {
            "listen": f"{HOST}:{PORTS[name]}",
            "data.dir": self.directories[name],
            "clustering.server.id": name,
            "nats.servers": self.nats_cluster.urls,
        }
        server = LiftbridgeServer(load(None, self._settings | own | (settings or {}), MASTER_KEY))
        life = _Life(Process(name, machine), server)
        if name in self._lives and not self._lives[name].serving.is_set():
            life.serving = self._lives[name].serving  # `wait_serving` outlasts a failed start
        self._lives[name] = life
        self._servers.start_soon(self._serve, life)

    async def _serve(self, life: _Life) -> None:
        CURRENT.set(process := life.process)
        FAILURES.set(FailureRegistry())
        await trio.lowlevel.checkpoint()  # it may have been paused or killed already
        try:
            await life.server.serve(SimpleNamespace(started=lambda _: life.serving.set()))
        except Exception as error:
            world.log(text := f"{process.name} has crashed:\n{describe(error)}")
            life.error = error
            self.deaths[process.name].append((world.now(), world.now()))
            if not (process.machine.disk.fails or life.may_fail):
                world.faults.append(text)
        world.log(f"{process.name} has exited")
        self._end(life)

    async def wait_serving(self, *names: str) -> None:
        for name in names:
            await self._lives[name].serving.wait()

    async def wait_exit(self, name: str) -> Exception | None:
        """Wait until a server has ended in any way. Return its error, which then does not fail the run."""
        (life := self._lives[name]).may_fail = True
        await life.ended.wait()
        return life.error

    async def wait_failure(self, name: str) -> Exception:
        """Wait until a server exits with an error, such as a refused start, and return the error."""
        error = await self.wait_exit(name)
        assert error is not None, f"{name} has exited normally"
        return error

    def is_alive(self, name: str) -> bool:
        return self._lives[name].process.alive

    def is_paused(self, name: str) -> bool:
        return self.is_alive(name) and self._lives[name].process.paused

    def is_running(self, name: str) -> bool:
        return self.is_alive(name) and not self.is_paused(name)

    def is_serving(self, name: str) -> bool:
        """Return whether a server is running and has finished its startup."""
        return self.is_running(name) and self._lives[name].serving.is_set()

    def stop(self, name: str) -> None:
        """Begin a graceful shutdown, like SIGTERM."""
        world.log(f"stop {name}")
        with self._as_process(name):
            self._lives[name].server.stop()

    def kill(self, *names: str, power_lost: bool = False, torn: bool = False) -> None:
        """Act like kill -9. With `power_lost`, the disk loses what was not synced, or if `torn` a part."""
        for name in names:
            world.log(f"kill {name}{' and drop what it has not synced' if power_lost else ''}")
            if self.is_alive(name):
                self.kills[name] += 1
                self.deaths[name].append((world.now(), world.now()))
                self._end(self._lives[name])
            if power_lost:
                machine = self.machines[name]
                machine.boots += 1
                machine.disk.lose_power(machine.time_ns(), torn=torn)

    def pause(self, name: str) -> None:
        """Act like SIGSTOP: no task of the server runs, but its sockets still accept data."""
        world.log(f"pause {name}")
        self.deaths[name].append((world.now(), math.inf))
        self._lives[name].process.pause()

    def resume(self, name: str) -> None:
        world.log(f"resume {name}")
        self.deaths[name] = [(begin, min(end, world.now())) for begin, end in self.deaths[name]]
        self._lives[name].process.resume()

    def _end(self, life: _Life) -> None:
        life.process.end()
        life.process.machine.disk.note_stop()
        life.ended.set()

    # Faults of the network that concern a whole server.

    def cut_off(self, name: str, *, keep_nats: bool = False) -> None:
        """Cut a server from everything but its clients."""
        self.network.cut(name, *self.others(name), *(() if keep_nats else self.nats_cluster.names))

    def lose_nats(self, name: str, how: str = "refused") -> None:
        """Take NATS from a server, whose connections are then "refused" or stay "silent"."""
        for nats in self.nats_cluster.names:
            {"refused": self.network.refuse, "silent": self.network.cut}[how](name, nats)

    # Health.

    def readiness(self, name: str) -> Readiness:
        """Return what `/readyz` says now."""
        status, _, body = self._page(name, "/readyz")
        content = json.loads(body)
        return Readiness(status == 200, content["reasons"], content["problems"])

    async def health(self, name: str) -> str:
        """Return the status of the gRPC health check, such as "SERVING"."""
        return HealthCheckResponse.ServingStatus.Name((await raw_rpc.call(name, "Check")).status)

    def metrics(self, name: str) -> str:
        """Return what `/metrics` says now."""
        return self._page(name, "/metrics")[2].decode()

    def _page(self, name: str, path: str) -> tuple[int, str, bytes]:
        with self.inside(name) as services:
            return MonitoringEndpoint(services).pages[path]()

    @contextmanager
    def inside(self, name: str) -> Iterator[ServiceRegistry]:
        """Run the block as code of a server, for what no client can cause or see."""
        with self._as_process(name):
            yield self._lives[name].server.services

    @contextmanager
    def _as_process(self, name: str) -> Iterator[None]:
        token = CURRENT.set(self._lives[name].process)
        try:
            yield
        finally:
            CURRENT.reset(token)
