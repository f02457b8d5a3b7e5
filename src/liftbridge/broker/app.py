"""Starts and stops the services of the server.

The services start in the order of `SERVICES` and stop in reverse order. Each manages its own components and
reports its state (`services.py`).

The HTTP endpoint starts before anything that may have to wait. A server that is waiting for NATS or for a
cluster therefore passes health checks and reports what it waits for.

Other servers can connect as soon as the metadata is open, which is before the logs are. A request for a
service that has not been created yet is declined, just as it is by a release that does not know it.

During a shutdown, gRPC clients first get UNAVAILABLE. Then the partitions sync their messages and send the
acks, and finally the NATS connections close. A second signal makes the process exit immediately, which does
not damage the logs.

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

from liftbridge.broker.api.service import ApiService
from liftbridge.broker.authz.access import AccessControlService
from liftbridge.broker.cluster.cluster import ClusterMember
from liftbridge.broker.cluster.health.down_servers import PeerWatchService
from liftbridge.broker.cluster.health.monitor import HealthService
from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.config import ServerConfig
from liftbridge.broker.config.default_data_dir import default_data_dir
from liftbridge.broker.connections.port import cannot_listen
from liftbridge.broker.connections.service import ConnectionService, EmbeddedNatsService
from liftbridge.broker.datadir.foreign_data import refuse_foreign_data
from liftbridge.broker.datadir.former_default import FORMER_DATA_ROOT, refuse_empty_start
from liftbridge.broker.datadir.identity import DataDirectory
from liftbridge.broker.datadir.service import StorageService
from liftbridge.broker.failover.service import FailoverService
from liftbridge.broker.lifecycle import ServerPhase, ServerPhaseTracker
from liftbridge.broker.metadata.stored_state import StoredStateError, read_stored_state
from liftbridge.broker.mirrors.service import MirrorService
from liftbridge.broker.partitions.leadership.service import LeadershipService
from liftbridge.broker.partitions.maintenance.service import MaintenanceService
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.publishing.service import PublishService
from liftbridge.broker.quotas.service import QuotaService
from liftbridge.broker.replication.service import ReplicationService
from liftbridge.broker.services import Observe, ServiceRegistry
from liftbridge.core.metadata.access import AccessTable
from liftbridge.net.nats.asyncio_bridge import BRIDGE
from liftbridge.util.containment import retrying
from liftbridge.util.nurseries import background

SERVICES = (
    ConnectionService,
    ClusterService,
    PeerWatchService,
    StorageService,
    HealthService,
    ReplicationService,
    PartitionService,
    MaintenanceService,
    LeadershipService,
    FailoverService,
    PublishService,
    MirrorService,
    QuotaService,
    ApiService,
)
"""The services, in the order in which they start after the HTTP endpoint and the embedded NATS server."""

logger = logging.getLogger("liftbridge")


@dataclass(frozen=True)
class ServerAddresses:
    """The addresses of a running server: the bound gRPC host and port, and its NATS servers."""

    server_id: str
    grpc_host: str
    grpc_port: int
    nats: tuple[str, ...]


class LiftbridgeServer:
    """A liftbridge server. Call `serve` to run it.

    Arguments:
        embedded_host: the address of an embedded NATS server without a configuration file. None means
            loopback.
        embedded_port: its port. None means 4222, and 0 means any free port.
        observe: returns the monitoring task, which serves metrics and health checks.
        lifecycle: tracks the server's phase, which is reported to a service manager such as systemd.

    Attributes:
        services: the services, available while the server runs.
    """

    services: ServiceRegistry

    def __init__(
        self,
        config: ServerConfig,
        *,
        embedded_host: str | None = None,
        embedded_port: int | None = None,
        observe: Observe | None = None,
        lifecycle: ServerPhaseTracker | None = None,
    ) -> None:
        self._config = config
        self._embedded_host = embedded_host
        self._embedded_port = embedded_port
        self._observe = observe
        self._lifecycle = lifecycle or ServerPhaseTracker()
        self._stop = trio.Event()
        self._access = AccessControlService(config, partial(self._lifecycle.enter, ServerPhase.SERVING))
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

    async def serve(self, task_status: trio.TaskStatus[ServerAddresses] = trio.TASK_STATUS_IGNORED) -> None:
        """Run until `stop` is called.

        Calls `task_status.started` with the server's addresses once it accepts client requests.

        Raises ServerStartError and the errors of the services: ConfigError, DataDirectoryError,
        ControllerStartError, BootstrapError, EmbeddedNatsError, InternalStreamError.
        """
        if self._config.keyring is not None:
            logger.info(
                "the active master key for encryption has the id %08x", self._config.keyring.active.id
            )
        starting = self._starting
        assert starting is not None, "a server can run only once"
        await self._access.read()
        embedded = partial(EmbeddedNatsService, host=self._embedded_host, port=self._embedded_port)
        with starting:
            async with (
                self._data_directory() as data,
                self._observed(ServiceRegistry(self._config, data, self._access)) as services,
                BRIDGE.opened(),
                AsyncExitStack() as running,
            ):
                for create in (embedded, *SERVICES):
                    await running.enter_async_context(services.running(create))
                self._starting = None  # from here on, a shutdown is graceful
                services.serving = True
                services[ConnectionService].health.notify()
                cluster_service = services[ClusterService]
                cluster_service.tasks.start_soon(self._end_when_removed, cluster_service.cluster)
                host, port = services[ConnectionService].bound
                logger.info("serving clients on %s:%d as server %s", host, port, data.server_id)
                self._lifecycle.enter(ServerPhase.SERVING)
                task_status.started(
                    ServerAddresses(data.server_id, host, port, tuple(services[EmbeddedNatsService].urls))
                )
                await self._stop.wait()
                await cluster_service.stop_wait.wait(self._config.clustering.stop_wait / 1e9)
                logger.info("stopping")
                services.stopping = True
        logger.info("stopped")

    async def _end_when_removed(self, cluster: ClusterMember) -> None:
        logger.error("stopping permanently: %s", await cluster.removal.wait())
        self.stop()

    @asynccontextmanager
    async def _observed(self, services: ServiceRegistry) -> AsyncIterator[ServiceRegistry]:
        """Start the monitoring task first, so that it responds while services wait for NATS or a cluster."""
        self.services = services
        async with background() as tasks:
            if self._observe is not None:
                if self._config.http.authz_enabled:
                    await self._read_stored_access(services.data)
                try:
                    await tasks.start(self._observe(services))
                except OSError as error:
                    listen = self._config.http.listen
                    assert listen is not None, "the monitoring task opens a port only if http.listen is set"
                    raise cannot_listen(error, listen.host, listen.port, "the key http.listen") from error
            tasks.start_soon(retrying, "monitoring", services.log_waits)
            yield services

    async def _read_stored_access(self, data: DataDirectory) -> None:
        """Give the HTTP endpoint the tokens and grants on disk, since finding the cluster may take long."""
        if data.cluster_id is None:
            self._access.use_stored(AccessTable())
            return
        try:
            _, state = await trio.to_thread.run_sync(read_stored_state, data.path)
        except (StoredStateError, OSError) as error:
            logger.info(
                "the HTTP endpoint accepts no token until this server has joined its cluster: %s", error
            )
        else:
            self._access.use_stored(state.access)

    @asynccontextmanager
    async def _data_directory(self) -> AsyncIterator[DataDirectory]:
        config = self._config
        namespace = config.clustering.namespace
        if config.data_dir == default_data_dir(namespace, os.environ):
            await trio.to_thread.run_sync(refuse_empty_start, config.data_dir, FORMER_DATA_ROOT / namespace)
        await trio.to_thread.run_sync(refuse_foreign_data, config.data_dir)
        # An empty directory stays empty if the server may not join the cluster (`MinimumLevelGuard`).
        data = await trio.to_thread.run_sync(
            partial(DataDirectory.open, config.data_dir, config.clustering.server_id, stores_new_id=False)
        )
        try:
            yield data
        finally:
            data.close()


class _StartedCallback:
    """A minimal `trio.TaskStatus` that passes the server's addresses to a callback."""

    def __init__(self, callback: Callable[[ServerAddresses], None]) -> None:
        self._callback = callback

    def started(self, value: Any = None) -> None:
        self._callback(value)


async def run_until_signal(server: LiftbridgeServer, started: Callable[[ServerAddresses], None]) -> None:
    """Run a server until SIGINT or SIGTERM. A second signal ends the process at once. SIGHUP reloads.

    `started` is called when the server accepts requests of clients. It is never called if a signal arrives
    first.
    """
    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1) as signals:
        async with background() as nursery:
            nursery.start_soon(_watch_signals, signals, server)
            await server.serve(task_status=_StartedCallback(started))


async def _watch_signals(signals: AsyncIterator[int], server: LiftbridgeServer) -> None:
    stopping = False
    async for number in signals:
        if number == signal.SIGHUP:
            server.reload()
        elif number == signal.SIGUSR1:  # NATS operators send it to have log files reopened
            logger.info("SIGUSR1: the log goes to standard error, so there is no file to reopen")
        elif stopping:
            logger.warning("second signal: exiting immediately")
            os._exit(128 + number)
        else:
            stopping = True
            logger.info("%s: stopping; repeat the signal to exit immediately", signal.Signals(number).name)
            server.stop()
