"""The service that runs mirrors, with one task for each mirror partition that this server leads.

A task lives as long as the metadata names this server as the leader. During that time the partition may
fail, be paused and be reopened, and each new leader role gets a new message copier. Partition 0 also gets
a state copier.

Invariants:
- A partition has at most one task on this server, and the next one starts only after it has ended.
- On a server without mirrors, the only task is the one that waits for metadata changes.

Tests: tests/system/server/test_server_mirrors.py, tests/system/clustering/test_mirrored_clusters.py.
"""

from __future__ import annotations

import math
import time
import uuid
from collections.abc import Iterable
from functools import partial

import trio

from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.config.mirror_sources import KEY
from liftbridge.broker.config.values import ConfigError
from liftbridge.broker.mirrors.copier import PROBLEM_DELAY, MirrorMessageCopier
from liftbridge.broker.mirrors.creation import MirrorCreator
from liftbridge.broker.mirrors.end_offsets import MirrorEndOffsetFetcher
from liftbridge.broker.mirrors.errors import MirrorError
from liftbridge.broker.mirrors.lag_monitor import MirrorLagMonitor
from liftbridge.broker.mirrors.promotion import MirrorPromoter
from liftbridge.broker.mirrors.sources import MirrorSourceRegistry
from liftbridge.broker.mirrors.state_copier import MirrorStateCopier, StateCopierDependencies
from liftbridge.broker.mirrors.target import MirrorWriter, WriterTotals, report
from liftbridge.broker.partitions.replica.partition import PartitionReplica, ReplicaState
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.services import BaseServerService, ServerProblem, ServerStartError, ServiceRegistry
from liftbridge.core.metadata.model import PartitionKey, StreamRecord
from liftbridge.core.metadata.operations import Operation
from liftbridge.core.metadata.state import Outcome
from liftbridge.protocol.conditions import StatusCondition
from liftbridge.stream_state.kinds import ConsumerStateStoreSet
from liftbridge.util.containment import retrying, run_contained
from liftbridge.util.prometheus import MetricFamilies

# How often the sources file is checked for changes, and the lags are sampled, while there are mirrors.
SOURCES_POLL_INTERVAL = 2.0
# How often to check whether a mirror partition that is not copying can start to copy.
PARTITION_POLL_INTERVAL = 0.2


class MirrorService(BaseServerService):
    """The service that runs the copiers of mirrors. `creation` and `promotion` handle operators' requests."""

    def __init__(self, services: ServiceRegistry) -> None:
        self._controller = services[ClusterService].controller
        self._replicas = services[PartitionService].replicas
        self._max_listed = services.config.http.metrics_max_partitions
        self._sources = MirrorSourceRegistry(services.config.mirrors.sources_file)
        self._mirrors: set[uuid.UUID] = set()
        self._tasks: dict[PartitionKey, trio.CancelScope] = {}
        self._copiers: dict[PartitionKey, trio.CancelScope] = {}
        self._changed = trio.Event()
        self._writers: set[MirrorWriter] = set()
        self._totals = WriterTotals()
        self._state_copiers: dict[PartitionKey, MirrorStateCopier] = {}
        self.creation = MirrorCreator(services.config, self._controller, self._replicas, self._sources)
        ends = MirrorEndOffsetFetcher(services, self._copiers.__contains__)
        self.promotion = MirrorPromoter(services, self._sources, ends, self._state_copiers.get)
        self._services = StateCopierDependencies(
            self._controller, self._sources, self.creation, ends, self._state_copiers.__len__
        )

    def use_stores(self, stores: ConsumerStateStoreSet) -> None:
        """Enable the copying of consumer state, once the cursors have become available."""
        self._services.stores = stores

    async def start(self) -> None:
        """Read the sources file and start the copiers. Raises ServerStartError."""
        try:
            await self._sources.load()
        except ConfigError as error:
            raise ServerStartError(f"{KEY}: {error}") from error
        self._controller.subscribe(self._on_operation, self._on_restored)
        self._on_restored()
        self.tasks.start_soon(retrying, "mirror", self._run)

    def _on_operation(self, index: int, operation: Operation, outcome: Outcome) -> None:
        if isinstance(outcome, StreamRecord) and outcome.mirror is not None:
            self._mirrors.add(outcome.stream_id)
        if self._mirrors:
            self._changed.set()

    def _on_restored(self) -> None:
        streams = self._controller.state.streams.values()
        self._mirrors = {each.stream_id for each in streams if each.mirror is not None}
        self._changed.set()

    async def _run(self) -> None:
        lags = MirrorLagMonitor()
        while True:
            with trio.move_on_after(
                SOURCES_POLL_INTERVAL if self._mirrors or self._sources.failure else math.inf
            ):
                await self._changed.wait()
            self._changed = trio.Event()
            self._adjust_tasks()
            lags.check(self._writers)
            await self._sources.refresh()

    def _adjust_tasks(self) -> None:
        led = set[PartitionKey]()
        for stream_id in list(self._mirrors):
            stream = self._controller.state.stream_by_id(stream_id)
            if stream is None or stream.mirror is None:
                self._mirrors.remove(stream_id)
                continue
            for metadata in stream.partitions:
                key = stream_id, metadata.id
                if metadata.leader == self._controller.broker and not metadata.paused:
                    led.add(key)
                if stream.mirror.stopped and key in self._copiers:
                    self._copiers[key].cancel()  # the copier may be waiting for a source that is gone
        for key in self._tasks.keys() - led:
            self._tasks[key].cancel()
        for key in led - self._tasks.keys():
            self._tasks[key] = trio.CancelScope()
            self.tasks.start_soon(run_contained, "mirror", partial(self._lead, key))

    async def _lead(self, key: PartitionKey) -> None:
        with self._tasks[key]:
            await retrying("mirror", partial(self._copy_when_possible, key), self._replicas.replica(key))
        del self._tasks[key]
        self._changed.set()  # this server may have become the leader again meanwhile

    async def _copy_when_possible(self, key: PartitionKey) -> None:
        """Run a copier whenever the partition may copy, and otherwise report why it may not."""
        stopped_since = math.inf
        while True:
            partition = self._leading(key)
            if partition is not None and (mirror := partition.stream.mirror) is not None:
                if divergence := mirror.check_of(key[1]).divergence:
                    reason = f"the mirror has stopped, because source {mirror.source} {divergence}"
                    report(partition, MirrorError(StatusCondition.MIRROR_DIVERGED, reason).problem)
                elif not mirror.stopped:
                    await self._copy(key, partition)
                elif trio.current_time() >= stopped_since + PROBLEM_DELAY:
                    advice = f"run `liftbridge mirror promote {partition.stream.name}` again"
                    reason = "the mirror has stopped for a promotion, which has not ended"
                    report(partition, MirrorError(StatusCondition.MIRROR_STOPPED, reason, advice).problem)
                else:
                    stopped_since = min(stopped_since, trio.current_time())
            await trio.sleep(PARTITION_POLL_INTERVAL)

    def _leading(self, key: PartitionKey) -> PartitionReplica | None:
        """Return a partition if this server currently leads it as a mirror."""
        partition = self._replicas.replica(key)
        if partition is None or partition.state is not ReplicaState.LEADING or partition.leader_role is None:
            return None
        return None if partition.leader_role.mirror is None else partition

    async def _copy(self, key: PartitionKey, partition: PartitionReplica) -> None:
        target = MirrorWriter(partition, self._controller, self._totals)
        self._writers.add(target)
        try:
            with trio.CancelScope() as self._copiers[key]:
                async with trio.open_nursery() as nursery:
                    if key[1] == 0:
                        self._state_copiers[key] = MirrorStateCopier(target, self._services)
                        nursery.start_soon(self._state_copiers[key].run)
                    await MirrorMessageCopier(target, self._sources, self.creation).run()
                    nursery.cancel_scope.cancel()
        except Exception:
            if self._leading(key) is partition:
                reason = "the mirror has failed, and is restarted; see the log of its leader"
                report(partition, MirrorError(StatusCondition.MIRROR_STOPPED, reason).problem)
            raise
        finally:
            self._writers.remove(target)
            target.close()
            del self._copiers[key]
            self._state_copiers.pop(key, None)

    def problems(self) -> Iterable[ServerProblem]:
        if self._sources.failure:
            yield ServerProblem(StatusCondition.MIRROR_SOURCES, self._sources.failure)

    def add_metrics(self, metrics: MetricFamilies) -> None:
        text = (
            "Offsets that the source of a mirror has committed and the mirror has not, while that is known."
        )
        lags = metrics.gauge("mirror_lag", text)
        text = "Time since the last moment for which a mirror is known to have everything of its source."
        ages = metrics.gauge("mirror_behind_seconds", text)
        now = time.time_ns()
        mirrors = list[tuple[float, int | None, dict[str, str]]]()
        for key in self._tasks:
            partition = self._leading(key)
            progress = (
                None if partition is None or partition.leader_role is None else partition.leader_role.mirror
            )
            if partition is None or progress is None:
                continue
            lag = progress.lag(partition.replica_log.high_watermark)
            age = max(0, now - (progress.complete_ns or partition.stream.creation_ns)) / 1e9
            mirrors.append((age, lag, {"stream": partition.stream.name, "partition": str(key[1])}))
        for age, lag, labels in metrics.worst("mirror", mirrors, self._max_listed, lambda each: each[0]):
            ages.add(age, **labels)
            if lag is not None:
                lags.add(lag, **labels)
        largest_lag = max((lag or 0 for _, lag, _ in mirrors), default=0)
        largest_age = max((age for age, _, _ in mirrors), default=0)
        largest = metrics.gauge("mirror_lag_max", "The largest lag of a mirror that this server leads.")
        if largest_lag or all(lag is not None for _, lag, _ in mirrors):
            largest.add(largest_lag)
        metrics.gauge("mirror_behind_seconds_max", "The longest time that any mirror is behind.", largest_age)
        text = "Offsets that the source of a mirror has removed before they were copied."
        metrics.counter("mirror_missed_total", text, self._totals.missed)
