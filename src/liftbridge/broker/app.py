"""Starts and stops the services of the server.

The services start in the order of `PARTS` and stop in reverse order. Each manages its own components and
reports its state (`parts.py`).

The HTTP endpoint starts before anything that may have to wait. A server that waits for NATS or for a cluster
is healthy and reports what it waits for.

During a shutdown, gRPC clients first get UNAVAILABLE. Then the partitions sync their messages and send the
acks, and finally the NATS connections close. A second signal exits at once, which the logs survive.

Tests: tests/system/server/test_server_lifecycle.py.
"""

from __future__ import annotations

import logging
import os
import signal
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import trio

from liftbridge.broker.api.part import Api
from liftbridge.broker.authz.access import Access
from liftbridge.broker.cluster.cluster import Cluster
from liftbridge.broker.cluster.health import ClusterHealth
from liftbridge.broker.cluster.part import Metadata
from liftbridge.broker.config import Config
from liftbridge.broker.connections.part import Connections, NatsServer
from liftbridge.broker.connections.port import cannot_listen
from liftbridge.broker.datadir.foreign_data import refuse_foreign_data
from liftbridge.broker.datadir.identity import DataDirectory
from liftbridge.broker.datadir.part import Storage
from liftbridge.broker.lifecycle import Lifecycle, ServerPhase
from liftbridge.broker.mirrors.part import Mirrors
from liftbridge.broker.partitions.part import Partitions
from liftbridge.broker.parts import Observe, Parts, background
from liftbridge.broker.quotas.part import Quotas
from liftbridge.broker.replication.part import Replication
from liftbridge.net.nats.asyncio_bridge import BRIDGE

PARTS = (Connections, Metadata, ClusterHealth, Storage, Replication, Partitions, Mirrors, Quotas, Api)
"""The services, in the order in which they start after the HTTP endpoint and the embedded NATS server."""

logger = logging.getLogger("liftbridge")


@dataclass(frozen=True)
class Addresses:
    """The addresses of a running server: the bound gRPC host and port, and its NATS servers."""

    server_id: str
    grpc_host: str
    grpc_port: int
    nats: tuple[str, ...]


class Server:
    """A liftbridge server. Call `serve` to run it.

    Arguments:
        embedded_host: the address of an embedded NATS server without a configuration file. None means all
            interfaces.
        embedded_port: its port. None means 4222, and 0 means any free port.
        observe: returns the task that observes the server.
        lifecycle: follows the phases of the server, for a service manager.

    Attributes:
        parts: the services, available while the server runs.
    """

    parts: Parts

    def __init__(
        self,
        config: Config,
        *,
        embedded_host: str | None = None,
        embedded_port: int | None = None,
        observe: Observe | None = None,
        lifecycle: Lifecycle | None = None,
    ) -> None:
        self._config = config
        self._embedded_host = embedded_host
        self._embedded_port = embedded_port
        self._observe = observe
        self._lifecycle = lifecycle or Lifecycle()
        self._stop = trio.Event()
        self._access = Access(config, partial(self._lifecycle.enter, ServerPhase.SERVING))
        self._starting: trio.CancelScope | None = trio.CancelScope()

    def stop(self) -> None:
        """Start a graceful shutdown, or abort the startup if it is still in progress."""
        self._lifecycle.enter(ServerPhase.STOPPING)
        self._stop.set()
        if self._starting is not None:
            self._starting.cancel()

    def reload(self) -> None:
        """Reload the certificates and authorization files, even if unchanged. Connections stay open."""
        self._lifecycle.enter(ServerPhase.RELOADING)
        self._access.reload()

    async def serve(self, task_status: trio.TaskStatus[Addresses] = trio.TASK_STATUS_IGNORED) -> None:
        """Run until `stop`.

        `started` is reported with the addresses when the server accepts requests of clients.

        Raises ServerStartError and the errors of the services: ConfigError, DataDirectoryError,
        ControllerStartError, BootstrapError, EmbeddedNatsError, InternalStreamError.
        """
        if self._config.keyring is not None:
            logger.info("the master key of encryption is %08x", self._config.keyring.active.id)
        starting = self._starting
        assert starting is not None, "a server can run only once"
        await self._access.read()
        embedded = partial(NatsServer, host=self._embedded_host, port=self._embedded_port)
        with starting:
            async with (
                self._data_directory() as data,
                self._observed(Parts(self._config, data, self._access)) as parts,
                BRIDGE.opened(),
                AsyncExitStack() as running,
            ):
                for create in (embedded, *PARTS):
                    await running.enter_async_context(parts.running(create))
                self._starting = None  # from here on, a shutdown is graceful
                parts.serving = True
                metadata = parts[Metadata]
                metadata.tasks.start_soon(self._end_when_removed, metadata.cluster)
                host, port = parts[Connections].bound
                logger.info("serving clients on %s:%d as server %s", host, port, data.server_id)
                self._lifecycle.enter(ServerPhase.SERVING)
                task_status.started(Addresses(data.server_id, host, port, tuple(parts[NatsServer].urls)))
                await self._stop.wait()
                await metadata.stop_wait.wait(self._config.clustering.stop_wait / 1e9)
                logger.info("stopping")
                parts.stopping = True
        logger.info("stopped")

    async def _end_when_removed(self, cluster: Cluster) -> None:
        logger.error("stopping permanently: %s", await cluster.wait_removed())
        self.stop()

    @asynccontextmanager
    async def _observed(self, parts: Parts) -> AsyncIterator[Parts]:
        """Start the observer before any service that may have to wait."""
        self.parts = parts
        async with background() as tasks:
            if self._observe is not None:
                try:
                    await tasks.start(self._observe(parts))
                except OSError as error:
                    listen = self._config.http.listen
                    assert listen is not None, "otherwise there is no observer"
                    raise cannot_listen(error, listen.host, listen.port, "the key http.listen") from error
            tasks.start_soon(parts.log_waits)
            yield parts

    @asynccontextmanager
    async def _data_directory(self) -> AsyncIterator[DataDirectory]:
        config = self._config
        await trio.to_thread.run_sync(refuse_foreign_data, config.data_dir)
        data = await trio.to_thread.run_sync(DataDirectory.open, config.data_dir, config.clustering.server_id)
        try:
            yield data
        finally:
            data.close()


class _StartedCallback:
    """A minimal `trio.TaskStatus` that passes the server's addresses to a callback."""

    def __init__(self, callback: Callable[[Addresses], None]) -> None:
        self._callback = callback

    def started(self, value: Any = None) -> None:
        self._callback(value)


async def run_until_signal(server: Server, started: Callable[[Addresses], None]) -> None:
    """Run a server until SIGINT or SIGTERM. A second signal ends the process at once. SIGHUP reloads.

    `started` is called when the server accepts requests of clients. It is never called if a signal arrives
    first.
    """
    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM, signal.SIGHUP) as signals:
        async with background() as nursery:
            nursery.start_soon(_watch_signals, signals, server)
            await server.serve(task_status=_StartedCallback(started))


async def _watch_signals(signals: AsyncIterator[int], server: Server) -> None:
    stopping = False
    async for number in signals:
        if number == signal.SIGHUP:
            server.reload()
        elif stopping:
            logger.warning("second signal: ending at once")
            os._exit(128 + number)
        else:
            stopping = True
            logger.info("%s: stopping; repeat the signal to end at once", signal.Signals(number).name)
            server.stop()
