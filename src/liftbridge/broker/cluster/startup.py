"""Opens this server's metadata, after creating or joining a cluster if the data directory has none.

    the journal is      the server
    missing             creates a cluster or joins one (`bootstrap.py`, `seeding.py`)
    an outdated copy    replaces it (`old_copy.py`)
    damaged             replaces it if the other servers can do without it (`metadata_replacement.py`)

Invariants:
- A seed keeps announcing itself until its journal exists, so that other seeds wait for it.
- No journal is created, replaced or opened before the check for old servers (`minimum_level.py`).

Tests: tests/virtual/test_virtual_joining.py, tests/virtual/test_virtual_lost_data.py.
"""

from __future__ import annotations

import math
import time
import uuid
from contextlib import suppress

import trio

from liftbridge.broker.cluster.bootstrap import ClusterSearchStatus, find_cluster
from liftbridge.broker.cluster.discovery import DISCOVERY_INTERVAL, ServerDiscovery
from liftbridge.broker.cluster.known_servers import ServerAddressBook
from liftbridge.broker.cluster.members.rejoining import RejoinState
from liftbridge.broker.cluster.safeguards.former_members import FormerMemberGuard
from liftbridge.broker.cluster.safeguards.loopback import LoopbackGuard, loopback_hint
from liftbridge.broker.cluster.safeguards.metadata_replacement import replace_metadata
from liftbridge.broker.cluster.safeguards.minimum_level import MinimumLevelGuard
from liftbridge.broker.cluster.safeguards.old_copy import replace_old_copy
from liftbridge.broker.cluster.seeding import SeedElectionRunner
from liftbridge.broker.config import ConfigError
from liftbridge.broker.config.partition_settings import stored_defaults
from liftbridge.broker.config.security_checks import ADD_SECRET
from liftbridge.broker.connections.service import ConnectionService
from liftbridge.broker.datadir.identity import METADATA_DIRECTORY
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.metadata.initial_journal import (
    BootstrapError,
    JoinClusterDecision,
    create_initial_journal,
    finish_replacement,
)
from liftbridge.broker.metadata.journal import (
    JournalDamagedError,
    JournalError,
    JournalIncompleteError,
    MetadataJournal,
)
from liftbridge.broker.metadata.journal_opening import ControllerStartError
from liftbridge.broker.metadata.stored_state import read_stored_state
from liftbridge.broker.peers import PeerLinkManager, ServerIdentity
from liftbridge.broker.services import ServiceRegistry
from liftbridge.broker.timeouts import FailureDetectionTimeouts
from liftbridge.core.metadata.model import DurabilitySettings, StreamSettings
from liftbridge.core.raft import RaftNodeOptions
from liftbridge.net.nats.presence import SubscriberPresenceProbe
from liftbridge.net.nats.subscriber import NatsPermissionError


class ClusterStartup:
    """The steps of a start up to the point at which the metadata is loaded. Call `open_metadata`.

    Attributes:
        search: what the server is waiting for.
        minimum_level: keeps this server out of a cluster whose feature level is too low.
        loopback: keeps this server out of a cluster whose other servers could not reach it.
        seeding: the election among the seeds, while this server takes part in it.
        is_new_member: whether this server has created or joined its cluster during this start.
        discovery_started_at: when the first discovery request was sent.
    """

    def __init__(
        self,
        services: ServiceRegistry,
        discovery: ServerDiscovery,
        peers: PeerLinkManager,
        address_book: ServerAddressBook,
        former_members: FormerMemberGuard,
        rejoining: RejoinState,
        timeouts: FailureDetectionTimeouts,
    ) -> None:
        self._config = services.config
        self._data = services.data
        self._connection = services[ConnectionService].publishes
        self.loopback = LoopbackGuard(services[ConnectionService].addresses, discovery)
        self._discovery = discovery
        self._peers = peers
        self._address_book = address_book
        self._former_members = former_members
        self._revisions = former_members.revisions
        self._rejoining = rejoining
        self._timeouts = timeouts
        self.search = ClusterSearchStatus()
        self.minimum_level = MinimumLevelGuard(
            self._data, discovery, address_book, peers, self.search, timeouts.session
        )
        self.seeding: SeedElectionRunner | None = None
        self.is_new_member = False
        self.discovery_started_at = 0.0

    async def prepare_without_nats(self) -> None:
        """If NATS is down, take the servers' addresses from the journal, or else wait for NATS."""
        if self._connection.connected:
            return
        with suppress(JournalError, OSError):  # opening the journal reports the damage
            _, stored = await trio.to_thread.run_sync(read_stored_state, self._data.path)
            self._address_book.stored = stored.brokers
        if self._data.server_id not in self._address_book.stored:
            self.search.reason = "NATS is down, and the data directory does not name the other servers"
            await self._connection.wait_connected()
            self.search.reason = ""

    async def open_metadata(self) -> MetadataController:
        """Load the metadata. Waits without a time limit. Raises BootstrapError, ConfigError and
        ControllerStartError."""
        await trio.to_thread.run_sync(finish_replacement, self._data)
        if MetadataJournal.exists(self._data.path / METADATA_DIRECTORY):
            await self._start_as_member()
        elif self._config.clustering.raft_bootstrap_seed:
            await self._start_as_seed()
        elif self._config.admits_no_servers and not self._config.clustering.raft_bootstrap_peers:
            raise ConfigError(
                f"this server would join a cluster, but {ADD_SECRET}. To start a single server, pass "
                "--raft-bootstrap-seed"
            )
        else:
            await self._start_discovery()
            await self._create_or_join()
        try:
            return await self._start_controller()
        except ControllerStartError as error:
            cause = error.__cause__
            if not isinstance(cause, (JournalDamagedError, JournalIncompleteError)):
                raise
            if not await replace_metadata(self._data, self._discovery, self._peers.cluster_of, str(cause)):
                raise
            self.is_new_member = True
            return await self._start_controller()

    async def _start_as_member(self) -> None:
        await self._start_discovery()
        await self.minimum_level.check_own_cluster()
        if await trio.to_thread.run_sync(self._rejoining.begin_anew):
            self._revisions.begin_anew()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._former_members.wait_dismissal)
            await replace_old_copy(self._data, self._revisions, self._discovery, self._identify, self.search)
            nursery.cancel_scope.cancel()

    async def _identify(self, server_id: str) -> ServerIdentity | None:
        return await self._peers.identity_at(server_id, self._address_book.by_server(server_id))

    async def _start_as_seed(self) -> None:
        async with self._presence() as presence:
            self.seeding = SeedElectionRunner(self._data.server_id, presence, self._discovery)
            await self.seeding.begin()
            await self._start_discovery()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._repeat_announcement)
                await self._create_or_join()
                nursery.cancel_scope.cancel()
            self.seeding = None
            # Stay subscribed, so that other seeds never conclude that they are alone.
            await self._discovery.listen()
            await self._discovery.ask()

    async def _start_discovery(self) -> None:
        try:
            await self._discovery.start()
        except NatsPermissionError as error:
            raise BootstrapError(f"this server cannot discover others of its cluster: {error}") from error
        await self._discovery.ask()
        self.discovery_started_at = trio.current_time()

    async def _repeat_announcement(self) -> None:
        while True:
            await trio.sleep(DISCOVERY_INTERVAL)
            await self._discovery.ask()

    def _presence(self) -> SubscriberPresenceProbe:
        namespace = self._config.clustering.namespace
        return SubscriberPresenceProbe(
            self._connection, subject=f"{namespace}.servers.ask", inboxes=f"{namespace}.servers.run."
        )

    async def _create_or_join(self) -> None:
        """Create or join a cluster, and write the initial metadata journal."""
        decision = await find_cluster(
            self._data,
            self._discovery,
            self._cluster_of,
            self.search,
            seeding=self.seeding,
            peers=self._config.clustering.raft_bootstrap_peers,
        )
        if isinstance(decision, JoinClusterDecision):
            await self.minimum_level.check_cluster(decision.cluster_id, decision.servers)
        else:
            for peer in self._config.clustering.raft_bootstrap_peers:
                if peer in self._discovery.announced:
                    await self.loopback.check_announced(self._discovery.announced[peer])
        await trio.to_thread.run_sync(self._data.store_identity)
        await trio.to_thread.run_sync(create_initial_journal, self._data, decision)
        self._revisions.begin_anew()
        self.is_new_member = True

    async def _cluster_of(self, server_id: str) -> uuid.UUID | str:
        """Return the cluster of an announced server, or why it cannot be reached. Raises ConfigError."""
        other = self._discovery.announced[server_id]
        await self.loopback.check_announced(other)
        found = await self._peers.cluster_or_failure(server_id)
        return found + loopback_hint(other) if isinstance(found, str) else found

    async def _start_controller(self) -> MetadataController:
        clustering = self._config.clustering
        return await MetadataController.start(
            self._data,
            namespace=clustering.namespace,
            bootstrap=False,
            clock=time.time_ns,
            snapshot_entries=clustering.raft_snapshot_threshold,
            options=RaftNodeOptions(
                election_ticks=round(self._timeouts.election / self._timeouts.raft_tick),
                heartbeat_ticks=math.ceil(self._timeouts.raft_heartbeat_interval / self._timeouts.raft_tick),
                retained_entries=max(1, clustering.raft_cache_size),
            ),
            encryption_refusal=self._config.keyring_problem,
            stream_defaults=stored_defaults(self._config.streams),
            send=self._peers.send,
            links=self._peers,
            guarantees_of=self._guarantees,
            is_reachable=lambda broker: broker in self._peers.linked,
        )

    def _guarantees(self, settings: StreamSettings) -> DurabilitySettings:
        """Return a stream's durability settings, using this server's defaults where the stream sets none."""
        streams = self._config.streams
        clustering = self._config.clustering
        return DurabilitySettings(
            min_isr=settings.min_isr or clustering.min_insync_replicas,
            synced=(settings.sync_policy or streams.sync_policy) == "always",
        )
