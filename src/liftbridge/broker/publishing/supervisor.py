"""Tells the lanes (`native/wire/lanes.pxi`) where their leaders are, and when to retry or give up.

Messages go through NATS instead (`through_nats.pxi`) in a load-balance group, where NATS chooses the stream.

Invariant: every part is answered or fails within `FailureDetectionTimeouts.publish_response`, unless its
unary call has a later deadline.

Tests: tests/virtual/test_virtual_forwarded_publishes.py.
"""

from __future__ import annotations

import logging
import time
import uuid
from functools import partial

import trio

from liftbridge.broker.cluster.health.monitor import HealthService
from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.datadir.service import StorageService
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.publishing.overtaking import NatsFlusher
from liftbridge.broker.publishing.transport import PartTransport
from liftbridge.broker.services import ServiceRegistry
from liftbridge.core.metadata.impairments import better_leaders
from liftbridge.core.metadata.model import StreamRecord
from liftbridge.core.metadata.validation import ACTIVITY_STREAM
from liftbridge.native._wire import TARGET_DELAY, FrameWriter, LaneSupervisorBase, PartReceiver, PublishLane
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason
from liftbridge.util.containment import contained, run_contained
from liftbridge.util.wakeup import Wakeup

RETRY_DELAY = 0.02
# The delay grows with the number of stalled lanes, so that a server that is taking over thousands of
# partitions is not kept busy answering retries.
RETRY_DELAY_PER_LANE = 0.0001
# A server with a full disk has found out by then whether another one can take over.
VERDICT_NS = 4 * 10**9

logger = logging.getLogger("liftbridge.streams")


def failure_of(error: MetadataError) -> tuple[Reason, str]:
    """Return the reason and the text with which a message fails that has waited for something in vain."""
    return (Reason.INTERNAL if error.reason is error.code else error.reason), error.text


class LaneSupervisor(LaneSupervisorBase):
    """The supervisor of one server's lanes. Its owner runs the task `run`.

    The base class (`native/wire/lanes.pxi`) declares the methods that lanes and leaders call.
    """

    def __init__(self, services: ServiceRegistry, tasks: trio.Nursery) -> None:
        controller = services[ClusterService].controller
        cluster = services[ClusterService].cluster
        self._own = controller.broker
        self._state = controller.state
        self._timeouts = cluster.timeouts
        self._health = services[HealthService]
        self._flusher = NatsFlusher(services)
        self._replicas = services[PartitionService].replicas
        self._publisher = services[PartitionService].publisher
        self._read_cycle = services.read_cycle
        self._default_compression = services.config.streams.compression
        self._cluster = cluster
        self._pausing = services[PartitionService].pausing
        self._space = services[StorageService].space
        self._tasks = tasks
        self._woken = Wakeup()
        self._reported_drops = 0
        lanes = self._lanes = self._publisher.router.lanes
        lanes.supervisor = self
        self._receiver = PartReceiver(self._publisher.routes, lanes, self._space)
        self._transport = PartTransport(services, self._receiver, tasks, self._on_change)
        controller.subscribe(lambda *_: self._on_change(), self._on_change)
        self._on_change()

    # -- leaders

    def _on_change(self) -> None:
        """Make all lanes locate their leaders again, because the metadata or a link has changed."""
        brokers = self._state.brokers
        self._publisher.routes.may_be_stale = len(brokers) > 1
        self._transport.close_links(lambda server: server in brokers and brokers[server].alive)
        self._lanes.version += 1
        if self._lanes:
            self.wake()

    def _stream_of(self, lane: PublishLane) -> StreamRecord | None:
        return self._state.stream_by_id(uuid.UUID(bytes=lane.route.stream_id))

    def locate(self, lane: PublishLane) -> None:
        """Point a lane at its current leader, and resend the parts in flight if leader or link changed."""
        leader = ""
        if (stream := self._stream_of(lane)) is not None:
            partition = stream.partitions[lane.partition]
            # A server that is shutting down still leads the partitions that no other server can take over.
            leader = partition.leader or (self._own if lane.partition in lane.route.appenders else "")
            if stream.name == ACTIVITY_STREAM and leader != self._own:
                leader = ""  # a resent event could follow newer ones of the next leader
            lane.via_nats = bool(stream.group)
            lane.is_numbered = partition.replicas != (self._own,)
        writer = self._receiver if leader == self._own else self._link_writer(leader, stream)
        if leader != lane.leader:
            lane.rewind(self.explain_timeout(lane))
        elif lane.writer is not None and writer is not lane.writer:
            lane.rewind(f"the link to the leader {leader} was lost")
        lane.leader = leader
        lane.writer = writer
        link = None if writer is None else self._transport.writers.get(leader)
        lane.use_pacer(None if link is None else link.pacer)

    def _link_writer(self, leader: str, stream: StreamRecord | None) -> FrameWriter | None:
        if stream is None or (writers := self._transport.writers.get(leader)) is None:
            return None
        is_compressed = (stream.settings.compression or self._default_compression) != "none"
        return writers.compressing if is_compressed else writers.plain

    def explain_timeout(self, lane: PublishLane) -> str:
        """Return why the parts of a lane get no response.

        The text omits the stream's name, because clients of the original Liftbridge match error texts, and
        could misread it.
        """
        if (stream := self._stream_of(lane)) is None:
            return "no stream has acked the message"
        partition = stream.partitions[lane.partition]
        if self._health.cut_off is not None:
            return "this server has lost contact with its cluster"
        if not partition.leader:
            cause = "has no leader"
        elif len(partition.isr) < partition.required_isr(stream.guarantees):
            cause = "has too few in-sync replicas to commit"
        else:
            cause = f"is led by {partition.leader}, which has sent no ack in time"
        return f"partition {partition.id} {cause} (see `liftbridge cluster status`)"

    def explain_missing_leader(self, stream_id: bytes, partition: int) -> tuple[bool, str]:
        """For a part whose partition has no working leader here, return whether it fails for good, and why.

        Otherwise the error is retryable, and the sender resends the part.
        """
        replica = self._replicas.replica((uuid.UUID(bytes=stream_id), partition))
        if replica is None or replica.metadata.leader != self._own:
            return False, f"server {self._own} does not lead partition {partition}"
        if replica.offline_role is not None:
            return len(replica.metadata.isr) < 2, str(replica.offline_role.problem)
        return False, replica.refusal_reason or f"the leader of partition {partition} is not ready"

    def postpone(self, stream_id: bytes, partition: int) -> str:
        """For a part that this leader would refuse, return why its sender should retry instead, or "".

        The sender refuses it if it knows the partition as readonly too, because this server may be stale.
        """
        replica = self._replicas.replica((uuid.UUID(bytes=stream_id), partition))
        if replica is None:
            return ""
        if replica.metadata.readonly:
            return f"the leader of partition {partition} does not know yet that it is writable"
        problem = self._space.problem
        if problem is None or len(replica.metadata.isr) < 2:
            return ""
        is_undecided = 0 <= time.time_ns() - problem.since_ns < VERDICT_NS
        impairment = self._cluster.health.impairment
        successors = better_leaders(
            replica.metadata, impairment, replica.stream.guarantees, self._state.registry
        )
        return str(problem) if is_undecided or successors else ""

    # -- partitions that are not ready

    def prepare(self, lane: PublishLane) -> None:
        """Let a lane continue once its partition is resumed and has a leader."""
        self._tasks.start_soon(run_contained, "publish", partial(self._prepare, lane))

    async def _prepare(self, lane: PublishLane) -> None:
        failure = None
        try:
            await self._pausing.ready(lane.route.name.decode(), lane.partition)
        except MetadataError as error:
            failure = failure_of(error)
        finally:
            with self._read_cycle:
                self.locate(lane)
                lane.end_preparation(failure)

    # -- retries and timeouts

    def wake(self) -> None:
        self._lanes.is_watched = True
        self._woken.set()

    async def run(self) -> None:
        """Watch the lanes whenever they are in use, until cancelled."""
        while True:
            self._lanes.is_watched = True
            await self._watch_until_idle()
            self._lanes.is_watched = False
            await self._woken.wait()

    async def _watch_until_idle(self) -> None:
        lanes = self._lanes
        located_version = 0
        checked_at = trio.current_time()
        while True:
            if located_version != lanes.version:
                located_version = lanes.version
                for lane in lanes.busy_lanes():
                    self.locate(lane)
            if lanes.stalled:
                delay = RETRY_DELAY + RETRY_DELAY_PER_LANE * len(lanes.stalled)
                self._retry_stalled()
                await trio.sleep(delay)
            else:
                with trio.move_on_at(checked_at + TARGET_DELAY):
                    await self._woken.wait()
            if (now := trio.current_time()) >= checked_at + TARGET_DELAY:
                self._expire()
                lanes.shares.adjust(now - checked_at)
                checked_at = now
                if not (lanes or lanes.stalled):
                    return

    def _retry_stalled(self) -> None:
        with self._read_cycle:
            for lane in list(self._lanes.stalled):
                with contained("publish"):
                    self._retry(lane)

    def _retry(self, lane: PublishLane) -> None:
        stream = self._stream_of(lane)
        if stream is None:
            lane.fail_queued("the stream was deleted")
        elif stream.partitions[lane.partition].readonly:
            lane.refuse_as_readonly()
        elif stream.partitions[lane.partition].paused and not lane.is_preparing:
            lane.fail_queued("the partition was paused")
        elif stream.name == ACTIVITY_STREAM and not lane.leader:
            lane.fail_queued("the next leader publishes the events that its log lacks")
        elif lane.leader and lane.writer is None:
            self._transport.retry_without_link(lane, self._timeouts.publish_response)
            return
        lane.retry(lane.writer)

    def _expire(self) -> None:
        # A server that is cut off learns of no new leader, so its clients should turn to another one soon.
        is_cut_off = self._health.cut_off is not None
        timeout = self._timeouts.session if is_cut_off else self._timeouts.publish_response
        self._lanes.expire(timeout, spares_unary=not is_cut_off)
        self._report_drops()

    async def drain(self, seconds: float) -> None:
        """Wait until all parts are answered, and fail the rest."""
        with trio.move_on_after(seconds):
            while self._lanes:  # noqa: ASYNC110 (an event would add work to every part)
                await trio.sleep(RETRY_DELAY)
        self._lanes.expire(0, spares_unary=False)
        self._report_drops()

    def _report_drops(self) -> None:
        if count := self._lanes.dropped - self._reported_drops:
            self._reported_drops += count
            logger.warning("%d messages that were published without acks may not be stored", count)

    def flush_nats(self, lane: PublishLane) -> None:
        self._tasks.start_soon(run_contained, "publish", partial(self._flusher.flush, lane))
