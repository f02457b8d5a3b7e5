"""Transfers partition leaderships from a leader that is alive, whatever the reason.

The leader does this itself, for a batch of partitions at a time, because only it knows what it has acked:

1. The leader stops acking ahead of commits (`broker/replication/handover.py`).
2. All servers block their gRPC publishers to these partitions. Earlier messages reach the old leader and
   later ones the new leader, so the order of each publisher is preserved.
3. The leader stops storing messages, and waits until all stored ones are committed and acked.
4. The leader proposes its successor to the controller, and holds messages that arrive in the meantime for
   that successor (`broker/partitions/intake/held_messages.py`).

When a server applies that change, `ReplicaManager.on_operation` (`partitions/replicas.py`) ends its replica's
old role, and the replica's task (`partitions/lifecycle.py`) begins the new one. `LaneSupervisor`
(`publishing/supervisor.py`) directs the server's publishers to the successor.

A stopping leader cuts the wait in step 3 short. An impaired one stops storing but does not wait, because a
commit would wait for its disk or its network. Servers then resend the messages that have no ack.

Publishers only notice a delay. Programs that publish to NATS directly are not blocked. If the successor has
been listening, their messages keep their order. Otherwise it joins the old leader's queue group for a few
milliseconds, and messages that arrive during that time may be stored out of order, unless another follower is
listening.

A successor that is being repaired gives way to a more complete replica, and so does such a leader
(`successor_choice.py`).

Invariants:
- A successor is proposed only if it has every message that was acked.
- Every message is acked once, by one of the two leaders.
- A leader that has been replaced blocks no publishers. One whose disk hangs does not learn that its transfer
  has succeeded, and repeats it.
- After an error or a timeout, the current leader stores messages again.
- A server transfers a leadership only after it has stored the messages that the previous leader held for it.
- A server transfers one batch at a time. Two transfers of the same partition would interfere: the end of the
  first would resume appends, and the second would leave uncommitted messages behind.

Tests: tests/virtual/test_virtual_leadership_transfer.py.
"""

from __future__ import annotations

import logging
import secrets
import uuid
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress

import trio

from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.partitions.copies.copier import NatsCopier
from liftbridge.broker.partitions.intake import leader_intake
from liftbridge.broker.partitions.intake.held_messages import HeldMessageBuffer
from liftbridge.broker.partitions.intake.nats_intake import NatsIntake
from liftbridge.broker.partitions.intake.standby_coordinator import StandbyCoordinator
from liftbridge.broker.partitions.leadership.successor_choice import SuccessorChooser
from liftbridge.broker.partitions.nats.publisher import NatsPublisher
from liftbridge.broker.partitions.replica.leader_role import LeaderRole
from liftbridge.broker.partitions.replicas import ReplicaManager
from liftbridge.broker.periodic import next_check
from liftbridge.broker.replication.followers import PartitionFollowerTracker
from liftbridge.broker.replication.handover import POLL_INTERVAL, Handover
from liftbridge.broker.requests import NOTHING, Codec, NoResponse, PeerRequest, RequestRouter
from liftbridge.core.metadata import operations
from liftbridge.core.metadata.model import PartitionKey, PartitionRecord
from liftbridge.core.metadata.operation_format import decode_key, encode_key
from liftbridge.core.metadata.replica_operations import ChangeLeadersOperation, LeaderChange
from liftbridge.core.metadata.successors import successors
from liftbridge.net.nats.connection import NatsConnection, NatsUnavailableError
from liftbridge.proto import internal_pb2
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.util.concurrency import visit_all

TRANSFER = PeerRequest(
    "handover.move", Codec(lambda operation: operation.encode(), operations.decode), NOTHING
)
HOLD = PeerRequest("handover.hold", internal_pb2.PartitionsMoving, NOTHING)
RESUME = PeerRequest("handover.go-on", internal_pb2.PartitionsMoving, NOTHING)
# The maximum number of partitions transferred together. Their publishers are blocked until all are done.
BATCH_SIZE = 128
# An impaired server needs long for each batch, and its publishers are waiting anyway.
IMPAIRED_BATCH_SIZE = 4096
# How long to wait for other servers to block their publishers. If this expires, messages may be reordered but
# are not lost.
BLOCK_TIMEOUT = 0.2
# How long to wait for stored messages to commit. A replica that is slower drops out of the ISR anyway.
COMMIT_TIMEOUT = 1.0
# The total timeout for leadership transfers during a shutdown. It must be long enough for a dead replica to
# leave the ISR, because messages that are still uncommitted when it expires are rejected.
SHUTDOWN_TRANSFER_TIMEOUT = 4.0
# Longer than a connection needs to notice that NATS is silent.
NATS_TIMEOUT = 6.0
# How often a server checks whether it leads a partition with holes.
HOLES_POLL_INTERVAL = 0.5

TRANSFERS_REMEMBERED = 256
# The maximum number of partitions for which a server blocks publishers when it shuts down.
MAX_BLOCKED_PARTITIONS = 10_000
# How long a transfer waits for the copies for NATS, so that the successor repeats none. It sends the rest.
COPIES_TIMEOUT = 0.2

_Propose = Callable[[ChangeLeadersOperation], Awaitable[object]]

logger = logging.getLogger("liftbridge.cluster")


class LeadershipTransfer:
    """The coordinator of graceful partition leadership transfers to and from this server.

    Arguments:
        led: the followers of the partitions that this server leads.
        ingest: the connection that delivers messages to partitions.
    """

    def __init__(
        self,
        controller: MetadataController,
        replicas: ReplicaManager,
        standbys: StandbyCoordinator,
        led: Mapping[PartitionKey, PartitionFollowerTracker],
        held_messages: HeldMessageBuffer,
        publisher: NatsPublisher,
        copier: NatsCopier,
        ingest: NatsConnection,
        requests: RequestRouter,
        chooser: SuccessorChooser,
    ) -> None:
        self._chooser = chooser
        self._controller = controller
        self._replicas = replicas
        self._standbys = standbys
        self._led = led
        self._held_messages = held_messages
        self._publisher = publisher
        self._copier = copier
        self._ingest = ingest
        self._requests = requests
        self._turn = trio.Lock()
        # The ids of finished transfers. A request to block publishers may be processed after the request to
        # unblock them, and must then be ignored.
        self._finished: deque[int] = deque(maxlen=TRANSFERS_REMEMBERED)
        requests.serve(TRANSFER, self._answer_transfer)
        requests.serve(HOLD, self._answer_hold)
        requests.serve(RESUME, self._answer_resume)

    # -- on the leader of the partitions

    async def transfer_all(self) -> None:
        """Transfer every leadership that another server can take, and block publishers to the others."""
        tried: set[tuple[uuid.UUID, int, int]] = set()  # a partition that has changed since is tried again
        end = trio.current_time() + SHUTDOWN_TRANSFER_TIMEOUT
        while True:
            chosen = successors(self._controller.state, self._controller.broker, self._available_servers())
            changes = [
                change for change in chosen if (change.stream_id, change.partition, change.epoch) not in tried
            ]
            if not changes:
                break
            tried.update(
                (change.stream_id, change.partition, change.epoch) for change in changes[:BATCH_SIZE]
            )
            seconds = max(COMMIT_TIMEOUT, end - trio.current_time())
            await self._transfer(changes[:BATCH_SIZE], seconds, force=True)
        left = [
            (stream.stream_id, partition.id)
            for stream in self._controller.state.streams.values()
            for partition in stream.partitions
            if partition.leader == self._controller.broker and not partition.paused
        ]
        if left:
            # Publishers resume when a new leader is known or after a timeout, so they need no explicit
            # unblock.
            await self._block_clients(self._request_for(left[:MAX_BLOCKED_PARTITIONS]))

    def _available_servers(self) -> set[str]:
        """Return the connected servers that are neither down nor leaving."""
        brokers = self._controller.state.brokers.values()
        return {each.id for each in brokers if each.duties.may_join_isr}.intersection(self._requests.linked())

    async def _answer_transfer(self, operation: operations.Operation) -> None:
        """Handle the controller's request to transfer leaderships, and wait for the outcome."""
        assert isinstance(operation, ChangeLeadersOperation), operation
        await self._transfer_if_possible(operation.changes)

    async def pass_on_incomplete(self) -> None:
        """Pass on the leaderships of replicas with holes to more complete ones, until cancelled."""
        while True:
            await trio.sleep_until(next_check(HOLES_POLL_INTERVAL))
            await self._transfer_if_possible(self._chooser.incomplete_leaderships())

    async def transfer_from_impaired(self, changes: Sequence[LeaderChange]) -> None:
        """Transfer the leaderships whose successors have all acked messages, without waiting for commits."""
        async with self._turn:
            ready = list(filter(self._is_handed_over, changes))[:IMPAIRED_BATCH_SIZE]
            if ready := [change for change in ready if not self._is_outdated(change)]:
                await self._transfer_batch(ready, 0, force=True, propose=self._controller.submit)

    def need_nats(self, changes: Iterable[LeaderChange]) -> list[LeaderChange]:
        """Return the changes of those partitions that record NATS traffic, or send copies there."""
        return [
            change
            for change in changes
            if (partition := self._replicas.replica((change.stream_id, change.partition))) is not None
            and partition.intake.needs_nats
        ]

    def followers_of(self, changes: Iterable[LeaderChange]) -> Iterator[PartitionFollowerTracker]:
        """Return the followers of those partitions that this server is leading."""
        return filter(None, (self._led.get((change.stream_id, change.partition)) for change in changes))

    def _is_handed_over(self, change: LeaderChange) -> bool:
        """Whether the successor has every message of the partition that may have been acked."""
        # A replica that is about to lead could ack messages before the change is applied, and one that has
        # failed withdraws by itself.
        followers = self._led.get((change.stream_id, change.partition))
        return followers is not None and not followers.machine.lacking_acked(change.leader)

    async def wait_handed_over(self, changes: Sequence[LeaderChange]) -> None:
        """Wait until the successors have all acked messages. The partitions must be in a `Handover`."""
        for change in changes:
            # An event would add work to every fetch.
            while not (self._is_handed_over(change) or self._is_outdated(change)):  # noqa: ASYNC110
                await trio.sleep(POLL_INTERVAL)

    async def _transfer_if_possible(self, changes: Sequence[LeaderChange]) -> None:
        for first in range(0, len(changes), BATCH_SIZE):
            await self._transfer(changes[first : first + BATCH_SIZE], COMMIT_TIMEOUT, force=False)

    async def _transfer(self, changes: Sequence[LeaderChange], seconds: float, *, force: bool) -> None:
        """Transfer a batch of leaderships, after any transfer that is in progress.

        Without `force`, give up if NATS is slow, or the messages are not committed within `seconds`.
        """
        async with self._turn:
            began = trio.current_time()
            with trio.move_on_after(seconds) as waiting:
                for change in changes:
                    await self._wait_taken_over(change)
            if waiting.cancelled_caught and not force:
                logger.info("leaderships were not transferred: this server is still taking them over")
                return
            # If NATS has just begun to hang, this finds out while no publisher is blocked.
            with trio.move_on_after(COMMIT_TIMEOUT if force else NATS_TIMEOUT) as flushing:
                await self._ingest.responds()
            if flushing.cancelled_caught and not force:
                logger.info("leaderships were not transferred: NATS is too slow")
                return
            changes = await self._chooser.revise(changes, is_stopping=force)
            await self._standbys.wait_listening(
                [((change.stream_id, change.partition), change.leader) for change in changes]
            )
            changes = [change for change in changes if not self._is_outdated(change)]
            if changes:
                seconds = max(COMMIT_TIMEOUT, began + seconds - trio.current_time())
                await self._transfer_batch(changes, seconds, force=force, propose=self._controller.propose)

    async def _wait_taken_over(self, change: LeaderChange) -> None:
        """Wait until this server has fully taken over the leadership that `change` is about to transfer.

        Until then, it may still have to store messages that its predecessor held.
        """
        await self._controller.wait_until(
            lambda: (partition := self._partition(change)) is None or partition.epoch >= change.epoch
        )
        await self._replicas.wait_replica_ready(change.stream_id, change.partition)

    def _partition(self, change: LeaderChange) -> PartitionRecord | None:
        """Return the current metadata of the partition. None if the stream was deleted."""
        stream = self._controller.state.stream_by_id(change.stream_id)
        return None if stream is None else stream.partitions[change.partition]

    def _is_outdated(self, change: LeaderChange) -> bool:
        """Whether the controller would refuse the change, because the partition has changed meanwhile."""
        partition = self._partition(change)
        return partition is None or partition.epoch > change.epoch

    async def _transfer_batch(
        self, changes: Sequence[LeaderChange], seconds: float, *, force: bool, propose: _Propose
    ) -> None:
        keys = [(change.stream_id, change.partition) for change in changes]
        with Handover() as handover:
            handover.set_partitions(self.followers_of(changes))
            async with self._clients_blocked(keys):
                # Without a timeout, an unresponsive NATS server would keep publishers blocked even after
                # another server has taken over.
                with trio.move_on_after(seconds) as flushing, suppress(NatsUnavailableError):
                    await self._ingest.flush()
                if flushing.cancelled_caught and not force:
                    logger.info("leaderships were not transferred: NATS does not answer")
                    return
                held = [holding for key in keys if (holding := self._hold(key)) is not None]
                try:
                    with trio.move_on_after(seconds) as waiting:
                        for leader_role, _ in held:
                            await leader_role.wait_committed()
                        await self.wait_handed_over(changes)  # also of partitions that are not storing
                    if waiting.cancelled_caught:
                        logger.info("some messages of partitions that get a new leader are not committed")
                    if force or not waiting.cancelled_caught:
                        changes = await self._wait_copied(changes, seconds, force=force)
                        await self._propose_successors(changes, propose)
                finally:
                    for _, intake in held:
                        leader_intake.resume(intake)

    async def _wait_copied(
        self, changes: Sequence[LeaderChange], seconds: float, *, force: bool
    ) -> list[LeaderChange]:
        """Wait for the copies for NATS. Without `force`, return only the changes that would drop none."""
        keys = {change: (change.stream_id, change.partition) for change in changes}
        dropping = [change for change in changes if self._copier.drops_copies(change.leader)]
        await self._copier.drain(keys.values(), seconds if dropping else min(seconds, COPIES_TIMEOUT))
        late = [change for change in dropping if not force and self._copier.will_send(keys[change])]
        if late:
            logger.info("leaderships were not transferred to release 0.9.0: NATS is still owed copies")
        return [change for change in changes if change not in late]

    async def _propose_successors(self, changes: Sequence[LeaderChange], propose: _Propose) -> None:
        """Propose the changes that lose no acked message, and wait until the successors have taken over."""
        if not (changes := list(filter(self._is_handed_over, changes))):
            return
        for change in changes:
            for followers in self.followers_of([change]):
                followers.machine.expect_replacement(change.epoch)
        try:
            await propose(ChangeLeadersOperation(tuple(changes)))
        except MetadataError as error:
            logger.info("leaderships were not transferred: %s", error.text)
            return
        finally:
            for followers in self.followers_of(changes):
                followers.revoke_replacement()
        # Without NATS, a successor may need long to ask for them, and its gRPC calls do not wait for that.
        with trio.move_on_after(self._held_messages.timeouts.transfer_start if self._ingest.is_intact else 0):
            await self._held_messages.taken((change.stream_id, change.partition) for change in changes)

    def _hold(self, key: PartitionKey) -> tuple[LeaderRole, NatsIntake] | None:
        """Queue a partition's new messages for the next leader. Returns None if that is not possible."""
        partition = self._replicas.replica(key)
        role = None if partition is None else partition.leader_role
        if (
            partition is None
            or role is None
            or role.followers is None
            or not leader_intake.begin_transfer(partition.intake)
        ):
            return None
        return role, partition.intake

    # -- publishers on all servers

    @asynccontextmanager
    async def _clients_blocked(self, keys: Sequence[PartitionKey]) -> AsyncIterator[None]:
        """Block publishers to the partitions on all servers, after flushing the messages in flight."""
        request = self._request_for(keys)
        others = self._requests.linked()
        try:
            await self._block_clients(request)
            yield
        finally:
            self._replicas.routes.unblock_clients(keys)
            with trio.CancelScope(shield=True):
                # A server that misses this unblocks its publishers after a timeout.
                await self._requests.ask_all(others, RESUME, request, BLOCK_TIMEOUT)

    def _request_for(self, keys: Sequence[PartitionKey]) -> internal_pb2.PartitionsMoving:
        """Return the request that blocks or unblocks publishers, with a new transfer id."""
        applied = self._controller.state.applied_index
        return internal_pb2.PartitionsMoving(
            partitions=map(encode_key, keys), applied=applied, move=secrets.randbits(64)
        )

    async def _block_clients(self, request: internal_pb2.PartitionsMoving) -> None:
        """Block publishers on all servers, and wait up to BLOCK_TIMEOUT for NATS to receive their
        earlier messages."""
        with trio.move_on_after(BLOCK_TIMEOUT):
            await self._requests.ask_all([*self._requests.linked(), self._requests.own], HOLD, request)

    async def _answer_hold(self, message: internal_pb2.PartitionsMoving) -> None:
        if message.move not in self._finished:
            keys = map(decode_key, message.partitions)
            self._replicas.routes.block_clients(
                key for key in keys if not self._has_new_leader(key, since=message.applied)
            )
            with suppress(NatsUnavailableError):
                await self._publisher.published()

    def _has_new_leader(self, key: PartitionKey, *, since: int) -> bool:
        """Whether the leader has changed after a metadata index, which 0.8.0 and 0.7.0 leave at zero."""
        stream = self._controller.state.stream_by_id(key[0])
        if stream is None or key[1] >= len(stream.partitions):
            return False
        return 0 < since < stream.partitions[key[1]].leader_epoch

    async def _answer_resume(self, message: internal_pb2.PartitionsMoving) -> None:
        self._finished.append(message.move)
        self._replicas.routes.unblock_clients([decode_key(encoded) for encoded in message.partitions])

    # -- on the controller

    async def change_leaders(self, operation: ChangeLeadersOperation) -> None:
        """Ask the current leaders to transfer leaderships. One that does not respond keeps them, because it
        may have acked messages that nobody else has. If it is dead, the end of its session replaces it."""
        by_leader: dict[str, list[LeaderChange]] = {}
        for change in operation.changes:
            stream = self._controller.state.stream_by_id(change.stream_id)
            if stream is not None and change.partition < len(stream.partitions):
                by_leader.setdefault(stream.partitions[change.partition].leader, []).append(change)

        async def ask(leader: str) -> None:
            batch = ChangeLeadersOperation(tuple(by_leader[leader]))
            if isinstance(response := await self._requests.ask(leader, TRANSFER, batch), NoResponse):
                logger.info("%s does not transfer its leaderships: %s", leader, response)

        await visit_all(ask, by_leader)
