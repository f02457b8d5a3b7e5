"""This server's cluster membership, from discovery at startup to the handover of its partitions at shutdown.

The other modules of this package do the work. This one connects them.

A single-server cluster runs the same code without peers.

Tests: tests/system/clustering/test_cluster.py.
"""

from __future__ import annotations

import logging
import math
import time
import uuid
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import replace

import trio

from liftbridge.broker.authz.access import AccessControlService
from liftbridge.broker.cluster.bootstrap import (
    FOREIGN_CLUSTER_CHECK_INTERVAL,
    ClusterSearchStatus,
    MembershipRefusedError,
    find_cluster,
)
from liftbridge.broker.cluster.discovery import DISCOVERY_INTERVAL, ServerAnnouncement, ServerDiscovery
from liftbridge.broker.cluster.duplicate_ids import DuplicateIdDetector, DuplicateIdError, duplicate_text
from liftbridge.broker.cluster.former_members import FormerMemberGuard
from liftbridge.broker.cluster.known_servers import ServerAddressBook
from liftbridge.broker.cluster.membership import MEMBERSHIP_POLL_INTERVAL, RaftMembershipManager
from liftbridge.broker.cluster.membership_rules import (
    PromoteLearnerAction,
    controller_candidates,
    membership_changes,
)
from liftbridge.broker.cluster.metadata_replacement import replace_metadata
from liftbridge.broker.cluster.old_copy import replace_old_copy
from liftbridge.broker.cluster.reassignment import ReplicaReassigner, replication_factors
from liftbridge.broker.cluster.registration import BrokerRegistrationTask
from liftbridge.broker.cluster.rejoining import RejoinState
from liftbridge.broker.cluster.revision_exchange import REVISION, DataDirRevisionBroadcaster
from liftbridge.broker.cluster.seeding import SeedElectionRunner
from liftbridge.broker.cluster.session_state import SessionEvent
from liftbridge.broker.cluster.sessions import (
    FORCE,
    HEARTBEAT,
    BrokerSessionManager,
    LocalPartitionCallbacks,
    Positions,
)
from liftbridge.broker.config.partition_settings import stored_defaults
from liftbridge.broker.connections.own_addresses import Address
from liftbridge.broker.connections.service import ConnectionService
from liftbridge.broker.datadir.boot_marker import boot_id
from liftbridge.broker.datadir.identity import METADATA_DIRECTORY
from liftbridge.broker.datadir.manifest import store_manifest
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.metadata.forwarding import PROPOSE, READ, REGISTER
from liftbridge.broker.metadata.initial_journal import (
    BootstrapError,
    create_initial_journal,
    expected_refill,
    finish_replacement,
    refill_known,
)
from liftbridge.broker.metadata.journal import JournalDamagedError, JournalIncompleteError, MetadataJournal
from liftbridge.broker.metadata.journal_opening import ControllerStartError
from liftbridge.broker.peers import PeerLinkManager, ServerIdentity
from liftbridge.broker.periodic import next_check
from liftbridge.broker.requests import DetourTable, RequestRouter, UnreachableError
from liftbridge.broker.services import ServiceRegistry
from liftbridge.broker.timeouts import FailureDetectionTimeouts
from liftbridge.core.metadata.broker_operations import RegisterBrokerOperation, ShutdownKind
from liftbridge.core.metadata.brokers import BrokerState, RegisteredBroker
from liftbridge.core.metadata.features import FEATURE_LEVEL
from liftbridge.core.metadata.model import DurabilitySettings, PartitionKey, StreamRecord, StreamSettings
from liftbridge.core.metadata.recovery import recoveries_of, replaces
from liftbridge.core.raft import RaftMessageBase, RaftNodeOptions
from liftbridge.core.replication.lease import PartitionLeaderLease
from liftbridge.net.nats.connection import NatsPermissionError
from liftbridge.net.nats.presence import SubscriberPresenceProbe
from liftbridge.util.quantities import SECOND

# The maximum number of partitions in a log line.
MAX_LOGGED_PARTITIONS = 10
# How long a new server waits to become a Raft voter before it serves clients anyway.
PROMOTION_TIMEOUT = 5.0
# How long a stopping server waits until others lead its partitions.
TRANSFER_TIMEOUT = 5.0
# After its registration is refused, a server waits this long to learn whether it was removed.
REMOVAL_NOTICE_SECONDS = 5.0
# How long servers of earlier versions need to answer a discovery request.
OLD_VERSION_RESPONSE_TIMEOUT = 0.2
# How long a restarted server waits for a response from its own cluster before it checks whether a different
# cluster is using the namespace.
OWN_CLUSTER_RESPONSE_TIMEOUT = 1.0

logger = logging.getLogger("liftbridge.cluster")


def _first_of(names: Sequence[str]) -> str:
    return ", ".join(names[:MAX_LOGGED_PARTITIONS]) + (", ..." if len(names) > MAX_LOGGED_PARTITIONS else "")


class ClusterMember:
    """The membership of this server in its cluster. Call `open` first, and then `run`.

    Attributes:
        peers: the connections to other servers. Their gRPC service must be available during startup.
        requests: sends requests to servers. Other services register their handlers with it.
        lease: how long this broker may lead partitions without confirmation from the controller.
        timeouts: the timeouts derived from the session timeout.
        refill: why the local replicas may have been incomplete at startup. Empty if they were complete.
        internal_factors: the replication factor of each internal stream by name.
    """

    def __init__(self, services: ServiceRegistry) -> None:
        self._config = config = services.config
        self._data = data = services.data
        connections = services[ConnectionService]
        self._addresses = connections.addresses
        self._incarnation = uuid.uuid4()
        self._rejoining = RejoinState(data, config.clustering.rejoin or "")
        self.refill = ""
        self.internal_factors = replication_factors(config)
        self._fresh = False  # whether this server created or joined its cluster during this startup
        self._controller: MetadataController | None = None
        self._sessions: BrokerSessionManager | None = None
        self._registration: BrokerRegistrationTask | None = None
        self._connection = connection = connections.publishes
        self._search = ClusterSearchStatus()
        self._seeding: SeedElectionRunner | None = None
        secret = (config.clustering.secret or "").encode()
        namespace = config.clustering.namespace
        self._discovery = ServerDiscovery(connection, namespace, self._announcement, secret)
        self._known = ServerAddressBook(data, self._discovery)
        self._former = FormerMemberGuard(data, self._discovery, lambda *where: self.peers.identity_at(*where))
        self._revisions = self._former.revisions
        self._duplicates = DuplicateIdDetector(
            connection,
            namespace,
            data.server_id,
            self._incarnation,
            connections.addresses.servers[0],
            secret,
            self._incarnation_at,
            lambda: recoveries_of(data.cluster_id) > 0,
        )
        self._asked = 0.0  # when the initial discovery request was sent
        self.detours = DetourTable(
            self._send, lambda: self.peers.linked, lambda: self.peers.unreachable, self._active_others
        )
        self.requests = RequestRouter(data.server_id, self.detours.send, self.detours.linked, self._leader_of)
        self.timeouts = FailureDetectionTimeouts(config.clustering.session_timeout / SECOND)
        self.lease = PartitionLeaderLease(self.timeouts.lease)
        self.peers = PeerLinkManager(
            self._own,
            secret=secret,
            ssl_context=services[AccessControlService].peer_tls,
            whereabouts=self._known,
            deliver=self._deliver,
            answer=self.requests.dispatch,
            read_cycle=services.read_cycle,
            revisions=self._revisions,
            timeouts=self.timeouts,
        )
        self._exchange = DataDirRevisionBroadcaster(self._revisions, self.requests)

    @property
    def controller(self) -> MetadataController:
        """The metadata controller, available after `open`."""
        assert self._controller is not None, "open() must be called first"
        return self._controller

    @property
    def sessions(self) -> BrokerSessionManager:
        """The broker sessions, available while `run` is active."""
        assert self._sessions is not None, "run() has not been called"
        return self._sessions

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

    def unlinked(self) -> list[RegisteredBroker]:
        """Return the other servers of the cluster to which there is no link."""
        linked, brokers = {self.controller.broker, *self.peers.linked}, self.controller.state.brokers.values()
        return [each for each in brokers if each.id not in linked and each.state is not BrokerState.REMOVED]

    # -- start-up

    @property
    def wait_reason(self) -> str:
        """Why this server is not an active member yet. Empty when it is."""
        if self._controller is None:
            return self._search.reason
        if self._sessions is None or self._sessions.active:
            return ""
        if missing := sorted({*self._known.anybody()} - {*self.peers.linked}):
            return f"there is no link to {', '.join(map(self._known.described, missing))}"
        assert self._registration is not None, "run() creates it together with the sessions"
        return (
            self._registration.wait_reason
            or self._sessions.wait_reason
            or "the controller has not answered yet"
        )

    async def open(self) -> MetadataController:
        """Load the metadata of this server's cluster. A server without a cluster creates or joins one first.

        Waits for a cluster without a time limit. Raises BootstrapError, ControllerStartError.
        """
        clustering = self._config.clustering
        if not clustering.secret and not self._config.tls.enabled:
            logger.warning(
                "any server that reaches NATS and this port can join this cluster: set clustering.secret, "
                "also for a single server"
            )
        await self._former.refuse_if_dismissed()
        await self._duplicates.claim()
        await trio.to_thread.run_sync(finish_replacement, self._data)
        if MetadataJournal.exists(self._data.path / METADATA_DIRECTORY):
            if await trio.to_thread.run_sync(self._rejoining.begin_anew):
                self._revisions.begin_anew()
            await self._start_discovery()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._former.wait_dismissal)
                await replace_old_copy(
                    self._data, self._revisions, self._discovery, self._identify, self._search
                )
                nursery.cancel_scope.cancel()
        elif clustering.raft_bootstrap_seed:
            async with self._presence() as presence:
                self._seeding = SeedElectionRunner(self._data.server_id, presence, self._discovery)
                await self._seeding.begin()
                await self._start_discovery()
                async with trio.open_nursery() as nursery:
                    # Keep announcing that this seed creates the cluster, so that other seeds wait.
                    nursery.start_soon(self._repeat_announcement)
                    await self._create_or_join(self._seeding)
                    nursery.cancel_scope.cancel()
                self._seeding = None
                # Stay subscribed, so that other seeds never conclude that they are alone.
                await self._discovery.listen()
                await self._discovery.ask()
        else:
            await self._start_discovery()
            await self._create_or_join(None)
        try:
            self._controller = await self._start_controller()
        except ControllerStartError as error:
            if not isinstance(error.__cause__, (JournalDamagedError, JournalIncompleteError)):
                raise
            if not await replace_metadata(
                self._data, self._discovery, self.peers.cluster_of, str(error.__cause__)
            ):
                raise
            self._fresh = True
            self._controller = await self._start_controller()
        self._known.state = self._former.state = self._controller.state
        self.refill = await trio.to_thread.run_sync(expected_refill, self._data)
        streams = tuple(self._controller.state.streams.values())
        await trio.to_thread.run_sync(store_manifest, self._data.manifest, self._data.server_id, streams)
        await self._exchange.renew()
        return self._controller

    async def _start_discovery(self) -> None:
        try:
            await self._discovery.start()
        except NatsPermissionError as error:
            raise BootstrapError(f"this server cannot discover others of its cluster: {error}") from error
        await self._discovery.ask()
        self._asked = trio.current_time()

    async def _repeat_announcement(self) -> None:
        while True:
            await trio.sleep(DISCOVERY_INTERVAL)
            await self._discovery.ask()

    def _presence(self) -> SubscriberPresenceProbe:
        namespace = self._config.clustering.namespace
        return SubscriberPresenceProbe(
            self._connection, subject=f"{namespace}.servers.ask", inboxes=f"{namespace}.servers.run."
        )

    async def _create_or_join(self, seeding: SeedElectionRunner | None) -> None:
        """Create or join a cluster, and write the initial metadata journal."""
        decision = await find_cluster(
            self._data,
            self._discovery,
            self.peers.cluster_or_failure,
            self._search,
            seeding=seeding,
            peers=self._config.clustering.raft_bootstrap_peers,
        )
        await trio.to_thread.run_sync(create_initial_journal, self._data, decision)
        self._revisions.begin_anew()
        self._fresh = True

    async def _start_controller(self) -> MetadataController:
        clustering = self._config.clustering
        return await MetadataController.start(
            self._data,
            namespace=clustering.namespace,
            bootstrap=False,
            clock=time.time_ns,
            snapshot_entries=clustering.raft_snapshot_threshold,
            options=RaftNodeOptions(
                election_ticks=round(self.timeouts.election / self.timeouts.raft_tick),
                heartbeat_ticks=math.ceil(self.timeouts.raft_heartbeat_interval / self.timeouts.raft_tick),
                retained_entries=max(1, clustering.raft_cache_size),
            ),
            encryption_refusal=self._config.keyring_problem,
            stream_defaults=stored_defaults(self._config.streams),
            send=self.peers.send,
            links=self.peers,
            guarantees_of=self._guarantees,
            is_reachable=lambda broker: broker in self.peers.linked,
        )

    async def run(
        self,
        partitions: LocalPartitionCallbacks,
        *,
        power_lost: bool,
        unfit: bool,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Run as a cluster member until cancelled. Reports `started` once other servers can connect.

        Arguments:
            partitions: the callbacks that inspect and move this broker's partitions.
            power_lost: whether the machine may have lost power or rebooted since the last run.
            unfit: whether it is already known that this server cannot store messages.
        """
        controller = self.controller
        await self._refuse_duplicate()
        if not self._fresh:
            await self._refuse_second_cluster()
            await self._former.check_start()
        ended = (
            ShutdownKind.LOST if self.refill else ShutdownKind.UNCLEAN if power_lost else ShutdownKind.CLEAN
        )
        # Containers on one host share its boot id, and clones of a virtual machine do not. The host name and
        # /etc/machine-id have it the other way round.
        machine = self._config.clustering.machine or (await trio.to_thread.run_sync(boot_id))[:8]
        record = RegisterBrokerOperation(
            controller.broker,
            self._incarnation,
            addresses=self._addresses.published,
            zone=self._config.clustering.zone or "",
            machine=machine,
            feature_level=FEATURE_LEVEL,
            ended=ended,
            node_id=controller.consensus.core.node_id,
            lost=self._lost(partitions.positions),
        )
        registration = self._registration = BrokerRegistrationTask(
            controller, record, lambda: not self.sessions.state.is_fit
        )
        sessions = self._sessions = BrokerSessionManager(
            controller,
            registration,
            self.peers,
            self.lease,
            partitions,
            timeouts=self.timeouts,
            rebalance_leaders=self._config.clustering.leader_rebalance_enabled,
        )
        if unfit:
            sessions.transition(SessionEvent.DECLINE_LEADERSHIPS)
        max_voters = self._config.clustering.raft_max_quorum_size
        membership = RaftMembershipManager(controller.consensus, controller.state, max_voters)
        self.requests.serve(PROPOSE, controller.answer_propose)
        self.requests.serve(READ, controller.answer_read)
        self.requests.serve(REGISTER, controller.answer_register)
        self.requests.serve(HEARTBEAT, sessions.answer_heartbeat)
        self.requests.serve(FORCE, sessions.answer_force)
        self.requests.serve(REVISION, self._exchange.answer)
        async with trio.open_nursery() as nursery:
            await nursery.start(self.peers.run)
            await nursery.start(self._discovery.run)
            nursery.start_soon(controller.consensus.run, self.timeouts.raft_tick)
            await self._discovery.ask()
            task_status.started()
            moving = ReplicaReassigner(controller, self.internal_factors)
            raft = controller.consensus
            nursery.start_soon(
                self._exchange.run,
                lambda: (partitions.write_counters(), raft.core.term, raft.core.log.persisted),
            )
            nursery.start_soon(self._note_refill)
            nursery.start_soon(self.detours.run, self.requests)
            for role in (self._duplicates, self._former, registration, sessions, membership, moving):
                nursery.start_soon(role.run)

    async def _refuse_duplicate(self) -> None:
        """Raise DuplicateIdError if a server of an earlier version runs with the same id.

        Such a server responds only to discovery requests, so `duplicate_ids.py` does not detect it.
        """
        discovery = self._discovery
        with trio.move_on_at(self._asked + OLD_VERSION_RESPONSE_TIMEOUT):
            while not (discovery.nobody or discovery.unheard) and discovery.duplicate is None:
                await discovery.wait_for_announcement()
        if (other := discovery.duplicate) is not None:
            raise DuplicateIdError(duplicate_text(other.server_id, f"at {other.host}:{other.port}"))

    async def _refuse_second_cluster(self) -> None:
        """Raise BootstrapError if another cluster runs in this namespace and this server's own does not.

        Both clusters would use the same NATS subjects.
        """
        discovery, own = self._discovery, self._data.cluster_id

        def foreign(announcements: Iterable[ServerAnnouncement]) -> list[ServerAnnouncement]:
            return [each for each in announcements if each.runs and each.cluster_id != own]

        await discovery.ask()  # so the others learn to which cluster this server belongs
        with trio.move_on_at(self._asked + OWN_CLUSTER_RESPONSE_TIMEOUT):
            while not discovery.nobody and not any(
                each.runs and each.cluster_id == own for each in discovery.announced.values()
            ):
                await discovery.wait_for_announcement()
            return
        for each in foreign(discovery.announced.values()):
            if self._is_unrelated(each.cluster_id):
                raise self._other_cluster(each)
        for each in foreign(discovery.strangers.values()):
            # Any NATS client can forge an announcement, so verify it by connecting to the address.
            if await self.peers.claimed_cluster(each.server_id, each.addresses) == each.cluster_id:
                raise self._other_cluster(each)

    def _is_unrelated(self, other: uuid.UUID | None) -> bool:
        """Whether `other` is another cluster, and no recovery links the two (`former_members.py`)."""
        own = self._data.cluster_id
        return other not in (None, own) and not replaces(own, other) and not replaces(other, own)

    def _other_cluster(self, other: ServerAnnouncement) -> BootstrapError:
        return BootstrapError(
            f"data directory {self._data.path} belongs to cluster {self._data.cluster_id}, of which no "
            f"other server was found, and server {other.server_id} at {other.host}:{other.port} belongs to "
            f"cluster {other.cluster_id}. If the directory holds no streams, move it away, and start this "
            "server again: it joins the other cluster. Otherwise restore the directory that belongs here, "
            "start the other servers of its cluster first, or give each cluster a clustering.namespace of "
            "its own"
        )

    async def _note_refill(self) -> None:
        """Finish the startup bookkeeping once this server is active.

        This forgets the data directory revisions of removed servers, and deletes the `refill` file, which
        marks the local replicas as incomplete.
        """
        await self.sessions.wait_active()
        brokers = self.controller.state.brokers.values()
        self._revisions.keep([each.id for each in brokers if each.state is not BrokerState.REMOVED])
        if self.refill:
            self._log_refill()
            try:
                await trio.to_thread.run_sync(refill_known, self._data)
            except OSError as error:
                logger.warning(
                    "cannot delete the file `refill`, so the next start will treat the replicas as "
                    "incomplete: %s",
                    error,
                )

    def _log_refill(self) -> None:
        """Log which local replicas are being refilled from other servers."""
        named = [
            f"{stream.name}/{partition.id}"
            for stream in self.controller.state.streams.values()
            for partition in stream.partitions
            if self.controller.broker in partition.replicas
        ]
        if named:
            logger.warning(
                "%d replicas of this server are filled from other servers, because %s: %s",
                len(named),
                self.refill,
                _first_of(named),
            )

    def _lost(self, positions: Positions) -> tuple[PartitionKey, ...]:
        """Return the replicated partitions whose local replica is missing or unreadable."""
        held = [
            (stream.stream_id, partition.id)
            for stream in self.controller.state.streams.values()
            for partition in stream.partitions
            if self.controller.broker in partition.replicas and len(partition.replicas) > 1
        ]
        return tuple(replica for replica, position in positions(held).items() if position.lost)

    async def wait_active(self) -> None:
        """Wait until this server is an active member and, if it should be, a Raft voter.

        Once the server has started, the cluster can therefore tolerate the loss of another one.
        """
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._refuse_removed)
            nursery.start_soon(self._refuse_foreign)
            await self.sessions.wait_active()
            nursery.cancel_scope.cancel()
        await self._remember(self._rejoining.note_member)
        with trio.move_on_after(PROMOTION_TIMEOUT):
            await self._wait_vote()

    async def _wait_vote(self) -> None:
        """Wait until this server is a Raft member and no promotion to voter is pending."""
        consensus, state = self.controller.consensus, self.controller.state
        own, most = consensus.core.node_id, self._config.clustering.raft_max_quorum_size

        def is_settled() -> bool:
            members = consensus.core.members
            pending = membership_changes(members, state.brokers, most, own)
            return own in members.voters | members.learners and not any(
                isinstance(each, PromoteLearnerAction) for each in pending
            )

        await self.controller.wait_until(is_settled)

    # -- removal from the cluster

    @property
    def removal(self) -> str:
        """Why this server no longer belongs to its cluster, and the remedy. Empty while it does."""
        controller, registration = self._controller, self._registration
        if controller is None or registration is None:
            return ""
        if self._revisions.newer:
            return self._former.dismissal or (
                f"another server knows a newer revision of {self._data.path}, so this directory is an "
                "outdated copy. Restart this server, and it will copy the current data from the other "
                "servers"
            )
        if self._is_removed(controller):
            return (
                "this server was removed from its cluster, and its replicas have moved; to use it again, "
                "give clustering.rejoin a new value, or start the server with an empty data directory"
            )
        return registration.refusal_reason

    def _is_removed(self, controller: MetadataController) -> bool:
        core = controller.consensus.core
        record = controller.state.brokers.get(controller.broker)
        # Compare the node ids too: a server that has rejoined under its old server id replays the log, and
        # must not mistake the removal of its previous Raft node for its own.
        removed = (
            record is not None and record.state is BrokerState.REMOVED and record.node_id == core.node_id
        )
        # While this server is still a voter, the others may need it for a majority.
        return core.removed or (removed and core.node_id not in core.members.voters)

    async def wait_removed(self) -> str:
        """Wait until this server no longer belongs to its cluster. Returns the reason."""
        controller = self.controller
        await _poll_until(lambda: bool(self.removal))
        with trio.move_on_after(REMOVAL_NOTICE_SECONDS):
            await _poll_until(lambda: bool(self._revisions.newer) or self._is_removed(controller))
        await self._former.remember_dismissal()
        if self._is_removed(controller):
            await self._remember(self._rejoining.note_removal)
        return self.removal

    async def _remember(self, note: Callable[[], None]) -> None:
        try:
            await trio.to_thread.run_sync(note)
        except OSError as error:
            logger.warning("the membership of this server cannot be stored: %s", error)

    async def _refuse_removed(self) -> None:
        reason = await self.wait_removed()
        if self._rejoining.removed and self._rejoining.allowed:
            raise BootstrapError(
                "this server was removed from its cluster while it was down; start it again to join as a "
                "new member"
            )
        raise MembershipRefusedError(reason)

    async def _refuse_foreign(self) -> None:
        """Raise BootstrapError if the reachable servers all belong to another cluster.

        That means that this server was started with the wrong data directory. A single-server cluster is not
        checked.
        """
        own = self._data.cluster_id
        while not self.controller.consensus.alone:
            await trio.sleep(FOREIGN_CLUSTER_CHECK_INTERVAL)
            announced = self._discovery.announced.values()
            if self.peers.linked or any(each.cluster_id == own for each in announced):
                continue
            for each in tuple(announced):
                other = await self.peers.cluster_of(each.server_id)
                if self._is_unrelated(other):
                    raise self._other_cluster(replace(each, cluster_id=other))

    # -- shutdown

    async def transfer_leadership(
        self,
        leave: Callable[[], Awaitable[None]],
        ready: Callable[[StreamRecord, Sequence[int]], Awaitable[object]],
    ) -> None:
        """Transfer this server's partition leaderships and controller role to other servers, if any.

        Returns when the transfer is complete or has timed out. The callback `leave` transfers the partitions
        in batches, so that each is unavailable only briefly. Any that are left after TRANSFER_TIMEOUT are
        transferred all at once. The callback `ready` waits until the new leaders accept messages.
        """
        controller = self.controller
        if not self._active_others() or self.removal:
            return
        self.sessions.transition(SessionEvent.BEGIN_HANDOVER)
        with trio.move_on_after(TRANSFER_TIMEOUT):
            await leave()
        led = [
            (stream.stream_id, partition.id)
            for stream in controller.state.streams.values()
            for partition in stream.partitions
            if partition.leader == controller.broker
        ]
        with trio.move_on_after(TRANSFER_TIMEOUT):
            self.sessions.transition(SessionEvent.LEAVE)
            await self.sessions.wait_left()
            async with trio.open_nursery() as nursery:
                for stream_id in dict.fromkeys(stream_id for stream_id, _ in led):
                    stream = controller.state.stream_by_id(stream_id)
                    if stream is not None:
                        ids = [number for where, number in led if where == stream_id]
                        nursery.start_soon(ready, stream, ids)
        await controller.consensus.transfer_leadership(
            controller_candidates(controller.state.brokers.values())
        )

    async def issue_last_revision(self) -> None:
        """Issue a last revision, so that a copy of the files from just before the stop is recognized."""
        await self._exchange.advance()

    def _active_others(self) -> list[str]:
        """Return the other active brokers."""
        brokers = self.controller.state.brokers.values()
        return [broker.id for broker in brokers if broker.alive and broker.id != self.controller.broker]

    @property
    def unreachable(self) -> dict[str, str]:
        """The active brokers that cannot be reached at their advertised addresses, with the reasons."""
        brokers = {} if self._controller is None else self._controller.state.brokers
        return {
            server_id: reason
            for server_id, reason in self.peers.unreachable.items()
            if server_id in brokers and brokers[server_id].alive
        }

    def _leader_of(self, name: str, number: int) -> str:
        stream = self.controller.state.streams.get(name)
        return stream.partitions[number].leader if stream and 0 <= number < len(stream.partitions) else ""

    async def _send(self, broker: str, name: str, payload: bytes) -> bytes:
        record = self.controller.state.brokers.get(broker)
        if record is None:
            raise UnreachableError("it is not a member of the cluster")
        return await self.peers.ask(record.node_id, name, payload)

    async def _identify(self, server_id: str) -> ServerIdentity | None:
        return await self.peers.identity_at(server_id, self._known.by_server(server_id))

    # -- callbacks of the connections to other servers

    def _own(self) -> ServerIdentity | None:
        controller, cluster_id = self._controller, self._data.cluster_id
        if controller is None or cluster_id is None:
            return None
        core = controller.consensus.core
        led = core.leader is not None
        return ServerIdentity(self._data.server_id, core.node_id, cluster_id, self._incarnation, led)

    def _guarantees(self, settings: StreamSettings) -> DurabilitySettings:
        """Return a stream's durability settings, using this server's defaults where the stream sets none."""
        streams, clustering = self._config.streams, self._config.clustering
        return DurabilitySettings(
            min_isr=settings.min_isr or clustering.min_insync_replicas,
            synced=(settings.sync_policy or streams.sync_policy) == "always",
        )

    def _announcement(self) -> ServerAnnouncement:
        (host, port), *others = self._addresses.servers
        node = 0 if self._controller is None else self._controller.consensus.core.node_id
        seeds = self._seeding is not None and self._data.cluster_id is None
        return ServerAnnouncement(
            self._data.server_id,
            self._seeding.claim if self._seeding is not None and seeds else self._data.cluster_id,
            host,
            port,
            node,
            self._incarnation.bytes,
            tuple(others),
            seeds,
        )

    async def _incarnation_at(self, server_id: str, address: Address) -> uuid.UUID | None:
        found = await self.peers.identity_at(server_id, [address])
        return (
            None if found is None or replaces(self._data.cluster_id, found.cluster_id) else found.incarnation
        )

    def _deliver(self, message: RaftMessageBase) -> None:
        if self._controller is not None and not self._revisions.newer:
            self._controller.consensus.deliver(message)


async def _poll_until(condition: Callable[[], bool]) -> None:
    while True:
        if condition():
            return
        await trio.sleep_until(next_check(MEMBERSHIP_POLL_INTERVAL))
