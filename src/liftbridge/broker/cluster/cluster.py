"""This server as a member of its cluster: creates the parts of this package, and runs their tasks.

`open` loads the metadata (`startup.py`), `wait_minimum_level` upgrades that of an old release, and `run`
registers the server and keeps its session. The membership ends with `failover/shutdown.py` or
`members/removal.py`.

A single-server cluster runs the same code without peers.

Tests: tests/system/clustering/test_cluster.py.
"""

from __future__ import annotations

import logging
import ssl
import uuid
from collections.abc import Iterator

import trio

from liftbridge.broker.authz.access import AccessControlService
from liftbridge.broker.cluster.discovery import ServerAnnouncement, ServerDiscovery
from liftbridge.broker.cluster.health.heartbeats import HeartbeatSender
from liftbridge.broker.cluster.health.sessions import FORCE, HEARTBEAT, BrokerSessionManager
from liftbridge.broker.cluster.known_servers import ServerAddressBook
from liftbridge.broker.cluster.local_partitions import LocalPartitions
from liftbridge.broker.cluster.members.membership import RaftMembershipManager
from liftbridge.broker.cluster.members.membership_rules import PromoteLearnerAction, membership_changes
from liftbridge.broker.cluster.members.reassignment import ReplicaReassigner, replication_factors
from liftbridge.broker.cluster.members.rejoining import RejoinState
from liftbridge.broker.cluster.members.removal import RemovalWatcher
from liftbridge.broker.cluster.registration import BrokerRegistrationTask
from liftbridge.broker.cluster.safeguards.duplicate_ids import DuplicateIdDetector
from liftbridge.broker.cluster.safeguards.former_members import FormerMemberGuard
from liftbridge.broker.cluster.safeguards.lost_replicas import finish_loss_report, lost_replicas
from liftbridge.broker.cluster.safeguards.namespace_conflicts import NamespaceConflictDetector
from liftbridge.broker.cluster.safeguards.own_certificate import certificate_fault, check_tls_at_startup
from liftbridge.broker.cluster.safeguards.revision_exchange import REVISION, DataDirRevisionBroadcaster
from liftbridge.broker.cluster.startup import ClusterStartup
from liftbridge.broker.config import ConfigError
from liftbridge.broker.config.security_checks import ADD_SECRET
from liftbridge.broker.config.shared_settings import differences, shared_settings
from liftbridge.broker.connections.own_addresses import Address
from liftbridge.broker.connections.service import ConnectionService
from liftbridge.broker.connections.transition import ACCEPT_NO_SECRET, OLD_SECRET
from liftbridge.broker.datadir.boot_marker import boot_id
from liftbridge.broker.datadir.manifest import store_manifest
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.metadata.forwarding import PROPOSE, READ, REGISTER
from liftbridge.broker.metadata.initial_journal import expected_refill
from liftbridge.broker.peers import (
    ClusterSecrets,
    HandshakeError,
    LinkSecurity,
    PeerLinkManager,
    ServerIdentity,
)
from liftbridge.broker.requests import DetourTable, RequestRouter, UnreachableError
from liftbridge.broker.services import ServiceRegistry
from liftbridge.broker.timeouts import FailureDetectionTimeouts
from liftbridge.core.metadata.broker_operations import RegisterBrokerOperation, ShutdownKind
from liftbridge.core.metadata.brokers import BrokerState, RegisteredBroker
from liftbridge.core.metadata.health import ServerHealth
from liftbridge.core.metadata.recovery import recoveries_of, replaces
from liftbridge.core.raft import RaftMessageBase
from liftbridge.core.replication.lease import PartitionLeaderLease
from liftbridge.protocol.feature_levels import FeatureLevel
from liftbridge.util.quantities import SECOND

# How long a new server waits to become a Raft voter before it serves clients anyway.
PROMOTION_TIMEOUT = 5.0

logger = logging.getLogger("liftbridge.cluster")


class ClusterMember:
    """The membership of this server in its cluster. Call `open` first, and then `run`.

    Attributes:
        peers: the connections to other servers. Their gRPC service must be available during startup.
        requests: sends requests to servers. Other services register their handlers with it.
        health: what this server has observed of itself, and the duties that follow.
        lease: how long this server may lead partitions without confirmation from the controller.
        timeouts: the timeouts derived from the session timeout.
        refill: why the local replicas may have been incomplete at startup. Empty if they were complete.
        removal: notices when this server no longer belongs to the cluster.
        internal_factors: the replication factor of each internal stream by name.
    """

    def __init__(self, services: ServiceRegistry) -> None:
        self._config = config = services.config
        self._data = data = services.data
        connections = services[ConnectionService]
        self._addresses = connections.addresses
        self._access = services[AccessControlService]
        self._incarnation = uuid.uuid4()
        self.health = ServerHealth()
        self.refill = ""
        self.internal_factors = replication_factors(config)
        self._controller: MetadataController | None = None
        self._sessions: BrokerSessionManager | None = None
        self._heartbeats: HeartbeatSender | None = None
        self._registration: BrokerRegistrationTask | None = None
        connection = connections.publishes
        secrets = ClusterSecrets.of(config)
        self._shared_settings = shared_settings(config)
        namespace = config.clustering.namespace
        self._discovery = ServerDiscovery(connection, namespace, self._announcement, secrets)
        self._address_book = ServerAddressBook(
            data, self._discovery, is_loopback_only=self._addresses.is_loopback_only
        )
        self._former_members = FormerMemberGuard(
            data, self._discovery, lambda *where: self.peers.identity_at(*where)
        )
        self._revisions = self._former_members.revisions
        self._duplicates = DuplicateIdDetector(
            connection,
            namespace,
            data.server_id,
            self._incarnation,
            connections.addresses.servers[0],
            secrets,
            self._incarnation_at,
            lambda: recoveries_of(data.cluster_id) > 0,
        )
        self.detours = DetourTable(
            self._send, lambda: self.peers.linked, lambda: self.peers.unreachable, self.other_live_brokers
        )
        self.requests = RequestRouter(data.server_id, self.detours.send, self.detours.linked, self._leader_of)
        self.timeouts = FailureDetectionTimeouts(config.clustering.session_timeout / SECOND)
        self.lease = PartitionLeaderLease(self.timeouts.lease)
        self.peers: PeerLinkManager = PeerLinkManager(
            self._identity,
            security=LinkSecurity(
                secrets,
                self._access.peer_tls,
                or_plaintext=config.transition.accept_plaintext,
            ),
            whereabouts=self._address_book,
            deliver=self._deliver,
            answer=self.requests.dispatch,
            read_cycle=services.read_cycle,
            revisions=self._revisions,
            timeouts=self.timeouts,
        )
        self._revision_exchange = DataDirRevisionBroadcaster(self._revisions, self.requests)
        rejoining = RejoinState(data, config.clustering.rejoin or "")
        self._startup = ClusterStartup(
            services,
            self._discovery,
            self.peers,
            self._address_book,
            self._former_members,
            rejoining,
            self.timeouts,
        )
        self._conflicts = NamespaceConflictDetector(data, self._discovery, self.peers)
        self.removal = RemovalWatcher(data, self._former_members, rejoining)

    @property
    def controller(self) -> MetadataController:
        """The metadata controller, available after `open`."""
        assert self._controller is not None, "open() must be called first"
        return self._controller

    @property
    def sessions(self) -> BrokerSessionManager:
        """The controller's side of all sessions, available while `run` is active."""
        assert self._sessions is not None, "run() has not been called"
        return self._sessions

    @property
    def heartbeats(self) -> HeartbeatSender:
        """The session of this server, available while `run` is active."""
        assert self._heartbeats is not None, "run() has not been called"
        return self._heartbeats

    @property
    def registration(self) -> BrokerRegistrationTask:
        """The registration of this process, available while `run` is active."""
        assert self._registration is not None, "run() has not been called"
        return self._registration

    @property
    def is_running(self) -> bool:
        """Whether `run` is active."""
        return self._sessions is not None

    def broker_epoch(self) -> int:
        """Return the broker epoch of this process, or 0 while it is not registered.

        The epoch of an earlier run does not count: until this server has applied its own registration, its
        metadata may be older than its logs.
        """
        return 0 if self._registration is None else self._registration.epoch or 0

    # -- opening and running

    @property
    def wait_reason(self) -> str:
        """Why this server is not an active member yet. Empty when it is."""
        if self._heartbeats is None:
            return self._startup.search.reason
        if self._heartbeats.active:
            return ""
        mismatches = self.mismatches
        if not self._address_book.anybody():  # the metadata is not applied yet, so no server is dialed
            strangers = self._discovery.strangers.values()
            own = self._data.cluster_id
            mismatches = {
                each.server_id: each.secret_mismatch for each in strangers if each.cluster_id == own
            }
        if mismatches:
            server_id = min(mismatches)
            return f"there is no link to {server_id}: {mismatches[server_id]}"
        if missing := sorted({*self._address_book.anybody()} - {*self.peers.linked}):
            return f"there is no link to {', '.join(map(self._address_book.described, missing))}"
        assert self._registration is not None, "run() creates it together with the sessions"
        return (
            self._registration.wait_reason
            or self._heartbeats.wait_reason
            or "the controller has not answered yet"
        )

    async def open(self) -> MetadataController:
        """Load the metadata of this server's cluster. A server without a cluster creates or joins one first.

        Waits for a cluster without a time limit. Raises BootstrapError, ConfigError, ControllerStartError.
        """
        await self._former_members.refuse_if_dismissed()
        await self._startup.prepare_without_nats()
        await self._duplicates.claim(self._address_book.registered(self._data.server_id))
        self._controller = await self._startup.open_metadata()
        if self._config.admits_no_servers and self._has_other_members():
            raise ConfigError(f"this server belongs to a cluster of several, but {ADD_SECRET}")
        access = self._access
        if access.server_tls is not None and access.peer_tls is not None and self._has_other_members():
            check_tls_at_startup(self._config, self.certificate_fault(access.server_tls, access.peer_tls))
        self._address_book.state = self._former_members.state = self._controller.state
        self.refill = await trio.to_thread.run_sync(expected_refill, self._data)
        streams = tuple(self._controller.state.streams.values())
        await trio.to_thread.run_sync(store_manifest, self._data.manifest, self._data.server_id, streams)
        await self._revision_exchange.renew()
        return self._controller

    async def wait_minimum_level(self) -> None:
        """Take part in Raft, and in nothing else, until `FeatureLevel.MINIMUM` is in effect.

        Waits without a time limit. Raises BootstrapError.
        """
        guard = self._startup.minimum_level
        if not guard.has_to_wait(self.controller):
            return
        await self._refuse_conflicts()
        # These tasks end here, because the next services expect the metadata to stand still as they start.
        async with trio.open_nursery() as nursery:
            await self._start_consensus(nursery)
            nursery.start_soon(self._duplicates.run)
            nursery.start_soon(self._conflicts.refuse_wrong_directory, self.controller.consensus)
            nursery.start_soon(self.removal.refuse_when_outdated)
            await guard.wait(self.controller)
            nursery.cancel_scope.cancel()

    async def _refuse_conflicts(self) -> None:
        if not self._startup.is_new_member:
            await self._conflicts.refuse_second_cluster(self._startup.discovery_started_at)
            await self._former_members.check_start()
            await self._startup.loopback.check_cluster(self._data.cluster_id)

    async def _start_consensus(self, nursery: trio.Nursery) -> None:
        await nursery.start(self.peers.run)
        await nursery.start(self._discovery.run)
        nursery.start_soon(self.controller.consensus.run, self.timeouts.raft_tick)
        await self._discovery.ask()

    async def run(
        self,
        partitions: LocalPartitions,
        *,
        power_lost: bool,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Run as a cluster member until cancelled. Reports `started` once other servers can connect.

        Arguments:
            partitions: the replicas of this server.
            power_lost: whether the machine may have lost power or rebooted since the last run.
        """
        controller = self.controller
        await self._refuse_conflicts()
        record = await self._build_registration(partitions, power_lost=power_lost)
        registration = self._registration = BrokerRegistrationTask(controller, record, self.health)
        self.removal.watch(controller, registration)
        sessions = self._sessions = BrokerSessionManager(
            controller,
            partitions,
            timeouts=self.timeouts,
            rebalance_leaders=self._config.clustering.leader_rebalance_enabled,
        )
        heartbeats = self._heartbeats = HeartbeatSender(
            controller, sessions, registration, self.peers, self.lease, self.health, partitions, self.timeouts
        )
        max_voters = self._config.clustering.raft_max_quorum_size
        membership = RaftMembershipManager(controller.consensus, controller.state, max_voters)
        self.requests.serve(PROPOSE, controller.answer_propose)
        self.requests.serve(READ, controller.answer_read)
        self.requests.serve(REGISTER, controller.answer_register)
        self.requests.serve(HEARTBEAT, sessions.answer_heartbeat)
        self.requests.serve(FORCE, sessions.answer_force)
        self.requests.serve(REVISION, self._revision_exchange.answer)
        async with trio.open_nursery() as nursery:
            await self._start_consensus(nursery)
            task_status.started()
            reassigner = ReplicaReassigner(controller, self.requests, self.internal_factors)
            raft = controller.consensus
            nursery.start_soon(
                self._revision_exchange.run,
                lambda: (partitions.write_counters(), raft.core.term, raft.core.log.persisted),
            )
            nursery.start_soon(self._finish_startup)
            nursery.start_soon(self.detours.run, self.requests)
            for part in (
                self._duplicates,
                self._former_members,
                registration,
                heartbeats,
                sessions,
                membership,
                reassigner,
            ):
                nursery.start_soon(part.run)

    async def _build_registration(
        self, partitions: LocalPartitions, *, power_lost: bool
    ) -> RegisterBrokerOperation:
        controller = self.controller
        ended = (
            ShutdownKind.LOST if self.refill else ShutdownKind.UNCLEAN if power_lost else ShutdownKind.CLEAN
        )
        # Containers on one host share its boot id, and clones of a virtual machine do not. The host name and
        # /etc/machine-id have it the other way round.
        machine = self._config.clustering.machine or (await trio.to_thread.run_sync(boot_id))[:8]
        return RegisterBrokerOperation(
            controller.broker,
            self._incarnation,
            addresses=self._addresses.published,
            zone=self._config.clustering.zone or "",
            machine=machine,
            feature_level=FeatureLevel.CURRENT,
            ended=ended,
            node_id=controller.consensus.core.node_id,
            lost=lost_replicas(controller.state, controller.broker, partitions),
        )

    async def _finish_startup(self) -> None:
        """Once this server is active, forget the revisions of removed servers, and the reported loss."""
        await self.heartbeats.wait_active()
        brokers = self.controller.state.brokers.values()
        self._address_book.stored = {}
        self._revisions.keep([broker.id for broker in brokers if broker.state is not BrokerState.REMOVED])
        if self.refill:
            await finish_loss_report(self._data, self.controller.state, self.refill)

    async def wait_active(self) -> None:
        """Wait until this server is an active member and, if it should be, a Raft voter.

        Once the server has started, the cluster can therefore tolerate the loss of another one.
        """
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.removal.refuse_when_removed)
            nursery.start_soon(self._conflicts.refuse_wrong_directory, self.controller.consensus)
            nursery.start_soon(self._startup.loopback.watch_cluster, self._data.cluster_id)
            await self.heartbeats.wait_active()
            nursery.cancel_scope.cancel()
        await self._startup.loopback.check_registered(self.controller.state)
        await self.removal.record_membership()
        with trio.move_on_after(PROMOTION_TIMEOUT):
            await self._wait_vote()

    async def _wait_vote(self) -> None:
        """Wait until this server is a Raft member and no promotion to voter is pending."""
        consensus = self.controller.consensus
        state = self.controller.state
        own = consensus.core.node_id
        max_voters = self._config.clustering.raft_max_quorum_size

        def is_settled() -> bool:
            members = consensus.core.members
            pending = membership_changes(members, state.brokers, max_voters, own)
            return own in members.voters | members.learners and not any(
                isinstance(action, PromoteLearnerAction) for action in pending
            )

        await self.controller.wait_until(is_settled)

    async def issue_last_revision(self) -> None:
        """Issue a last revision, so that a copy of the files from just before the stop is recognized."""
        await self._revision_exchange.advance()

    # -- the other servers

    def _has_other_members(self) -> bool:
        core = self.controller.consensus.core
        return core.members.voters | core.members.learners != {core.node_id}

    def certificate_fault(self, server_tls: ssl.SSLContext, peer_tls: ssl.SSLContext) -> str:
        """Return why the other servers could not connect to this one with these contexts, or ""."""
        hosts = [host for host, _ in self._addresses.servers]
        return certificate_fault(server_tls, peer_tls, hosts) if self._has_other_members() else ""

    def unlinked(self) -> list[RegisteredBroker]:
        """Return the other servers of the cluster to which there is no link."""
        linked = {self.controller.broker, *self.peers.linked}
        brokers = self.controller.state.brokers.values()
        return [
            broker
            for broker in brokers
            if broker.id not in linked and broker.state is not BrokerState.REMOVED
        ]

    def other_live_brokers(self) -> list[str]:
        """Return the other servers that are not fenced or removed."""
        brokers = self.controller.state.brokers.values()
        return [broker.id for broker in brokers if broker.alive and broker.id != self.controller.broker]

    @property
    def unreachable(self) -> dict[str, Exception]:
        """The active servers that cannot be reached at their advertised addresses, with the errors."""
        brokers = {} if self._controller is None else self._controller.state.brokers
        return {
            server_id: failure
            for server_id, failure in self.peers.unreachable.items()
            if server_id in brokers and brokers[server_id].alive
        }

    @property
    def mismatches(self) -> dict[str, str]:
        """The servers that have no link because of their security settings, with the reasons and remedies."""
        return {
            server_id: str(failure)
            for server_id, failure in self.peers.unreachable.items()
            if isinstance(failure, HandshakeError)
            and failure.is_mismatch
            and server_id not in self.peers.linked
        }

    def notices(self) -> Iterator[str]:
        """Yield the secrets and settings in which linked servers differ, and new servers that cannot join."""
        linked = list(filter(None, map(self.peers.identity_on_link, self.peers.linked)))
        key = ACCEPT_NO_SECRET if self._config.transition.accept_no_secret else OLD_SECRET
        for server_id in sorted(each.server_id for each in linked if each.has_old_secret):
            yield f"{key} is needed by {server_id}, which does not have the same clustering.secret yet"
        settings = {each.server_id: each.settings for each in linked}
        yield from differences({**settings, self._data.server_id: self._shared_settings})
        yield from self._discovery.refused_applicants()

    def _leader_of(self, name: str, number: int) -> str:
        stream = self.controller.state.streams.get(name)
        return stream.partitions[number].leader if stream and 0 <= number < len(stream.partitions) else ""

    async def _send(self, broker: str, name: str, payload: bytes) -> bytes:
        record = self.controller.state.brokers.get(broker)
        if record is None:
            raise UnreachableError("it is not a member of the cluster")
        return await self.peers.ask(record.node_id, name, payload)

    # -- callbacks of the connections to other servers

    def _identity(self) -> ServerIdentity | None:
        controller = self._controller
        cluster_id = self._data.cluster_id
        if controller is None or cluster_id is None:
            return None
        core = controller.consensus.core
        has_controller = core.leader is not None
        return ServerIdentity(
            self._data.server_id,
            core.node_id,
            cluster_id,
            self._incarnation,
            has_controller,
            controller.state.feature_level,
            settings=self._shared_settings,
        )

    def _announcement(self) -> ServerAnnouncement:
        (host, port), *others = self._addresses.servers
        node = 0 if self._controller is None else self._controller.consensus.core.node_id
        seeding = self._startup.seeding if self._data.cluster_id is None else None
        return ServerAnnouncement(
            self._data.server_id,
            self._data.cluster_id if seeding is None else seeding.claim,
            host,
            port,
            node,
            self._incarnation.bytes,
            tuple(others),
            seeding is not None,
            refuses_tls=not self._config.tls.enabled,
            refuses_plaintext=self._config.tls.enabled and not self._config.transition.accept_plaintext,
        )

    async def _incarnation_at(self, server_id: str, address: Address) -> uuid.UUID | None:
        identity = await self.peers.identity_at(server_id, [address])
        return (
            None
            if identity is None or replaces(self._data.cluster_id, identity.cluster_id)
            else identity.incarnation
        )

    def _deliver(self, message: RaftMessageBase) -> None:
        if self._controller is not None and not self._revisions.newer:
            self._controller.consensus.deliver(message)
