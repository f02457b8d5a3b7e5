"""Recovers the NATS messages that a leader has missed, and stores them before the newer ones that it holds.

If the leader's own standby buffer is complete, as is usual when a standby was elected, it already has every
message. Otherwise the leader first stores the messages of a standby. Each response of that standby
serves as a checkpoint, until the leader's own buffer is aligned with it. If no replica has the messages, the
leader reports a gap.

Invariants:
- Messages are stored in the order of their arrival, and before all that NATS delivers later. That includes
  those with an ack, which no standby has.
- The leader gives no checkpoint meanwhile, so the standbys forget nothing.
- A standby that is slow or briefly unreachable causes no gap. If the leader stops waiting for it, that is
  recorded in the metadata before any newer message is stored, unless the controller also fails to respond
  within the same timeout.

Tests: tests/virtual/test_virtual_standby.py.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

import trio

from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.partitions.intake import leader_intake
from liftbridge.broker.partitions.intake.nats_intake import NatsIntake
from liftbridge.broker.partitions.intake.standby import Standby
from liftbridge.broker.partitions.replica.leader_role import LeaderRole
from liftbridge.broker.requests import NoResponse, PeerRequest, RequestRouter
from liftbridge.core.replication.nats_intake import IntakeState
from liftbridge.core.replication.standby import USUAL_SKEW, interleave, without_newer
from liftbridge.net.nats.connection import NatsUnavailableError
from liftbridge.proto import standby_pb2

FETCH = PeerRequest("standby.fetch", standby_pb2.Fetch, standby_pb2.Held)
# How many bytes of messages are fetched or stored at a time. It exceeds what one read from NATS can add.
STEP_BYTES = 4 << 20
# The pause between the checkpoints of an alignment.
ALIGNMENT_INTERVAL = USUAL_SKEW * 1.05
RETRY_DELAY = 0.1
# For this long after a migration between NATS servers, a standby may have messages in the wrong order.
UNORDERED_SECONDS = 1.0
# A leader stores nothing from NATS while it waits for a standby, so it gives up after this many timeouts.
MAX_TIMEOUTS = 5
NO_MEMORY = "no replica has held them all; raise nats.standby.max.bytes"


def describe(intake: NatsIntake) -> standby_pb2.Partition:
    """Return the name and the leader epoch of a partition, for a request or an answer."""
    stream = intake.replica.stream
    metadata = intake.replica.metadata
    return standby_pb2.Partition(
        stream_id=stream.stream_id.bytes, partition=metadata.id, leader_epoch=metadata.leader_epoch
    )


class StandbyRestorer:
    """Starts the recoveries of this server's leaders, at most one at a time for each."""

    def __init__(self, cluster_service: ClusterService) -> None:
        self.nats_paths = cluster_service.nats_paths
        self._requests = cluster_service.cluster.requests
        self._timeout = 2 * cluster_service.cluster.timeouts.transfer_response
        self._running: set[NatsIntake] = set()

    async def restore(self, intake: NatsIntake) -> None:
        """Make one attempt to store the messages in a leader's standby buffer, and to close its gap."""
        role = intake.replica.role
        connection = intake.replica.services.ingest.connection
        if not isinstance(role, LeaderRole):
            return
        leader_intake.set_write_problem(intake, role.write_problem)
        is_possible = (
            connection.is_intact and not connection.links.is_migrating and intake not in self._running
        )
        if is_possible and intake.state is IntakeState.RECOVERING and intake.standby is not None:
            recovery = StandbyRecovery(
                intake, intake.standby, self._requests, self.nats_paths.drain_at, self._timeout
            )
            self._running.add(intake)
            try:
                await recovery.run()
            finally:
                self._running.remove(intake)
        intake.update_gap(role.write_problem)


class _InterruptedError(Exception):
    """The leader has failed again, or its leadership has ended."""


class StandbyRecovery:
    """One attempt to bring a leader from the state `RECOVERING` back to `STORING`.

    Arguments:
        drain_at: waits until a server has received the messages that are in flight to it.
        timeout: for each answer of a standby.
    """

    def __init__(
        self,
        intake: NatsIntake,
        standby: Standby,
        requests: RequestRouter,
        drain_at: Callable[[str], Awaitable[None]],
        timeout: float,
    ) -> None:
        self._intake = intake
        self._standby = standby
        self._generation = intake.recovery_generation
        self._requests = requests
        self._drain_at = drain_at
        self._timeout = timeout
        self._replica = intake.replica
        self._buffer = standby.buffer
        self._stored_position = 0  # the fetched messages have reached this position of the buffer
        self._connection = intake.replica.services.ingest.connection

    async def run(self) -> None:
        """Run the recovery. It is abandoned if the leader fails again or may have been deposed."""
        intake = self._intake
        standby = self._standby
        first = self._replica.log.next_offset
        try:
            was_complete = standby.state.is_complete
            is_unordered = self._connection.links.has_migrated_within(UNORDERED_SECONDS)
            if intake.gets_no_ack and (is_unordered or not was_complete):
                await self._fetch_from_any()
            # If this leader was complete and asked a standby only for the order of messages, it has lost
            # nothing when that standby fails.
            is_complete = standby.state.is_complete or (was_complete and not standby.has_overflowed)
            if not is_complete:
                if intake.gaps.open is not None and self._may_be_deposed():
                    return  # a successor may have stored everything, so there may be no gap
                self._report_gap()
            standby.forget_overflow()
            with trio.move_on_after(MAX_TIMEOUTS * self._timeout):
                await intake.gaps.wait_skips_committed()
            self._check()
            await self._store_own()
        except (_InterruptedError, NatsUnavailableError):
            return
        if is_complete:
            intake.gaps.discard()
        if standby.has_overflowed:
            intake.begin_gap(standby.held_since, NO_MEMORY)
        leader_intake.recovered(intake)
        if count := self._replica.log.next_offset - first:
            self._replica.services.role_changes.info("%s has stored %d held messages", self._replica, count)

    def _may_be_deposed(self) -> bool:
        now = trio.current_time()
        lease = self._replica.services.replicator.lease
        return now >= lease.until and self._replica.followed_at < now - self._timeout

    def _check(self) -> None:
        if (
            self._intake.recovery_generation != self._generation
            or self._intake.state is not IntakeState.RECOVERING
        ):
            raise _InterruptedError

    def _report_gap(self) -> None:
        intake = self._intake
        standby = self._standby
        if standby.has_overflowed and intake.gaps.open is None:
            intake.begin_gap(standby.held_since, "its leader had to hold them back")
        if intake.gaps.open is not None:
            # The standby buffer is not aligned, so an unmatched record may belong to a message that it never
            # received. Such a record would wrongly cancel an identical later message.
            self._buffer.forget_records(self._buffer.position)
            standby.alignment_generation += 1
            intake.end_gap(NO_MEMORY if self._buffer.evicted else intake.gaps.why_unheard())

    async def _fetch_from_any(self) -> None:
        brokers = sorted(set(self._replica.metadata.replicas) - {self._requests.own})
        while (answer := await self._ask_any(brokers, 0, 0)) is not None:
            broker, _ = answer
            if await self._fetch_from(broker):
                return
            brokers.remove(broker)

    async def _fetch_from(self, broker: str) -> bool:
        """Store a standby's messages until this leader's buffer is complete. Returns whether it is."""
        self._standby.mark_incomplete()
        self._standby.alignment_generation += 1
        state = self._standby.state
        position = 0
        evicted = self._buffer.evicted
        while self._buffer.evicted == evicted:
            began = trio.current_time()
            await self._connection.flush()
            self._check()
            state.sample(began, asked := trio.current_time())
            if state.has_first_checkpoint:
                await self._drain_at(broker)
            if (answer := await self._ask_any([broker], position, STEP_BYTES)) is None:
                break
            _, held = answer
            await self._store_fetched(held.messages)
            position = held.position
            end = self._replica.log.next_offset
            if not held.more:
                if state.is_first_checkpoint(asked):
                    await self._drain_at(self._requests.own)
                    self._check()
                same_nats = held.nats_server == self._connection.server_name
                state.checkpoint(asked, trio.current_time(), end, same_nats=same_nats)
                state.commit(end)
                if state.is_complete:
                    return True
                await trio.sleep(ALIGNMENT_INTERVAL)
        return False

    async def _store_fetched(self, messages: bytes) -> None:
        """Store a standby's messages in place of this leader's copies, with the awaited ones among those."""
        if not messages:
            return
        await self._connection.flush()  # a publisher's earlier messages may still be on their way here
        self._check()
        recovered: list[tuple[int, bytes]] = []
        self._buffer.recovered = recovered
        self._intake.director.cancel_held(messages)
        self._buffer.recovered = None
        if matches := without_newer(self._buffer.matches(self._stored_position), recovered):
            self._stored_position = matches[-1][1] + 1
        if awaited := self._buffer.take_awaited(self._stored_position):
            messages = b"".join(interleave(recovered, matches, awaited))
        self._intake.director.store_recovered(messages)
        self._check()

    async def _ask_any(
        self, brokers: Sequence[str], position: int, max_bytes: int
    ) -> tuple[str, standby_pb2.Held] | None:
        """Ask replicas in turn, and return the first complete standby with its answer, if there is one."""
        pending = list(brokers)
        deadline = trio.current_time() + MAX_TIMEOUTS * self._timeout
        while True:
            for broker in list(pending):
                held = await self._ask(broker, position, max_bytes)
                if held.complete:
                    return broker, held
                if not held.later:
                    pending.remove(broker)
            if not pending or trio.current_time() >= deadline:
                return None
            await trio.sleep(RETRY_DELAY)
            self._check()

    async def _ask(self, broker: str, position: int, max_bytes: int) -> standby_pb2.Held:
        """Return a replica's answer. Without one, `later` says whether a retry is worthwhile."""
        metadata = self._replica.metadata
        if not metadata.is_candidate(broker) or broker not in self._requests.linked():
            return standby_pb2.Held(later=broker in metadata.isr)  # commits have to wait for it anyway
        question = standby_pb2.Fetch(
            partition=describe(self._intake),
            position=position,
            max_bytes=max_bytes,
            skips=metadata.gaps.skips,
        )
        if not position:  # the standby's log must catch up only before the first fetch
            question.partition.end = self._replica.log.next_offset
        held = await self._requests.ask(broker, FETCH, question, self._timeout)
        self._check()
        return standby_pb2.Held(later=not held.declined) if isinstance(held, NoResponse) else held

    async def _store_own(self) -> None:
        self._standby.prepare_replay()
        while True:
            messages = self._buffer.take(self._buffer.position, STEP_BYTES)
            self._intake.director.store_recovered(messages)
            self._check()
            if len(messages) < STEP_BYTES:
                return
            await trio.lowlevel.checkpoint()
            self._check()
