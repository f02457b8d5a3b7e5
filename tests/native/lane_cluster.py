"""Servers made of real lanes, appenders and sinks. The test plays the network, NATS and the replicas."""

from __future__ import annotations

import uuid
from functools import partial

from callers import Caller, frame, upstream

from liftbridge._log import BatchBuilder, DeduplicationState
from liftbridge.log import Log, LogOptions, layout
from liftbridge.native import _wire as wire

STREAM_ID = bytes(range(16))
NOW = 1_790_000_000_000_000_000


class Server(wire.LaneSupervisorBase):
    """One server with the stream `s`. It is also the supervisor of its lanes."""

    def __init__(self, cluster, name, route):
        self.cluster = cluster
        self.name = name
        self.read_cycle = wire.ReadCycle()
        self.nats = upstream()
        self.route = route
        self.table = wire.RouteTable()
        self.table.put(self.route)
        self.router = wire.AckRouter(b"ack")
        self.lanes = self.router.lanes
        self.lanes.supervisor = self
        self.lanes.budget = wire.RequestBudgetBase(1 << 30, 1 << 30, 1 << 20)
        self.receiver = wire.PartReceiver(self.table, self.lanes)
        self.via_nats = False
        self.flushing = []

    def open(self, kind=wire.PublishCallKind.STREAM_CALL):
        return self.router.open(Caller([]), self.table, self.nats, kind)

    def feed(self, call, *requests):
        with self.read_cycle:
            return call.feed(b"".join(map(frame, requests)))

    def receive_parts(self, sender, data):
        if self.cluster.translates:
            data = wire.parts_from_old(wire.parts_to_old(data), self.table)
        results = wire.FrameWriter(partial(self.cluster.post, sender, sender.receive_results))
        with self.read_cycle:
            self.receiver.receive(data, results)

    def receive_results(self, data):
        if self.cluster.translates:
            data = wire.results_from_old(wire.results_to_old(data))
        self.lanes.receive_results(data)

    def relocate(self):
        for lane in filter(None, self.route.lanes):
            self.locate(lane)

    def retry(self):
        with self.read_cycle:
            for lane in list(self.lanes.stalled):
                lane.retry(lane.writer)

    def rewind(self):
        for lane in self.lanes.busy_lanes():
            lane.rewind("the link was lost")

    # -- what the lanes call

    def locate(self, lane):
        leader = self.cluster.partitions[lane.partition].leader
        if leader.name != lane.leader:
            lane.rewind("the leader has changed")
        lane.leader = leader.name
        lane.via_nats = self.via_nats
        lane.is_numbered = len(self.cluster.servers) > 1
        send = partial(self.cluster.post, self, partial(leader.receive_parts, self))
        lane.writer = self.receiver if leader is self else wire.FrameWriter(send, self.read_cycle)

    def flush_nats(self, lane):
        lane.release_behind_nats()
        self.flushing.append(lane)


class Partition:
    """The owner of the current leader's sink.

    Attributes:
        values: the partition's log.
        batches: the attributes and the stored records of each batch that was ever appended.
        nats_acks: the commands that were sent to NATS.
    """

    def __init__(self, number, scratch_log, leader, limits):
        self.number = number
        self.values = []
        self.batches = []
        self.nats_acks = b""
        self.committed = 0
        self.is_admitting = True
        self.append_fails = lambda: False
        self._scratch_log = scratch_log
        self._limits = {"max_message_bytes": 1 << 20, "batch_max_messages": 1024} | limits
        self.deduplication = DeduplicationState()
        self._lead(leader)

    def _lead(self, leader):
        self.leader = leader
        self.sink = wire.PartitionSink(
            self, stream=b"s", base_subject=b"s", builder=BatchBuilder(), next_offset=len(self.values),
            last_timestamp=0, check_offsets=leader.route.check_offsets, deduplication=self.deduplication,
            mark=wire.copy_mark(STREAM_ID, self.number), **self._limits,
        )  # fmt: skip
        if leader.route.keyed:
            self.sink.set_keyed(
                None, partition=self.number, partitions=leader.route.partitions, keyed=True, subjects=[],
                key_tokens=0, tombstones=True,
            )  # fmt: skip
        self.sink.checker.refusal = "UNKNOWN", "the disk is full"
        self.appender = leader.route.appenders[self.number] = wire.PartAppender(
            leader.read_cycle, self, lambda callback: callback(True)
        )

    def elect(self, leader, kept):
        """Change to a leader that has the first `kept` messages."""
        self.leader.route.appenders.pop(self.number).close()
        del self.values[kept:]
        self.deduplication.truncate(kept)
        self._lead(leader)

    def commit(self, end=None):
        self.committed = len(self.values) if end is None else end
        self.nats_acks += self.sink.acks.release(len(self.values), self.committed, NOW)

    def admits(self):
        return self.is_admitting

    def on_messages(self):
        if not self.sink.records.builder.count:
            return
        if self.append_fails():
            self.sink.refuse(NOW)
            return
        log = self._scratch_log
        offset = log.next_offset
        log.writer.append(self.sink.records.builder)
        batch, _ = log.reader.read_batches(offset, 0, 1 << 22)
        header, body = layout.parse_batch_header(batch), batch[layout.BATCH_HEADER :]
        self.batches.append((header.attributes, body))
        self.values += [record.value for record in layout.parse_records(header, body)]
        self.sink.appended(len(self.values))


class Cluster:
    """At first, the last server leads all partitions. `limits` are arguments of their sinks.

    Attributes:
        in_transit: for each frame, the server whose lanes wait for it, its receiver, and its bytes.
        translates: whether all frames are translated into those of 0.9.0 and back.
    """

    def __init__(self, directory, servers=2, partitions=1, *, check_offsets=False, keyed=False, **limits):
        self.log = Log.open(directory, stream_id=uuid.uuid4(), partition=0, options=LogOptions())
        route = partial(
            wire.StreamRoute, b"s", b"s", partitions, check_offsets, keyed=keyed, stream_id=STREAM_ID
        )
        self.servers = [Server(self, f"server-{number}", route()) for number in range(servers)]
        self.partitions = [Partition(each, self.log, self.servers[-1], limits) for each in range(partitions)]
        self.in_transit = []
        self.translates = False

    def post(self, origin, receive, data):
        self.in_transit.append((origin, receive, data))

    def deliver(self, index=0):
        _, receive, data = self.in_transit.pop(index)
        receive(data)

    def settle(self):
        """Run without faults until all parts are answered."""
        for _ in range(100):
            while self.in_transit:
                self.deliver()
            for server in self.servers:
                server.relocate()
                server.retry()
            for partition in self.partitions:
                partition.commit()
            if not (self.in_transit or any(server.lanes for server in self.servers)):
                return
        raise AssertionError("some parts get no answer")
