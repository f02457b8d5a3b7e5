"""The services for networking: the embedded NATS server, the connections to NATS, and the gRPC port.

There are three connections to NATS, so that a slow one delays no other: `streams` receives the messages of
partitions, `acks` sends acks, and `publishes` sends what clients publish by gRPC. `streams`
also sends the copies that need not come back to it (`broker/partitions/copies/interest.py`).

The port opens before this server has joined a cluster, because other servers must reach it for the join.
Clients get a temporary error until the API service has registered its gRPC methods, also while the server
waits for NATS, so that they try another one. A new server needs NATS to find its cluster. A member waits for
it only briefly, because gRPC works without it.

Tests: tests/system/server/test_server_lifecycle.py, tests/system/server/test_server_exposed_nats.py.
"""

from __future__ import annotations

import logging
import math
import secrets
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from functools import partial

import trio

from liftbridge.broker.authz.access import AccessControlService
from liftbridge.broker.config import SECRET_VARIABLES, ConfigError, NatsConfig
from liftbridge.broker.config.tls import nats_ssl_context
from liftbridge.broker.connections.gaps import DeliveryGapTracker
from liftbridge.broker.connections.own_addresses import AdvertisedAddresses, find_own_addresses
from liftbridge.broker.connections.port import limits_of, listen
from liftbridge.broker.connections.transition import (
    add_transition_metrics,
    tolerated_weaknesses,
    transition_notices,
    transition_warnings,
)
from liftbridge.broker.datadir.identity import METADATA_DIRECTORY
from liftbridge.broker.datadir.reserve import make_room
from liftbridge.broker.services import BaseServerService, ServerProblem, ServiceRegistry
from liftbridge.net.nats.connection import NatsConnection
from liftbridge.net.nats.embedded import EmbeddedNats
from liftbridge.net.nats.transport import NatsCredentials, without_secrets
from liftbridge.net.poller import allow_spinning
from liftbridge.net.rpc import HealthServicer, RpcServer
from liftbridge.protocol.conditions import StatusCondition
from liftbridge.protocol.credentials import is_loopback
from liftbridge.util.containment import retrying
from liftbridge.util.prometheus import MetricFamilies

MAX_LISTED_GAPS = 5
# How long a member of a cluster waits for NATS when it starts, in seconds.
MEMBER_START_WAIT = 2.0

logger = logging.getLogger("liftbridge")


class EmbeddedNatsService(BaseServerService):
    """The service that runs the embedded NATS server, if it is enabled.

    `host` and `port` are passed to `EmbeddedNats` unless the configuration has an address or a NATS file.

    Whoever can use NATS can read and write streams. If gRPC requires a login and none is configured for NATS,
    the embedded server therefore gets a random token, which only this server knows. A NATS file defines its
    own logins, so `check_login` refuses one that opens a port to other machines and asks for none.

    Attributes:
        config: the settings with which to connect to NATS.
        urls: the NATS servers to connect to.
        is_used: whether these are the embedded server.
    """

    def __init__(self, services: ServiceRegistry, host: str | None, port: int | None) -> None:
        self._data_dir = services.data.path
        self._access = services[AccessControlService]
        nats = services.config.nats
        self.is_used = nats.embedded and nats.servers == NatsConfig().servers
        is_configured = nats.embedded_config or nats.user or nats.token or nats.credentials
        self._needs_login = nats.embedded and services.config.tls.authenticates
        self._has_random_token = self.is_used and self._needs_login and not is_configured
        if self._has_random_token:
            nats = replace(nats, token=secrets.token_urlsafe())
        self.config = nats
        if nats.embedded_listen is not None:
            host, port = nats.embedded_listen.host, nats.embedded_listen.port
        self._server = EmbeddedNats(
            config_file=nats.embedded_config,
            host=None if nats.embedded_config else host,
            port=None if nats.embedded_config else port,
            user=nats.user or "",
            password=nats.password or "",
            token=nats.token or "",
            log_to=logging.getLogger("liftbridge.nats.server"),
            runtime_dir=services.data.path / "nats",
            working_dir=services.config.base_dir,
            program=nats.embedded_program,
            withheld=SECRET_VARIABLES,
        )
        self.urls = list(nats.servers)

    @property
    def is_exposed(self) -> bool:
        """Whether this server uses the embedded NATS server, and other machines can reach that."""
        host = self._server.listeners.host
        return self.is_used and host is not None and not is_loopback(host)

    def check_login(self, *, is_required: bool) -> None:
        """Raise ConfigError if NATS has said that it requires no login, although the settings rely on one."""
        listeners = self._server.listeners
        if is_required or listeners.admits_guests:
            return
        nats = self.config
        keys = {"nats.user": nats.user, "nats.token": nats.token, "nats.credentials": nats.credentials}
        given = next((key for key, value in keys.items() if value), None)
        if given and self.is_used:
            remedy = (
                "set `authorization` in its file (nats.embedded.config)"
                if nats.embedded_config
                else "give it a file with the operator of these credentials (nats.embedded.config)"
            )
            raise ConfigError(
                f"{given} would protect nothing, because the embedded NATS server asks for no login; "
                f"{remedy}, or remove {given}"
            )
        hosts = (listeners.host, *listeners.blocks.values())
        exposed = next((host for host in hosts if host is not None and not is_loopback(host)), None)
        if self._needs_login and exposed is not None:
            raise ConfigError(
                f"the embedded NATS server listens on {exposed} and asks for no login, so other machines "
                "could read and write streams without the login that gRPC requires; add the users that "
                "`liftbridge nats-permissions` prints to its file (nats.embedded.config) and set nats.user, "
                "or name a user for clients without a login in `no_auth_user` there"
            )

    async def start(self) -> None:
        if self.config.embedded:
            # NATS reports its port in a file, and only a running server can free a full disk.
            with suppress(OSError):  # NATS may need less, and otherwise its start fails
                await trio.to_thread.run_sync(make_room, self._data_dir)
            url = await self.tasks.start(self._server.run)
            logger.info("the embedded NATS server listens on %s", self._server.bound_url)
            for block, host in self._server.listeners.blocks.items():
                logger.info("the `%s` port of the embedded NATS server is bound to %s", block, host)
            if self._has_random_token:
                logger.info("the embedded NATS server admits only this server; nats.user lets programs in")
            if self.is_used:
                self.urls = [url]
            if self._server.tls_files:
                await self._access.share_reloads(self._server.tls_files, self._server.reload)

    def problems(self) -> Iterable[ServerProblem]:
        if error := self._server.reload_error:
            text = f"the embedded NATS server keeps its old certificates and configuration: {error}"
            advice = "correct the file, and send this server SIGHUP"
            yield ServerProblem(StatusCondition.CERTIFICATE_REFUSED, text, advice)


class ConnectionService(BaseServerService):
    """The service that owns this server's NATS connections and its gRPC port.

    Attributes:
        gaps: the periods in which messages from NATS may have been lost.
        rpc: the gRPC server on the port.
        health: the gRPC health service.
        bound: the host and port of the listening socket.
        addresses: the addresses at which clients and other servers reach the port.
    """

    logs_waits = True
    bound: tuple[str, int]
    addresses: AdvertisedAddresses

    def __init__(self, services: ServiceRegistry) -> None:
        self._config = config = services.config
        self._metadata_path = services.data.path / METADATA_DIRECTORY
        self._waits_for_nats = True
        self._access = services[AccessControlService]
        self._nats = nats = services[EmbeddedNatsService]
        connect = partial(
            NatsConnection,
            nats.urls,
            name=f"LIFT.{config.clustering.namespace}.{services.data.server_id}",
            credentials=_credentials(nats.config, nats.urls),
            read_cycle=services.read_cycle,
        )
        self.streams = connect(purpose="streams", echo=False)
        self.acks = connect(purpose="acks")
        self.publishes = connect(purpose="publishes")
        self._to_nats = (self.streams, self.acks, self.publishes)
        for connection in self._to_nats:
            connection.outage = self.acks.outage  # shared, so that an outage is logged only once
            connection.inboxes = f"{config.clustering.namespace}.ack"
        self.streams.warns_if_outdated = True
        self.gaps = DeliveryGapTracker()
        self.health = HealthServicer(lambda: not services.unready())
        # A starting server does not authorize calls yet, so it explains its wait only without authorization,
        # when every caller may read both the status and `/readyz`.
        is_restricted = config.tls.client_authz_enabled
        self.rpc = RpcServer(
            [self.health],
            limits=limits_of(config),
            ssl_context=self._access.server_tls,
            tolerated=tolerated_weaknesses(config),
            read_cycle=services.read_cycle,
            starting=True,
            start_reason=lambda: "" if is_restricted else services.start_reason(),
        )

    async def start(self) -> None:
        """Accept connections on the port, and connect to NATS. Raises ServerStartError, ConfigError."""
        for warning in transition_warnings(self._config):
            logger.warning("%s", warning)
        if self._config.busy_polling:
            allow_spinning()
        self.tasks.start_soon(retrying, "monitoring", self._access.certificates.run)
        for connection in self._to_nats:
            self.tasks.start_soon(connection.run)
        self.tasks.start_soon(retrying, "nats", self.publishes.payload_limit.run)
        listeners = await listen(self._config)
        self.bound = listeners[0].socket.getsockname()[:2]
        await self.tasks.start(self.rpc.serve, listeners)
        # The embedded server has just started, and its login has to be checked.
        may_go_on = not self._config.nats.embedded and self._metadata_path.exists()
        with trio.move_on_after(MEMBER_START_WAIT if may_go_on else math.inf):
            for connection in self._to_nats:
                await connection.wait_connected()
        self._waits_for_nats = False
        if self.publishes.connected:
            self._nats.check_login(is_required=self.publishes.wants_login)
        self.addresses = await self._find_addresses()

    async def _find_addresses(self) -> AdvertisedAddresses:
        """Find out how others reach this server."""
        config = self._config
        port = self.bound[1]
        return await trio.to_thread.run_sync(
            partial(
                find_own_addresses,
                bound=(config.bind_address[0], port),
                client=None if config.client_host is None else config.advertised_address(port),
                cluster_host=config.clustering.host,
                cluster_port=config.clustering.port,
                outgoing=[connection.local_host for connection in self._to_nats],
                nats=[each.host_and_port for each in self.streams.dialer.servers],
                certificate=config.tls.cert if config.tls.enabled else None,
                external=config.external_addresses,
                is_default=config.listen is None and config.host is None,
            )
        )

    async def warn_if_open(self) -> None:
        """Warn if anonymous NATS clients can bypass authorization or publish to an exposed
        embedded NATS server."""
        await self.publishes.wait_connected()
        authorizes = self._config.tls.client_authz_enabled
        if not (authorizes or self._nats.is_exposed) or not await self.publishes.is_open_to_anybody(
            f"{self._config.clustering.namespace}.ack.check"
        ):
            return
        if authorizes:
            logger.warning(
                "clients are authorized here, but anybody may publish on NATS: to streams, and to forge "
                "cursors and events. `liftbridge nats-permissions` prints what to configure there"
            )
        else:
            logger.warning(
                "other machines can reach the embedded NATS server, and anybody may publish there: to "
                "streams, and to forge cursors and events. Set nats.user, or give it a file "
                "(nats.embedded.config) with the users that `liftbridge nats-permissions` prints"
            )

    # -- health and metrics

    @property
    def wait(self) -> str:
        for connection in self._to_nats:
            if self._waits_for_nats and not connection.connected:
                servers = ", ".join(without_secrets(address.url) for address in connection.dialer.servers)
                return f"waiting for NATS at {servers}: {connection.last_error or 'connecting'}"
        return ""

    def outages(self) -> Iterable[ServerProblem]:
        """Return a problem for each connection to NATS that does not work."""
        for connection in self._to_nats:
            if not connection.ready:
                reason = connection.last_error or "connecting"
                text = f"the {connection.purpose} connection to NATS is down: {reason}"
                yield ServerProblem(StatusCondition.NATS_DOWN, text)
            elif connection.silent:
                text = (
                    f"the NATS server {connection.server_name} does not answer on the {connection.purpose} "
                    "connection, and there is no other one"
                )
                yield ServerProblem(StatusCondition.NATS_DOWN, text)

    def problems(self) -> Iterable[ServerProblem]:
        # Refused subscriptions on the `streams` connection are reported by the affected partitions.
        for connection in (self.acks, self.publishes):
            for subject, reason in connection.subscriptions.missing.items():
                text = f"NATS refuses the subscription to {subject!r}: {reason}"
                advice = "let the NATS user of this server subscribe there"
                yield ServerProblem(StatusCondition.NATS_REFUSED, text, advice)
        gaps = self.gaps.shown
        for gap in gaps[:MAX_LISTED_GAPS]:
            yield ServerProblem(StatusCondition.NATS_GAP, str(gap))
        if more := len(gaps[MAX_LISTED_GAPS:]):
            text = f"messages may be missing from at least {more} more partitions"
            yield ServerProblem(StatusCondition.NATS_GAP, text, "see the log of this server")

    def notices(self) -> Iterable[str]:
        return transition_notices(self._config, self.rpc)

    def add_metrics(self, metrics: MetricFamilies) -> None:
        add_transition_metrics(self._config, metrics)
        connected = metrics.gauge("nats_connected", "1 when a connection to NATS is up.")
        reconnects = metrics.counter("nats_reconnects_total", "Connections to NATS that were lost.")
        text = "Writes to NATS that were dropped because the send buffer was full or closed."
        refused = metrics.counter("nats_refused_sends_total", text)
        pending = metrics.gauge("nats_pending_bytes", "Bytes that wait to be sent to NATS.")
        text = "Subscriptions that NATS refuses to this server now."
        missing = metrics.gauge("nats_missing_subscriptions", text)
        text = "Subscriptions that NATS has refused or revoked, not counting retries."
        revoked = metrics.counter("nats_refused_subscriptions_total", text)
        received = metrics.counter("nats_messages_received_total", "Messages received from NATS.")
        for connection in self._to_nats:
            purpose = connection.purpose
            connected.add(connection.connected, purpose=purpose)
            reconnects.add(connection.reconnects, purpose=purpose)
            refused.add(connection.refused_sends, purpose=purpose)
            pending.add(connection.pending_bytes, purpose=purpose)
            missing.add(len(connection.subscriptions.missing), purpose=purpose)
            revoked.add(connection.subscriptions.refusals, purpose=purpose)
            received.add(connection.links.messages, purpose=purpose)
        text = "Periods in which messages published on NATS may have been lost."
        metrics.counter("nats_gaps_total", text, self.gaps.count)
        starts = metrics.gauge(
            "nats_gap_start_time_seconds", "When a partition's recent gap began, Unix time."
        )
        ends = metrics.gauge(
            "nats_gap_end_time_seconds", "When it ended. Without labels, all partitions had it."
        )
        for gap in self.gaps.shown:
            stream, partition = gap.partition or ("", "")
            starts.add(gap.period.since_ns / 1e9, stream=stream, partition=str(partition))
            ends.add(gap.period.until_ns / 1e9, stream=stream, partition=str(partition))
        metrics.gauge("grpc_connections", "Connections of clients.", self.rpc.connections)
        text = "Connections that were refused because of a connection limit."
        metrics.counter("grpc_connections_refused_total", text, self.rpc.refused)
        text = "Connections whose TLS handshake failed."
        metrics.counter("grpc_tls_refused_total", text, self.rpc.tls_refused)
        text = "Bytes of requests that are unread, being handled, or waiting for acks."
        metrics.gauge("grpc_request_bytes", text, self.rpc.bytes_held)
        metrics.gauge(
            "grpc_response_bytes", "Bytes of responses that wait for clients.", self.rpc.bytes_unsent
        )
        text = "Responses for slow clients that were dropped from memory to stay within the limit."
        metrics.counter("grpc_responses_dropped_total", text, self.rpc.budget.dropped)


def _credentials(nats: NatsConfig, servers: list[str]) -> NatsCredentials:
    tls = nats_ssl_context(replace(nats, servers=tuple(servers)))
    if tls is not None and nats.embedded and servers != list(nats.servers):
        # The embedded server is reached at a loopback address, which certificates rarely list.
        tls.check_hostname = False
    return NatsCredentials(
        user=nats.user or "",
        password=nats.password or "",
        token=nats.token or "",
        credentials=str(nats.credentials or ""),
        tls=tls,
        tls_first=tls is not None and nats.tls_handshake_first,
    )
