"""Runs a server in the foreground, for `liftbridge [flags]` and `liftbridge dev`.

A failed start prints one line on standard error and exits with status 1. A service manager that started the
server is notified of its state (`broker/obs/notify.py`).

If standard error goes to the systemd journal, the error line is logged with critical priority. A failure that
only the operator can correct then exits with status 2, so that the unit does not keep restarting the server.
"""

from __future__ import annotations

import errno
import gc
import logging
import os
import sys
from collections.abc import Awaitable, Callable, Mapping

import trio

from liftbridge.admin.errors import ExitStatus
from liftbridge.broker.app import LiftbridgeServer, ServerAddresses, run_until_signal
from liftbridge.broker.cluster.bootstrap import MembershipRefusedError
from liftbridge.broker.config import ConfigError, load
from liftbridge.broker.config.written_values import suspicions
from liftbridge.broker.datadir.identity import DataDirectoryError
from liftbridge.broker.internal_streams.creation import InternalStreamError
from liftbridge.broker.lifecycle import ServerPhaseTracker
from liftbridge.broker.metadata.initial_journal import BootstrapError
from liftbridge.broker.metadata.journal_opening import ControllerStartError
from liftbridge.broker.obs import logs, notify
from liftbridge.broker.obs.endpoint import MonitoringEndpoint
from liftbridge.broker.services import ServerStartError, ServiceRegistry, background
from liftbridge.net.nats.embedded import EmbeddedNatsConfigError, EmbeddedNatsError
from liftbridge.net.poller import MonotonicClock
from liftbridge.util.cgroups import memory_limit
from liftbridge.util.exception_groups import leaves
from liftbridge.util.launcher import ServerReadyNotification
from liftbridge.util.printable import hide_users, printable

if sys.version_info < (3, 11):
    from exceptiongroup import BaseExceptionGroup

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


def run_server(
    path: str | None,
    flags: Mapping[str, object],
    *,
    embedded_host: str | None = None,
    embedded_port: int | None = None,
    started: Callable[[ServerAddresses], None] = lambda addresses: None,
) -> int:
    """Run a server in the foreground until a signal stops it, and return the exit status.

    `path` is the configuration file, and `flags` has the settings from the command line.
    """

    def run() -> None:
        # Startup creates little garbage. At the default threshold, collections take a tenth of its time.
        thresholds = gc.get_threshold()
        gc.set_threshold(STARTUP_GC_THRESHOLD)
        config = load(path, flags, os.environ, memory_limit())
        logs.setup(
            config.logging.level,
            form=config.logging.format,
            recovery=config.logging.recovery,
            raft=config.logging.raft,
            nats=config.logging.nats,
        )
        for warning in (*config.warnings, *suspicions(config, os.environ)):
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
            if notifier is not None:
                nats = tuple(map(hide_users, addresses.nats))
                notifier.announce(ServerReadyNotification(addresses.grpc_host, addresses.grpc_port, nats))
            started(addresses)

        async def serve() -> None:
            async with background() as notifying:
                if notifier is not None:
                    notifying.start_soon(notifier.run)
                await run_until_signal(server, up)

        trio.run(serve, clock=MonotonicClock())

    return status_of(run)


def status_of(run: Callable[[], None]) -> int:
    """Call `run` and return the exit status, reporting the reason if a server failed to start."""
    try:
        run()
    except (*START_ERRORS, BaseExceptionGroup) as error:
        reason = (errors := leaves(error))[0]
        if not all(isinstance(each, START_ERRORS) for each in errors):
            for each in errors:  # separately, since Python truncates deeply nested groups
                logging.getLogger("liftbridge").critical("the server has failed", exc_info=each)
            if logs.is_json():
                return ExitStatus.FAILED  # Python's own traceback would break the JSON log
            raise
        under_systemd = logs.is_journal(sys.stderr)
        if logs.is_json():
            logging.getLogger("liftbridge").critical("%s", reason)
        else:
            priority = logs.journal_prefix(logging.CRITICAL) if under_systemd else ""
            print(f"{priority}liftbridge: {printable(str(reason))}", file=sys.stderr)
        if isinstance(reason, MembershipRefusedError):
            return ExitStatus.NOT_ACCEPTED
        return ExitStatus.USAGE if under_systemd and _is_permanent(reason) else ExitStatus.FAILED
    return ExitStatus.OK


def _is_permanent(error: BaseException) -> bool:
    """Return whether the start will keep failing until the configuration, or a file it names, is corrected.

    A busy port, a missing address, a full disk and problems with other servers may resolve themselves.
    """
    cause = error.__cause__
    if isinstance(cause, OSError) and not isinstance(error, ConfigError):
        return cause.errno in _PERMANENT_ERRNOS
    return isinstance(error, _PERMANENT_ERRORS) or isinstance(cause, ConfigError)
