"""Holds messages for the next leader of a partition during a leadership transfer between two live servers.

NATS stores nothing: a message reaches only the subscriptions that exist when it is published. Two leaders
cannot exchange a subscription at the same instant. Messages that both received would be stored twice, and
messages that neither received would be lost. A leader therefore subscribes in a queue group, in which NATS
delivers each message to only one member. The transfer has these steps:

1. The old leader stops storing messages. It stays subscribed and queues new ones (`PartitionSink.queueing`).
2. The new leader requests the queue group (`join`) and subscribes in it. Each message now reaches one of the
   two. The new leader queues its messages too.
3. The new leader requests the held messages (`take`). The old leader unsubscribes after `OVERLAP`, waits
   for messages in flight, and sends everything. The new leader stores these messages first and then its own.

Step 2 relies on NATS rerouting messages in flight, which leaf nodes and gateways do not. A new leader that
has been listening (`broker/partitions/intake/standby.py`) therefore skips it and keeps its own queue group,
as does the successor of a leader on shared subscriptions. Its buffer cancels the messages that both have
received.

A leader that is down holds nothing, and its successor uses a new queue group. Otherwise NATS would still give
messages to a server that does not respond. The successor does the same if step 2 gets no response. Both then
receive every message, so the old leader must not store its copies if it leads again. The successor also
leaves the group after step 3 if NATS may not have received the old leader's request to unsubscribe.

Invariants:
- A message that NATS delivers to either leader is stored once, as long as both are alive and connected.
- A new leader waits for its predecessor only for a short time.
- Held messages that no successor requests are dropped, counted and logged, and are never acked.
- The new leader reports a possible loss as a gap.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

import trio

from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.request_coalescing import CoalescedCall
from liftbridge.broker.requests import NoResponse, PeerRequest, RequestRouter
from liftbridge.broker.timeouts import FailureDetectionTimeouts
from liftbridge.core.metadata.model import PartitionKey
from liftbridge.core.metadata.nats_gaps import Gap, encode_gap
from liftbridge.core.metadata.operation_format import decode_key, encode_key
from liftbridge.native._wire import PartitionSink
from liftbridge.net.nats.connection import NatsConnection
from liftbridge.proto import internal_pb2

_Request = PeerRequest[internal_pb2.PartitionsMoving, internal_pb2.PartitionsLeft]
_Answers = Mapping[PartitionKey, internal_pb2.PartitionLeft]
JOIN = PeerRequest("succession.join", internal_pb2.PartitionsMoving, internal_pb2.PartitionsLeft)
TAKE = PeerRequest("succession.take", internal_pb2.PartitionsMoving, internal_pb2.PartitionsLeft)
# The maximum size of the held messages in one response. A partition with more gets a response of its own.
MAX_RESPONSE_BYTES = 16 << 20
# How long the old leader stays subscribed alongside the new one. This must exceed the 10 ms for which NATS
# may delay a message because of slow subscribers. It is kept short, because the order of the messages that
# the two leaders receive meanwhile is unknown.
OVERLAP = 0.02
OVERFLOWED = "more messages arrived during a leadership transfer than a leader can hold"

logger = logging.getLogger("liftbridge.cluster")


@dataclass(frozen=True)
class EndedLeadership:
    """What a leader leaves behind for its successor.

    Attributes:
        name: the name of the partition, for log messages.
        sink: holds the messages of the NATS subscriptions `sids`, which are in the queue group `group`.
        epoch, next_offset: the leader epoch in which this server led, and the end of its log.
        release: stops the messages that come from subscriptions shared with other partitions.
        send_acks: sends negative acks after the partition's earlier acks.
        refused: the sink's count of refused messages when it began to hold.
        unreported: the partition's unreported gap, which the successor's metadata may not have yet.
    """

    name: str
    sink: PartitionSink
    sids: Sequence[int]
    group: str
    epoch: int
    next_offset: int = 0
    release: Callable[[], None] = lambda: None
    send_acks: Callable[[bytes], None] = lambda _: None
    refused: int = 0
    unreported: Gap | None = None


@dataclass(eq=False)
class _HeldPartitionMessages:
    """The held messages of a partition.

    Attributes:
        sids: the NATS subscriptions, until this server unsubscribes.
        until: the deadline at which the messages are dropped.
        interruptions: the NATS connection's count of interruptions when holding began, or None if the
            connection was not intact then.
        messages: the messages that arrived before this server unsubscribed.
        taken: set when they were taken or dropped.
    """

    leadership: EndedLeadership
    sids: Sequence[int]
    until: float
    interruptions: int | None
    messages: bytes = b""
    taken: trio.Event = field(default_factory=trio.Event)

    def collect(self) -> None:
        """Take the messages from the sink, which gets no more of them."""
        self.leadership.release()
        self.messages += self.leadership.sink.take_queued()


class HeldMessageBuffer:
    """Buffers NATS messages during a leader change, and transfers them from the old to the new leader.

    Arguments:
        ingest: the connection that delivers messages to partitions.
        is_routed_to: see `NatsRouteMonitor`.
    """

    def __init__(
        self,
        controller: MetadataController,
        ingest: NatsConnection,
        requests: RequestRouter,
        timeouts: FailureDetectionTimeouts,
        is_routed_to: Callable[[str, str], bool],
    ) -> None:
        self.timeouts = timeouts
        self._controller = controller
        self._ingest = ingest
        self._requests = requests
        self._is_routed_to = is_routed_to
        self._held: dict[PartitionKey, _HeldPartitionMessages] = {}
        self._finishing = trio.Lock()
        self._wakeup = trio.Event()
        # For each server and kind of request, the partitions of the next request and the call that sends it.
        self._batches: dict[tuple[str, _Request], tuple[list[PartitionKey], CoalescedCall[_Answers]]] = {}
        self.dropped = 0  # total bytes of held messages that were dropped
        requests.serve(JOIN, self._answer_join)
        requests.serve(TAKE, self._answer_take)

    @property
    def is_holding(self) -> bool:
        """Whether this server holds messages for a successor."""
        return bool(self._held)

    def can_pass_on(self, broker: str) -> bool:
        """Whether a server is alive and unimpaired, so that messages can be exchanged with it."""
        brokers = self._controller.state.registry
        return brokers.alive(broker) and not brokers.impairment(broker)

    def loss_reason(self, peer: str, left: internal_pb2.PartitionLeft | None, *, is_joined: bool) -> str:
        """Return why a transfer from `peer` may have lost messages, or "".

        `is_joined` says that both leaders were in one queue group.
        """
        if left is None:
            return "its previous leader has not sent the messages that it held"
        if left.overflowed:
            return OVERFLOWED
        if left.interrupted:
            return "its previous leader lost the connection to NATS during a transfer"
        if is_joined and not self._is_routed_to(peer, left.nats_cluster):
            return "its leadership was transferred across a NATS leaf node or gateway"
        return ""

    # -- on the old leader

    def hold_for_successor(self, key: PartitionKey, leadership: EndedLeadership) -> None:
        """Keep the messages of an ended leadership until the partition's new leader asks for them."""
        assert key not in self._held, f"{leadership.name} still has held messages from an earlier transfer"
        expiry = trio.current_time() + self.timeouts.transfer_expiry
        interruptions = self._ingest.interruptions if self._ingest.is_intact else None
        self._held[key] = _HeldPartitionMessages(leadership, leadership.sids, expiry, interruptions)
        self._wakeup.set()

    async def taken(self, keys: Iterable[PartitionKey]) -> None:
        """Wait until the held messages of these partitions are fetched by their new leaders, or expire."""
        for held in [self._held[key] for key in keys if key in self._held]:
            await held.taken.wait()

    async def wait_all_taken(self) -> None:
        """Wait a limited time for the new leaders to fetch all held messages. Called during shutdown."""
        with trio.move_on_after(self.timeouts.transfer_start):
            await self.taken(self._held)

    async def finish(self, key: PartitionKey) -> None:
        """Close the NATS subscriptions left from this server's last leadership, when it is re-elected."""
        if key in self._held:
            await self._finish([self._held[key]])

    def take_own(self, key: PartitionKey, group: str, newest_epoch: int) -> bytes:
        """Return the held messages of a partition that this server leads again. Call `finish` first.

        They are dropped if another leader has gone on without them, because it may have received them too.
        `group` is the joined queue group, and `newest_epoch` the leader epoch of the newest message in the
        log.
        """
        held = self._held.pop(key, None)
        if held is None:
            return b""
        if group not in ("", held.leadership.group) or newest_epoch > held.leadership.epoch:
            self._drop(held, "another server has led without")
            return b""
        held.taken.set()
        return held.messages

    def add(self, key: PartitionKey, messages: bytes) -> None:
        """Pass on messages from the previous leader that arrived after this server lost leadership too.

        They are prepended to the messages held for the next leader, or dropped if none are held any more.
        """
        held = self._held.get(key)
        if held is not None:
            held.messages = messages + held.messages
        elif messages:
            self.dropped += len(messages)
            logger.warning(
                "%d bytes of held messages are lost, because they arrived after another leader change",
                len(messages),
            )

    async def _finish(self, partitions: Sequence[_HeldPartitionMessages], overlap: float = 0) -> None:
        """Unsubscribe, and collect the messages that were still in flight."""
        with trio.CancelScope(shield=True):
            async with self._finishing:
                sids = [sid for held in partitions for sid in held.sids]
                for held in partitions:
                    held.sids = ()
                await self._ingest.subscriptions.finish(sids, overlap)
                for held in partitions:
                    held.collect()
                    if refusals := held.leadership.sink.acks.refusals():  # for the messages that did not fit
                        held.leadership.send_acks(refusals)

    def _drop(self, held: _HeldPartitionMessages, cause: str) -> None:
        for sid in held.sids:
            self._ingest.subscriptions.unsubscribe(sid)
        held.collect()
        held.taken.set()
        if held.messages:
            self.dropped += len(held.messages)
            logger.warning(
                "%s: %s %d bytes of held messages; they are lost and get no ack, unless NATS has delivered "
                "them to that server too",
                held.leadership.name,
                cause,
                len(held.messages),
            )

    async def run(self) -> None:
        """Drop held messages when they expire, until cancelled."""
        while True:
            self._wakeup = trio.Event()
            now = trio.current_time()
            for key, held in [*self._held.items()]:
                if held.until <= now:
                    del self._held[key]
                    self._drop(held, "its new leader has not asked for")
            with trio.move_on_at(min((held.until for held in self._held.values()), default=float("inf"))):
                await self._wakeup.wait()

    async def _answer_join(self, question: internal_pb2.PartitionsMoving) -> internal_pb2.PartitionsLeft:
        """Respond to a new leader with the queue groups of the partitions."""
        keys = await self._asked(question)
        answer = internal_pb2.PartitionsLeft()
        for key in keys:
            held = self._held.get(key)
            if held is not None:
                ended = held.leadership
                answer.partitions.add(
                    partition=encode_key(key), group=ended.group, next_offset=ended.next_offset
                )
        return answer

    async def _answer_take(self, question: internal_pb2.PartitionsMoving) -> internal_pb2.PartitionsLeft:
        """Return the held messages to the new leader, which has already subscribed."""
        keys = await self._asked(question)
        answer = internal_pb2.PartitionsLeft()
        await self._finish([self._held[key] for key in keys if key in self._held], OVERLAP)
        size = 0
        for key in keys:
            held = self._held.get(key)
            if held is None:
                continue
            size += len(held.messages)
            if size > MAX_RESPONSE_BYTES and size > len(held.messages):
                answer.partitions.add(partition=encode_key(key), later=True)
                continue
            answer.partitions.add(
                partition=encode_key(key),
                messages=held.messages,
                overflowed=held.leadership.sink.counts.messages_refused > held.leadership.refused,
                interrupted=not self._ingest.is_intact or self._ingest.interruptions != held.interruptions,
                unreported_gap=encode_gap(held.leadership.unreported),
                next_offset=held.leadership.next_offset,
                unordered=self._ingest.links.has_migrated_within(self.timeouts.transfer_start),
                nats_cluster=self._ingest.cluster_name,
            )
            del self._held[key]
            held.taken.set()
        return answer

    async def _asked(self, message: internal_pb2.PartitionsMoving) -> list[PartitionKey]:
        await self._controller.consensus.wait_applied(message.applied)
        return [decode_key(encoded) for encoded in message.partitions]

    # -- on the new leader

    async def join(self, predecessor: str, key: PartitionKey) -> internal_pb2.PartitionLeft | None:
        """Return the queue group of the old leader and the end of its log, or None if it holds nothing."""
        return await self._ask_predecessor(predecessor, JOIN, key)

    async def take(self, predecessor: str, key: PartitionKey) -> internal_pb2.PartitionLeft | None:
        """Fetch the old leader's held messages, or None if they are lost. The caller must have subscribed."""
        while (held := await self._ask_predecessor(predecessor, TAKE, key)) is not None:
            if not held.later:
                return held
        return None

    async def _ask_predecessor(
        self, broker: str, kind: _Request, key: PartitionKey
    ) -> internal_pb2.PartitionLeft | None:
        """Return the previous leader's answer about a partition, or None if it holds nothing or is silent.

        Partitions that are asked about while a request is in flight share the next one.
        """
        if broker not in self._requests.linked():
            return None
        if (broker, kind) not in self._batches:
            self._batches[broker, kind] = [], CoalescedCall(partial(self._ask_batch, broker, kind))
        keys, call = self._batches[broker, kind]
        keys.append(key)
        return (await call.ask()).get(key)

    async def _ask_batch(self, broker: str, kind: _Request) -> _Answers:
        keys, _ = self._batches[broker, kind]
        question = internal_pb2.PartitionsMoving(
            partitions=map(encode_key, keys), applied=self._controller.state.applied_index
        )
        keys.clear()
        with trio.CancelScope(shield=True):  # all callers of the batch need this answer
            answer = await self._requests.ask(broker, kind, question, self.timeouts.transfer_response)
        if isinstance(answer, NoResponse):
            count = len(question.partitions)
            logger.warning("%s does not send the held messages of %d partitions: %s", broker, count, answer)
            return {}
        return {decode_key(entry.partition): entry for entry in answer.partitions}
