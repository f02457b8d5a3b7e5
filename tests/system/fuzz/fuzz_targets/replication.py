"""Both ends of a data link, on the messages of the other server, and the follower's append of its batches.

The first byte of an input chooses the end, and the rest are gRPC messages. Invalid ones must close the link
with a ValueError. Whatever a follower stores must continue its log.
"""

import itertools
import uuid
from types import SimpleNamespace

from liftbridge._log import DeduplicationState, gap_batches
from liftbridge.core.metadata.model import PartitionRecord
from liftbridge.core.replication.follower import FollowerStateMachine
from liftbridge.native._replication import (
    BatchInfo,
    FenceReason,
    FetchAcceptedResponse,
    FetchFencedResponse,
    FetchPosition,
    FollowerCodec,
    LeaderCodec,
    LinkedPartition,
    LinkOutput,
    LinkToFollowerBase,
    LinkToLeaderBase,
    LogDivergedResponse,
    LogStartAheadResponse,
    ReplicaFetcherBase,
    ReplicationDataMessage,
)
from liftbridge.native._wire import MessageDispatcher, ReadCycle, whole_messages
from liftbridge.protocol.grpc_messages import message_frame

INSTRUMENTED = ("liftbridge.core.replication",)
MAX_LENGTH = 2048
WORDS = (b"\0\0\0\0", b"\xff" * 8, b"\xff" * 7 + b"\x7f", b"\x05\0\0\0\0\x01\x01\0", b"\x03\0\0\0\0\x05")

KEY = uuid.UUID(int=1), 0
EPOCH = 4
POSITION = FetchPosition("f", 1, EPOCH, 1, 0, 0, 0, 0)


class Log:
    """As much of a log as a follower needs."""

    def __init__(self):
        self.start_offset = self.next_offset = self.synced_offset = self.last_epoch = 0
        self.epochs = self.holes = ()
        self.writer = self
        self.deduplication = DeduplicationState()

    def append_batches(self, received, count):
        for first, next_offset, epoch, _ in list(received)[-count:]:
            assert first == self.next_offset <= next_offset
            assert self.last_epoch <= epoch <= EPOCH
            self.next_offset, self.last_epoch = next_offset, epoch


class Follower(ReplicaFetcherBase):
    def __init__(self, link):
        log = Log()
        metadata = PartitionRecord(
            id=0, replicas=("l", "f"), isr=("l", "f"), leader="l", leader_epoch=EPOCH, epoch=EPOCH
        )
        machine = FollowerStateMachine("f", 1, metadata, log, high_watermark=-1, sessions=itertools.count(1))
        replica = SimpleNamespace(
            log=log,
            acks_need_sync=False,
            advance=self.advance,
            request_sync=id,
            contain=self.contain,
            notify_cleaner=tuple,
            copied=0,
            set_copied=int,
        )
        super().__init__(SimpleNamespace(other_appends=0), replica, SimpleNamespace(standby=None), machine)
        self.link, self._linked = link, LinkedPartition(KEY, self)
        link.send(self._linked, machine.begin())

    def receive(self, message, payload):
        if isinstance(message, ReplicationDataMessage):  # the other messages need no parser beyond the codec
            super().receive(message, payload)

    def advance(self, high_watermark):
        assert high_watermark < self._log.next_offset

    def contain(self, task, error):
        raise AssertionError("the follower has raised an exception") from error

    def _act(self, action, message):
        pass

    def _reject(self, reason):
        pass


class Leader:
    def __init__(self, link):
        self.link = link

    def on_fetch(self, partition, fetch):
        assert fetch.broker == "f"
        assert 0 <= fetch.log_start <= fetch.next_offset
        self.link.send(partition, FetchAcceptedResponse(fetch.leader_epoch, fetch.session, -1))
        batch = BatchInfo(fetch.log_start, fetch.next_offset, fetch.last_epoch, 80)
        data = ReplicationDataMessage(fetch.leader_epoch, fetch.session, (batch,), -1, 0)
        self.link.turns.sent(partition, self.link.send_data(partition, data, bytes(80)), False)

    def on_forgotten(self, partition):
        assert not partition.is_declared

    def send_soon(self):
        assert self.link.turns.credit <= 1000


class LeaderEnd(LinkToFollowerBase):
    def on_echo(self, mark):
        assert self.followed_at <= self.sent_clock


def run(data):
    read_cycle = ReadCycle()
    output = LinkOutput(lambda frame: True, lambda: None, print, read_cycle, 0)
    if data[:1] == b"\0":
        link = LinkToLeaderBase(output, MAX_LENGTH)
        Follower(link)
    else:
        link = LeaderEnd(output, "f", 1000, 100)
        link.receiver = Leader(link)
    errors = []
    dispatcher = MessageDispatcher(link.handle, errors.append, 4)
    messages, position = data[1 : 1 + whole_messages(data[1:], MAX_LENGTH)[0]], 0
    while position < len(messages):
        with read_cycle:
            position = dispatcher.take(messages, position)
    assert [type(each).__name__ for each in errors] in ([], ["CodecError"])


def seeds():
    follower, leader, own = FollowerCodec(), LeaderCodec("f"), LinkedPartition(KEY)
    begun = follower.fetch(own, POSITION)
    ((partition, _),) = leader.decode(begun).fetches
    moved = follower.fetch(own, FetchPosition("f", 1, EPOCH, 1, 9, EPOCH, 9, 2))
    reports = (begun, moved + b"\5" + bytes(8), follower.forget(own) + follower.clock(1.5))
    yield b"\1" + b"".join(map(message_frame, reports))
    answers = (
        FetchAcceptedResponse(EPOCH, 1, -1),
        LogDivergedResponse(EPOCH, 1, -1, 3),
        LogStartAheadResponse(EPOCH, 1, 7),
        FetchFencedResponse(EPOCH, 1, FenceReason.OLD_SESSION),
    )
    messages = [b"".join(leader.answer(partition, each) for each in answers) + leader.clock(1.5)]
    for first in (0, 5):
        batches = (BatchInfo(first, first + 5, EPOCH, 80),)
        payload = gap_batches(first, first + 5, EPOCH, 1)
        if first:
            messages += [leader.piece(0, first), payload[:first]]
        messages.append(leader.data(partition, ReplicationDataMessage(EPOCH, 1, batches, first - 1, 0)))
        messages.append(payload[first:])
    yield b"\0" + b"".join(map(message_frame, messages))
