"""Runs a server as the main work of a process: loads its configuration, sets up logging, and serves.

A service manager that started the server is notified of its state (`obs/notify.py`).
"""

from __future__ import annotations

import errno
import gc
import logging
import os
from collections.abc import Awaitable, Callable, Mapping

import trio

from liftbridge.broker.app import LiftbridgeServer, ServerAddresses, run_until_signal
from liftbridge.broker.cluster.bootstrap import MembershipRefusedError
from liftbridge.broker.config import ConfigError, load
from liftbridge.broker.datadir.identity import DataDirectoryError
from liftbridge.broker.internal_streams.creation import InternalStreamError
from liftbridge.broker.lifecycle import ServerPhaseTracker
from liftbridge.broker.metadata.initial_journal import BootstrapError
from liftbridge.broker.metadata.journal_opening import ControllerStartError
from liftbridge.broker.obs import logs, notify
from liftbridge.broker.obs.endpoint import MonitoringEndpoint
from liftbridge.broker.services import ServerStartError, ServiceRegistry
from liftbridge.net.nats.embedded import EmbeddedNatsConfigError, EmbeddedNatsError
from liftbridge.net.poller import MonotonicClock
from liftbridge.util.allocator import release_free_memory, share_one_arena
from liftbridge.util.cgroups import memory_limit
from liftbridge.util.launcher import ServerReadyNotification
from liftbridge.util.nurseries import background
from liftbridge.util.printable import hide_users

START_ERRORS = (
    ConfigError,
    ServerStartError,
    DataDirectoryError,
    ControllerStartError,
    BootstrapError,
    EmbeddedNatsError,
    InternalStreamError,
)
STARTUP_GC_THRESHOLD = 50_000  # allocations between two collections
_PERMANENT_ERRORS = (ConfigError, EmbeddedNatsConfigError, DataDirectoryError)
_PERMANENT_ERRNOS = (errno.EACCES, errno.EPERM, errno.EROFS, errno.ENOTDIR, errno.EEXIST)


def run_in_foreground(
    path: str | None,
    flags: Mapping[str, object],
    *,
    embedded_host: str | None = None,
    embedded_port: int | None = None,
    started: Callable[[ServerReadyNotification], None] = lambda addresses: None,
) -> None:
    """Run a server until a signal stops it. A failed start raises `START_ERRORS`, possibly in a group.

    `path` is the configuration file, and `flags` has the settings from the command line.
    """
    # Startup creates little garbage. At the default threshold, collections take a tenth of its time.
    thresholds = gc.get_threshold()
    gc.set_threshold(STARTUP_GC_THRESHOLD)
    share_one_arena()
    config = load(path, flags, os.environ, memory_limit())
    logs.setup(
        config.logging.level,
        form=config.logging.format,
        recovery=config.logging.recovery,
        raft=config.logging.raft,
        nats=config.logging.nats,
    )
    for warning in config.warnings:
        logging.getLogger("liftbridge").warning("%s", warning)
    notifier = notify.from_environment(os.environ)

    def observe(services: ServiceRegistry) -> Callable[..., Awaitable[None]]:
        if notifier is not None:
            notifier.reasons = services.unready
        return MonitoringEndpoint(services, os.environ.get("LIFTBRIDGE_READY_URL_FILE")).run

    server = LiftbridgeServer(
        config,
        embedded_host=embedded_host,
        embedded_port=embedded_port,
        observe=observe,
        lifecycle=ServerPhaseTracker(None if notifier is None else notifier.enter),
    )

    def up(addresses: ServerAddresses) -> None:
        # Objects created during startup live until exit, so exclude them from future collections.
        gc.collect()
        gc.freeze()
        gc.set_threshold(*thresholds)
        release_free_memory()  # loading the metadata has made several copies of it
        nats = tuple(map(hide_users, addresses.nats))
        ready = ServerReadyNotification(addresses.grpc_host, addresses.grpc_port, nats)
        if notifier is not None:
            notifier.announce(ready)
        started(ready)

    async def serve() -> None:
        async with background() as notifying:
            if notifier is not None:
                notifying.start_soon(notifier.run)
            await run_until_signal(server, up)

    trio.run(serve, clock=MonotonicClock())


def is_not_accepted(error: BaseException) -> bool:
    """Return whether the start has failed because the cluster does not accept this server as a member."""
    return isinstance(error, MembershipRefusedError)


def is_permanent(error: BaseException) -> bool:
    """Return whether the start will keep failing until the configuration, or a file it names, is corrected.

    A busy port, a missing address, a full disk and problems with other servers may resolve themselves.
    """
    cause = error.__cause__
    if isinstance(cause, OSError) and not isinstance(error, ConfigError):
        return cause.errno in _PERMANENT_ERRNOS
    return isinstance(error, _PERMANENT_ERRORS) or isinstance(cause, ConfigError)
