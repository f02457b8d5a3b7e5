"""Leadership transfer: moves leaderships in an orderly way, when a server stops or a preferred leader is
back.

The leader does this itself, for a batch of partitions at a time, because only it knows when all its messages
are committed:

1. All servers block their gRPC publishers to these partitions. Earlier messages reach the old leader and
later ones the new leader, so the order of each publisher is kept.
2. The leader stops storing messages, and waits until all stored ones are committed and acked.
3. It proposes the new leader to the controller. It holds the messages that arrive meanwhile for the new
leader (`held_messages.py`).

Publishers only notice a delay. Programs that publish to NATS directly are not blocked. For a few milliseconds
both leaders are subscribed, and messages of this time may be stored in another order. If both received all
messages, the order would be known, but two equal messages could not be told from one that was delivered
twice.

Invariants:
- Every message is acked once, by one of the two leaders.
- After an error or a timeout, the current leader stores messages again.
- A broker transfers a partition only after it has taken over all messages of its own predecessor.
- A broker transfers one batch at a time. Two transfers of the same partition would interfere: the end of the
  first would resume appends, and the second would leave uncommitted messages behind.

Tests: tests/system/clustering/test_leadership_transfer.py.
"""

from __future__ import annotations

import logging
import secrets
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress

import trio

from liftbridge.broker.metadata.controller import Controller
from liftbridge.broker.metadata.forwarding import NoAnswerError
from liftbridge.broker.partitions.leading import LeaderRole
from liftbridge.broker.partitions.streams import Streams
from liftbridge.broker.replication.held_messages import HeldMessages
from liftbridge.broker.replication.replica import AskBroker, decode_key, encode_key
from liftbridge.core.metadata import operations
from liftbridge.core.metadata.brokers import BrokerState
from liftbridge.core.metadata.handovers import successors
from liftbridge.core.metadata.model import Partition as PartitionModel
from liftbridge.core.metadata.model import PartitionKey
from liftbridge.core.metadata.operation_format import OperationError, decode_message
from liftbridge.core.metadata.replica_operations import ChangeLeaders, LeaderChange
from liftbridge.net.nats.connection import NatsConnection, NatsUnavailableError
from liftbridge.proto import internal_pb2
from liftbridge.protocol.metadata_errors import MetadataError

MOVE = "handover.move"
HOLD = "handover.hold"
RESUME = "handover.go-on"
# The maximum number of partitions in a batch. Publishers to one of them wait for the whole batch.
BATCH_SIZE = 64
# How long other servers may take to block their clients. Without them only the order of messages may change.
HOLD_SECONDS = 0.2
# How long a commit may take. Slower replicas do not stay in sync.
COMMIT_SECONDS = 1.0
# The time limit for all transfers of a server that stops. It is longer, because messages that are not
# committed then are refused. By then, a dead replica has left the ISR.
STOP_SECONDS = 4.0

MOVES_REMEMBERED = 256
# The maximum number of partitions whose publishers wait for a server that stops.
MOST_HELD = 10_000

logger = logging.getLogger("liftbridge.cluster")


class LeadershipTransfer:
    """Transfers leaderships.

    Arguments:
        published: waits until NATS has everything that clients have published through this server.
        ingest: the connection that delivers messages to partitions.
        ask: sends a request to another broker.
        linked: whether another broker is connected.
    """

    def __init__(
        self,
        controller: Controller,
        streams: Streams,
        held_messages: HeldMessages,
        published: Callable[[], Awaitable[None]],
        ingest: NatsConnection,
        ask: AskBroker,
        linked: Callable[[str], bool],
    ) -> None:
        self._controller = controller
        self._streams = streams
        self._held_messages = held_messages
        self._published = published
        self._ingest = ingest
        self._ask = ask
        self._linked = linked
        self._turn = trio.Lock()
        # Transfers that have ended. The requests to block and to resume may be processed in any order.
        self._finished: deque[int] = deque(maxlen=MOVES_REMEMBERED)

    # -- on the leader of the partitions

    async def transfer_all(self) -> None:
        """Transfer all leaderships of this server for which there is another leader. Publishers to the other
        partitions wait from then on."""
        tried: set[PartitionKey] = set()
        end = trio.current_time() + STOP_SECONDS
        while True:
            changes = [each for each in self._successors() if (each.stream_id, each.partition) not in tried]
            if not changes:
                break
            tried.update((each.stream_id, each.partition) for each in changes[:BATCH_SIZE])
            seconds = max(COMMIT_SECONDS, end - trio.current_time())
            await self._move(changes[:BATCH_SIZE], seconds, force=True)
        left = [
            (stream.stream_id, partition.id)
            for stream in self._controller.state.streams.values()
            for partition in stream.partitions
            if partition.leader == self._controller.broker and not partition.paused
        ]
        if left:
            # They wait until the next leader is known, or for a time limit, so nobody has to unblock them.
            await self._hold_clients(left[:MOST_HELD], _moving_of(left[:MOST_HELD]))

    def _successors(self) -> list[LeaderChange]:
        """Choose new leaders for the partitions that this broker leads."""
        return successors(self._controller.state, self._controller.broker, self._may_lead)

    def _may_lead(self, broker: str) -> bool:
        record = self._controller.state.brokers.get(broker)
        return record is not None and record.state is BrokerState.ACTIVE and self._linked(broker)

    async def answer_move(self, payload: bytes) -> bytes:
        """Transfer some leaderships at the request of the controller. Returns when that has succeeded or
        failed. Raises OperationError."""
        operation = operations.decode(payload)
        if not isinstance(operation, ChangeLeaders):
            raise OperationError(f"{type(operation).__name__} changes no leaders")
        for first in range(0, len(operation.changes), BATCH_SIZE):
            await self._move(operation.changes[first : first + BATCH_SIZE], COMMIT_SECONDS, force=False)
        return b""

    async def _move(self, changes: Sequence[LeaderChange], seconds: float, *, force: bool) -> None:
        """Transfer a batch after the running one. If its messages are not committed within `seconds`,
        it is transferred only with `force`."""
        async with self._turn:
            began = trio.current_time()
            with trio.move_on_after(seconds) as waiting:
                for change in changes:
                    await self._wait_taken_over(change)
            if waiting.cancelled_caught and not force:
                logger.info("leaderships were not moved: this server is still taking them over")
                return
            changes = [change for change in changes if not self._is_outdated(change)]
            if changes:
                seconds = max(COMMIT_SECONDS, began + seconds - trio.current_time())
                await self._transfer_batch(changes, seconds, force=force)

    async def _wait_taken_over(self, change: LeaderChange) -> None:
        """Wait until this server leads as described in the metadata that the change is based on. Before that,
        it may still have to store messages that its predecessor has held."""
        consensus = self._controller.consensus
        while (partition := self._partition(change)) is not None and partition.epoch < change.epoch:
            await consensus.wait_applied(consensus.applied + 1)
        await self._streams.wait_replica_ready(change.stream_id, change.partition)

    def _partition(self, change: LeaderChange) -> PartitionModel | None:
        """Return the current metadata of the partition. None if the stream was deleted."""
        stream = self._controller.state.stream_by_id(change.stream_id)
        return None if stream is None else stream.partitions[change.partition]

    def _is_outdated(self, change: LeaderChange) -> bool:
        """Whether the controller would refuse the change, because the partition has changed meanwhile."""
        partition = self._partition(change)
        return partition is None or partition.epoch > change.epoch

    async def _transfer_batch(self, changes: Sequence[LeaderChange], seconds: float, *, force: bool) -> None:
        keys = [(change.stream_id, change.partition) for change in changes]
        async with self._clients_blocked(keys):
            with suppress(NatsUnavailableError):
                await self._ingest.flush()
            held = [leading for key in keys if (leading := self._hold(key)) is not None]
            try:
                with trio.move_on_after(seconds) as waiting:
                    for leading in held:
                        await leading.wait_committed()
                if waiting.cancelled_caught:
                    logger.info("some messages of partitions that get a new leader are not committed")
                if force or not waiting.cancelled_caught:
                    await self._controller.propose(ChangeLeaders(tuple(changes)))
                    with trio.move_on_after(self._held_messages.timeouts.handover_start):
                        await self._held_messages.taken(keys)
            except MetadataError as error:
                logger.info("leaderships were not moved: %s", error.text)
            finally:
                for leading in held:
                    leading.resume()

    def _hold(self, key: PartitionKey) -> LeaderRole | None:
        """Hold new messages of a partition. Returns its role, or None if it cannot hold any."""
        partition = self._streams.replica(key)
        leading = None if partition is None else partition.leading
        return leading if leading is not None and leading.hold() else None

    # -- publishers on all servers

    @asynccontextmanager
    async def _clients_blocked(self, keys: Sequence[PartitionKey]) -> AsyncIterator[None]:
        """Block publishers to some partitions on all servers. Messages on their way arrive first."""
        question = _moving_of(keys)
        others = self._others
        try:
            await self._hold_clients(keys, question)
            yield
        finally:
            self._streams.unblock_clients(keys)
            with trio.move_on_after(HOLD_SECONDS, shield=True):
                async with trio.open_nursery() as nursery:
                    for other in others:
                        nursery.start_soon(self._tell, other, RESUME, question)

    @property
    def _others(self) -> list[str]:
        """The connected brokers."""
        return [each for each in self._controller.state.brokers if self._linked(each)]

    async def _hold_clients(self, keys: Sequence[PartitionKey], question: bytes) -> None:
        """Block publishers on all servers. Wait until NATS has their earlier messages, or HOLD_SECONDS."""
        with trio.move_on_after(HOLD_SECONDS):
            async with trio.open_nursery() as nursery:
                for other in self._others:
                    nursery.start_soon(self._tell, other, HOLD, question)
                await self._block_clients(keys)

    async def _tell(self, broker: str, kind: str, question: bytes) -> None:
        with suppress(NoAnswerError):  # it unblocks its clients after a time limit
            await self._ask(broker, kind, question)

    async def _block_clients(self, keys: Iterable[PartitionKey]) -> None:
        self._streams.block_clients(keys)
        with suppress(NatsUnavailableError):
            await self._published()

    async def answer_hold(self, payload: bytes) -> bytes:
        """Block publishers, because another broker starts a transfer. Raises OperationError."""
        message = _moving(payload)
        if message.move not in self._finished:
            await self._block_clients(_keys(message))
        return b""

    async def answer_resume(self, payload: bytes) -> bytes:
        """Unblock publishers after a transfer. Raises OperationError."""
        message = _moving(payload)
        self._finished.append(message.move)
        self._streams.unblock_clients(_keys(message))
        return b""

    # -- on the controller

    async def change_leaders(self, operation: ChangeLeaders) -> None:
        """Ask the current leaders to transfer leaderships. If a leader does not respond, change its
        partitions directly. Raises MetadataError."""
        by_leader: dict[str, list[LeaderChange]] = {}
        for change in operation.changes:
            stream = self._controller.state.stream_by_id(change.stream_id)
            if stream is not None and change.partition < len(stream.partitions):
                by_leader.setdefault(stream.partitions[change.partition].leader, []).append(change)
        for leader, changes in by_leader.items():
            lot = ChangeLeaders(tuple(changes))
            try:
                if leader == self._controller.broker:
                    await self.answer_move(lot.encode())
                else:
                    await self._ask(leader, MOVE, lot.encode())
            except NoAnswerError as error:
                logger.info("%s does not transfer its leaderships: %s", leader, error)
                await self._controller.propose(lot)


def _moving_of(keys: Sequence[PartitionKey]) -> bytes:
    """Encode a request about partitions in a new transfer."""
    return internal_pb2.PartitionsMoving(
        partitions=[encode_key(key) for key in keys],
        move=secrets.randbits(64),
    ).SerializeToString()


def _moving(payload: bytes) -> internal_pb2.PartitionsMoving:
    return decode_message(internal_pb2.PartitionsMoving, payload, "a request about a leadership transfer")


def _keys(message: internal_pb2.PartitionsMoving) -> list[PartitionKey]:
    """Raises OperationError."""
    return [decode_key(each) for each in message.partitions]
