"""The service that handles requests from clients, operators and other servers.

Requests from other servers are handled even before this server joins the cluster. Clients and operators are
served once it can lead partitions and the cursors are available (`start`). A graceful shutdown begins here:
other servers take over the partitions, and then the open calls are closed.

Tests: tests/system/server/test_server_lifecycle.py, tests/system/server/test_every_rpc.py.
"""

from __future__ import annotations

from collections.abc import Iterable

import trio

from liftbridge.broker.api.client_servicer import ApiServicer
from liftbridge.broker.api.cluster_servicer import ClusterServicer
from liftbridge.broker.api.queue_servicer import QueueServicer
from liftbridge.broker.authz.access import AccessControlService
from liftbridge.broker.authz.authorizer import identity_of
from liftbridge.broker.cluster.health.monitor import HealthService
from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.cluster_admin.access import AccessAdmin
from liftbridge.broker.connections.service import ConnectionService
from liftbridge.broker.cursors.handler import CursorHandler
from liftbridge.broker.cursors.initializer import CursorInitializer
from liftbridge.broker.cursors.listing import ClusterCursorLister
from liftbridge.broker.cursors.store import CursorStore
from liftbridge.broker.datadir.service import StorageService
from liftbridge.broker.erasure.handler import EraseHandler
from liftbridge.broker.failover.shutdown import transfer_leaderships
from liftbridge.broker.forwarding.callers import GET_KEY, ForwardedIdentityVerifier
from liftbridge.broker.forwarding.forwarder import RpcForwarder
from liftbridge.broker.groups.admin import GroupAdmin
from liftbridge.broker.groups.backlogs import BacklogLookup
from liftbridge.broker.groups.consume.cluster_calls import LocalHandlers
from liftbridge.broker.groups.consume.handler import ConsumeHandler
from liftbridge.broker.groups.consumer_groups import ConsumerGroupManager
from liftbridge.broker.groups.coordinators import REPORT
from liftbridge.broker.groups.heartbeats import GroupHeartbeatHandler
from liftbridge.broker.groups.lag import GroupLagMonitor
from liftbridge.broker.groups.patterns import PatternSubscriber
from liftbridge.broker.groups.starts import GroupStartPositionWriter
from liftbridge.broker.groups.stuck import StuckGroupDetector
from liftbridge.broker.internal_streams.activity import ActivityPublisher
from liftbridge.broker.internal_streams.creation import InternalPartitionAccessor, create_internal_streams
from liftbridge.broker.keys.fetching import KeyFetcher
from liftbridge.broker.mirrors.service import MirrorService
from liftbridge.broker.partitions.leadership.service import LeadershipService
from liftbridge.broker.partitions.maintenance.service import MaintenanceService
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.publishing.handlers import PublishHandlers
from liftbridge.broker.publishing.own_messages import OwnMessagePublisher
from liftbridge.broker.publishing.publishers import PUBLISHERS, PublisherRegistry
from liftbridge.broker.queues.admin import QueueAdmin
from liftbridge.broker.queues.health import MAX_REPORTED, add_problem_metrics, by_cause
from liftbridge.broker.queues.queues import QueueManager
from liftbridge.broker.queues.workers import WorkerHandler
from liftbridge.broker.quotas.service import QuotaService
from liftbridge.broker.restoring.handler import RestoreHandler
from liftbridge.broker.restoring.state_stores import ClusterStateStores
from liftbridge.broker.services import BaseServerService, ServerProblem, ServerStartError, ServiceRegistry
from liftbridge.broker.status.explaining import ExplainHandler
from liftbridge.broker.status.reports import HealthReportCollector
from liftbridge.broker.status.stream_readers import DescribeReadersHandler
from liftbridge.broker.status.unattended import UnattendedWorkCollector, of_groups, of_queues
from liftbridge.broker.stream_admin.creation import StreamCreator
from liftbridge.broker.stream_admin.edit_plans import StreamEditPlanner
from liftbridge.broker.stream_admin.editing import StreamEditor
from liftbridge.broker.stream_admin.former_age_limit import FormerAgeLimit
from liftbridge.broker.stream_admin.purging import StreamPurger
from liftbridge.broker.stream_info.describer import StreamDescriber
from liftbridge.broker.stream_info.lookup import PartitionLookup
from liftbridge.broker.stream_info.metadata import MetadataHandler
from liftbridge.broker.stream_info.metadata_responses import MetadataResponseBuilder
from liftbridge.broker.stream_info.offsets import PartitionOffsetLookup
from liftbridge.broker.subscriptions.group_losses import GroupLossCounter
from liftbridge.broker.subscriptions.handler import SubscriptionHandler
from liftbridge.broker.subscriptions.registry import SUBSCRIPTIONS, SubscriptionRegistry
from liftbridge.net.nats.subscriber import NatsPermissionError
from liftbridge.net.rpc.call import Guard
from liftbridge.net.rpc.reflection import AlphaReflectionServicer, ReflectionServicer
from liftbridge.proto import cluster_pb2
from liftbridge.protocol.conditions import StatusCondition
from liftbridge.util.containment import retrying
from liftbridge.util.prometheus import MetricFamilies

# Timeouts during shutdown: for notifying health watchers, and for open calls to finish.
HEALTH_NOTIFY_TIMEOUT = 1.0
SHUTDOWN_GRACE_PERIOD = 1.0


class ApiService(BaseServerService):
    """The service that creates the gRPC servicers and registers the handlers of requests between servers."""

    _publishing: PublishHandlers
    _consume: ConsumeHandler
    _forwarder: RpcForwarder | None = None
    _group_lags: GroupLagMonitor | None = None
    _cursors: CursorStore | None = None
    _queues: QueueManager | None = None

    def __init__(self, services: ServiceRegistry) -> None:
        self._services = services
        self._connections = services[ConnectionService]
        self._cluster_service = services[ClusterService]
        self._partitions = services[PartitionService]
        cluster = self._cluster_service.cluster
        controller = self._cluster_service.controller
        self._groups = ConsumerGroupManager(controller, services.config.groups)
        self._access = AccessAdmin(services)
        self._editor = StreamEditor(services)
        self._edit_planner = StreamEditPlanner(services)
        self._purger = StreamPurger(services)
        self._erasing = EraseHandler(services)
        self._describer = StreamDescriber(services)
        self._stuck_groups = StuckGroupDetector()
        unattended = UnattendedWorkCollector(cluster, self._unattended_work)
        self._reports = HealthReportCollector(services, self._stuck_groups, unattended)
        self._losses = GroupLossCounter()
        self._explaining = ExplainHandler(services)
        authorizer = services[AccessControlService].authorizer
        self._subscriptions = SubscriptionRegistry(controller.broker, authorizer, self._losses)
        self._publishers = PublisherRegistry(
            controller.broker, identity_of if authorizer is None else authorizer.client_of
        )
        self._callers = ForwardedIdentityVerifier()
        cluster.requests.serve(GET_KEY, self._callers.answer_key)
        cluster.requests.serve(SUBSCRIPTIONS, self._subscriptions.describe)
        cluster.requests.serve(PUBLISHERS, self._describe_publishers)
        cluster.requests.serve(REPORT, self._groups.election.answer_report)

    async def _describe_publishers(
        self, request: cluster_pb2.DescribeReadersRequest
    ) -> cluster_pb2.StreamPublishers:
        stream = self._cluster_service.controller.state.streams.get(request.stream)
        if stream is None:  # this server does not know it yet, and so has accepted no message for it
            return cluster_pb2.StreamPublishers()
        return await self._publishers.describe(stream, self._partitions.replicas.of_stream(stream.name))

    async def start(self) -> None:
        """Join the cluster, and start serving clients as soon as this server can lead partitions.

        Raises BootstrapError, InternalStreamError and ServerStartError.
        """
        config = self._services.config
        cluster_service = self._cluster_service
        partitions = self._partitions
        await cluster_service.join(self._services[LeadershipService], self._services[StorageService])
        try:
            await partitions.publisher.start()
        except NatsPermissionError as error:
            raise ServerStartError(f"acks cannot reach this server: {error}") from error
        await cluster_service.cluster.wait_active()
        self._access.enforce()
        await partitions.replicas.remover.clean_up()
        for stream in list(cluster_service.controller.state.streams.values()):
            await partitions.replicas.wait_ready(stream)
        await self._services[StorageService].remember_boot()
        await create_internal_streams(
            config, cluster_service.controller, partitions.replicas, partitions.readiness
        )
        await self.tasks.start(self._groups.run)
        self._add_services()
        self.tasks.start_soon(retrying, "key_fences", self._editor.keying.lift_abandoned_fences)
        self.tasks.start_soon(retrying, "monitoring", self._connections.warn_if_open)
        self.tasks.start_soon(retrying, "monitoring", self._publishers.run)
        use_peer_tls = cluster_service.cluster.peers.security.use_tls
        self.tasks.start_soon(
            self._services[AccessControlService].run,
            self._connections.rpc.use_tls,
            use_peer_tls,
            cluster_service.cluster.certificate_fault,
        )
        partitions.finish_startup()
        self._services[MaintenanceService].finish_startup()

    def _add_services(self) -> None:
        """Create the components that depend on the internal streams, and register the gRPC servicers."""
        services = self._services
        config = services.config
        partitions = self._partitions
        controller = self._cluster_service.controller
        broker = controller.broker
        state = controller.state
        replicas = partitions.replicas
        cluster = self._cluster_service.cluster
        requests = cluster.requests
        cursors = self._cursors = self._start_internal_streams()
        listing = ClusterCursorLister(state, cursors, requests)
        offsets = PartitionOffsetLookup(controller, replicas, partitions.pausing, self._describer, requests)
        missing_cursors = CursorInitializer(state, cursors, requests)
        group_starts = GroupStartPositionWriter(state, cursors, missing_cursors, listing, offsets)
        backlogs = BacklogLookup(state, replicas, self._losses, requests)
        self._group_lags = GroupLagMonitor(broker, state, listing, offsets, backlogs, self._stuck_groups)
        self.tasks.start_soon(retrying, "group_lag", self._group_lags.run)
        authorizer = services[AccessControlService].authorizer
        responses = MetadataResponseBuilder(broker, self._connections.addresses, state, replicas, config)
        forwarder = self._forwarder = RpcForwarder(services, self.tasks, self._callers, responses.servers_at)
        guard = None if authorizer is None else self._callers.guard(authorizer.admit)
        self._queues = QueueManager(services, self.tasks, self._erasing)
        queue_admin = QueueAdmin(self._queues)
        age_limits = FormerAgeLimit(config.streams, controller, self._describer, queue_admin)
        self._cluster_service.upgrade.before_finish(age_limits.store)
        self.tasks.start_soon(retrying, "upgrade", age_limits.run)
        workers = WorkerHandler(self._queues, authorizer, services[QuotaService], forwarder)
        creator = StreamCreator(services, queue_admin, self._queues.dead_letters)
        clients = self._client_servicer(cursors, group_starts, creator, responses, forwarder, guard)
        stores = ClusterStateStores(
            state, cursors, listing, missing_cursors, self._queues.store, self._erasing
        )
        services[MirrorService].use_stores(stores)
        members = self._consume.progress
        operators = ClusterServicer(
            services,
            access=self._access,
            creator=creator,
            editor=self._editor,
            edit_planner=self._edit_planner,
            purger=self._purger,
            reports=self._reports,
            describer=self._describer,
            groups=GroupAdmin(
                controller, cursors, listing, offsets, backlogs, members, partitions.erasure_guard
            ),
            readers=DescribeReadersHandler(cluster, listing, offsets, backlogs, members, queue_admin),
            restoring=RestoreHandler(services, stores, self._describer),
            erasing=self._erasing,
            explaining=self._explaining,
            forwarder=forwarder,
        )
        if authorizer is not None:
            authorizer.on_change.append(replicas.routes.table.touch)
            authorizer.rules.recorders = partitions.publisher.paths.recorders
            authorizer.rules.has_stream = lambda name: name in state.streams
            authorizer.rules.streams_of_member = self._streams_of_member
        self._connections.rpc.add([ReflectionServicer(), AlphaReflectionServicer()], starting=True)
        servicers = [clients, operators, QueueServicer(workers, queue_admin, forwarder, authorizer)]
        self._connections.rpc.add(servicers, guard=guard)

    def _streams_of_member(self, client: str, name: str, consumer: str) -> Iterable[str]:
        group = self._cluster_service.controller.state.groups.get(name)
        member = None if group is None else group.members.get(consumer)
        # A member with patterns outlasts the loss of a right, which only takes that stream from it.
        return () if member is None or member.client == client else member.share

    def _start_internal_streams(self) -> CursorStore:
        """Start the tasks of `__cursors` and `__activity`, and return the store of the cursors."""
        config = self._services.config
        directory = self._services.data.path
        controller = self._cluster_service.controller
        partitions = self._partitions
        internal = InternalPartitionAccessor(controller.state, partitions.replicas, partitions.pausing.ready)
        publisher = OwnMessagePublisher(self._services)
        cursors = CursorStore(controller, internal, publisher, config.cursors.index_max_bytes, directory)
        self.tasks.start_soon(retrying, "cursors", cursors.warm)
        if config.activity.stream_enabled:
            activity = ActivityPublisher(config.activity, directory, controller, internal, publisher)
            controller.subscribe(activity.on_operation, activity.on_snapshot)
            self.tasks.start_soon(retrying, "activity", activity.run)
        return cursors

    def _client_servicer(
        self,
        cursors: CursorStore,
        group_starts: GroupStartPositionWriter,
        creator: StreamCreator,
        responses: MetadataResponseBuilder,
        forwarder: RpcForwarder,
        guard: Guard | None,
    ) -> ApiServicer:
        services = self._services
        controller = self._cluster_service.controller
        requests = self._cluster_service.cluster.requests
        lookup = PartitionLookup(services)
        local = LocalHandlers(
            GroupHeartbeatHandler(controller, self._groups, group_starts, lookup, requests, self.tasks),
            SubscriptionHandler(
                services, self.tasks, lookup, self._subscriptions, self._groups.fences, forwarder
            ),
            forwarder,
            PatternSubscriber(controller, services[AccessControlService].authorizer, group_starts),
        )
        self.tasks.start_soon(retrying, "group", local.patterns.run)
        self._consume = ConsumeHandler(services, self.tasks, self._groups, cursors, local)
        self._publishing = PublishHandlers(services, self._publishers)
        return ApiServicer(
            services,
            publishing=self._publishing,
            creator=creator,
            metadata=MetadataHandler(services, lookup, responses, forwarder),
            subscriptions=local.subscriptions,
            keys=KeyFetcher(services, lookup, guard),
            cursors=CursorHandler(cursors, lookup),
            groups=self._groups,
            heartbeats=local.heartbeats,
            consume=self._consume,
            forwarder=forwarder,
        )

    async def stop(self) -> None:
        health = self._connections.health
        health.notify()
        assert self._forwarder is not None, "only a started service is stopped"
        await self._consume.drain()
        self._forwarder.go_subscriptions.before_leaving()
        if self._queues is not None:
            await self._queues.stop()
        with self._services[HealthService].until_cut_off:
            await transfer_leaderships(self._services)
        # A server that was removed from the cluster leads nothing any more, but may still hold messages that
        # it must hand to the new leaders of its former partitions.
        await self._partitions.held_messages.wait_all_taken()
        with trio.move_on_after(HEALTH_NOTIFY_TIMEOUT):
            await health.wait_notified()
        await self._forwarder.go_subscriptions.before_ending_publishers()
        with trio.move_on_after(SHUTDOWN_GRACE_PERIOD):
            await self._publishing.finish()
        await self._connections.rpc.shutdown(SHUTDOWN_GRACE_PERIOD)

    def problems(self) -> list[ServerProblem]:
        return [
            problem for problems in self._queue_problems().values() for problem in problems[:MAX_REPORTED]
        ]

    async def _unattended_work(self) -> list[cluster_pb2.PlacementRisk]:
        entries = [] if self._queues is None else list(of_queues(self._queues))
        if self._group_lags is not None and self._cursors is not None:
            entries += await of_groups(self._group_lags, self._cursors)
        return entries

    def _queue_problems(self) -> dict[StatusCondition, list[ServerProblem]]:
        return by_cause(self._partitions.replicas, () if self._queues is None else self._queues.loaded())

    def add_metrics(self, metrics: MetricFamilies) -> None:
        add_problem_metrics(metrics, self._queue_problems())
        if self._queues is not None:
            self._queues.add_metrics(metrics)
        if self._forwarder is not None:
            self._forwarder.add_metrics(metrics)
        if self._group_lags is not None:
            self._group_lags.add_metrics(metrics, self._services.config.http.metrics_max_partitions)
