"""Lets a leader store the plain NATS messages of an outage: a change of the leader, or a failure of its own.

The leader holds new messages in its standby meanwhile. If the standby is complete, as that of an elected
listener usually is, it has everything. Otherwise the leader first stores what another listener holds. Each
answer of that listener serves as a checkpoint, until the leader's own standby is aligned with it. If nobody
has the messages, the outage is reported as a gap.

Invariants:
- Messages are stored in the order of their arrival, and before all that arrive later.
- The leader gives no checkpoint during an outage, so the listeners forget nothing of it.
- A listener that is slow or briefly unreachable causes no gap.

Tests: tests/virtual/test_virtual_standby.py.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

import trio

from liftbridge.broker.partitions.handover.standby import Outage, Standby
from liftbridge.broker.partitions.replica.leader_role import LeaderRole
from liftbridge.broker.requests import NoResponse, PeerRequest, RequestRouter
from liftbridge.core.replication.standby import USUAL_SKEW, ListenerState
from liftbridge.native._wire import StandbyMode
from liftbridge.net.nats.connection import NatsUnavailableError
from liftbridge.proto import standby_pb2

FETCH = PeerRequest("standby.fetch", standby_pb2.Fetch, standby_pb2.Held)
# How many bytes of messages are fetched or stored at a time. It exceeds what one read from NATS can add.
STEP_BYTES = 4 << 20
# The pause between the checkpoints of an alignment.
ALIGNMENT_INTERVAL = USUAL_SKEW * 1.05
RETRY_DELAY = 0.1


def describe(standby: Standby) -> standby_pb2.Partition:
    """Return the name and the leader epoch of a partition, for a request or an answer."""
    stream, metadata = standby.replica.stream, standby.replica.metadata
    return standby_pb2.Partition(
        stream_id=stream.stream_id.bytes, partition=metadata.id, leader_epoch=metadata.leader_epoch
    )


class _InterruptedError(Exception):
    """The leader has failed again, or its leadership has ended."""


class OutageRecovery:
    """One attempt to end an outage.

    Arguments:
        drain_at: waits until a server has received the messages that are on their way to it.
        timeout: for each answer of a listener.
    """

    def __init__(
        self,
        role: LeaderRole,
        standby: Standby,
        outage: Outage,
        requests: RequestRouter,
        drain_at: Callable[[str], Awaitable[None]],
        timeout: float,
    ) -> None:
        self._role = role
        self._standby = standby
        self._outage = outage
        self._requests = requests
        self._drain_at = drain_at
        self._timeout = timeout
        self._replica, self._buffer = standby.replica, standby.buffer
        self._connection = standby.replica.services.ingest.connection

    async def run(self) -> None:
        """End the outage. It lasts if the leader fails again meanwhile, or cannot tell that it leads."""
        self._buffer.mode = StandbyMode.STANDBY_HOLD_ALL
        first = self._replica.log.next_offset
        try:
            if not self._standby.state.is_complete and self._outage.reason:
                await self._fetch_from_any()
                if not self._standby.state.is_complete and self._may_be_deposed():
                    return  # a successor may have stored everything, so there may be no gap
            await self._store_own()
        except (_InterruptedError, NatsUnavailableError):
            return
        self._end()
        if count := self._replica.log.next_offset - first:
            self._replica.services.role_changes.info("%s has stored %d held messages", self._replica, count)

    def _may_be_deposed(self) -> bool:
        now, lease = trio.current_time(), self._replica.services.replicator.lease
        return now >= lease.until and self._replica.followed_at < now - self._timeout

    def _check(self) -> None:
        if self._standby.outage is not self._outage or self._role.ended:
            raise _InterruptedError

    async def _fetch_from_any(self) -> None:
        brokers = sorted(set(self._replica.metadata.replicas) - {self._requests.own})
        while (answer := await self._ask_any(brokers, 0, 0)) is not None:
            broker, _ = answer
            if await self._fetch_from(broker):
                return
            brokers.remove(broker)

    async def _fetch_from(self, broker: str) -> bool:
        """Store what a listener holds until the own standby is complete. Returns whether it is."""
        if self._outage.has_silent_link:  # which would keep a share of the messages, or deliver them late
            self._role.subscribe_anew(self._standby)
        state = self._standby.state = ListenerState(self._buffer)
        position, evicted = 0, self._buffer.evicted
        self._standby.repetitions += 1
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
            self._role.note_recovered(held.messages)
            self._role.store_recovered(held.messages)
            self._check()
            position, end = held.position, self._replica.log.next_offset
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

    async def _ask_any(
        self, brokers: Sequence[str], position: int, max_bytes: int
    ) -> tuple[str, standby_pb2.Held] | None:
        """Ask replicas in turn, and return the first complete listener with its answer, if there is one."""
        pending = list(brokers)
        deadline = trio.current_time() + self._standby.listener_timeout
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
            partition=describe(self._standby), position=position, max_bytes=max_bytes
        )
        if not position:  # later records are of messages before the position
            question.partition.end = self._replica.log.next_offset
        held = await self._requests.ask(broker, FETCH, question, self._timeout)
        self._check()
        return standby_pb2.Held(later=not held.declined) if isinstance(held, NoResponse) else held

    async def _store_own(self) -> None:
        self._standby.prepare_replay()
        while True:
            messages = self._buffer.take(self._buffer.position, STEP_BYTES)
            self._role.store_recovered(messages)
            self._check()
            if len(messages) < STEP_BYTES:
                return
            await trio.lowlevel.checkpoint()
            self._check()

    def _end(self) -> None:
        standby, outage = self._standby, self._outage
        standby.outage, self._buffer.mode = None, StandbyMode.STANDBY_LEAD
        if self._replica.metadata.readonly:
            cause = "it was made readonly meanwhile"
        elif standby.state.is_complete:
            return
        elif self._buffer.evicted:
            cause = "no replica has held them all; raise nats.standby.max.bytes"
        else:
            cause = "no other replica was listening"
        if outage.reason:
            # Without an alignment, a record that waits for its message may be of one that was never heard.
            self._buffer.forget_records(self._buffer.position)
            standby.repetitions += 1  # so that listeners forget what could only be stored out of order
            standby.report_gap(outage.since, self._replica.services.clock(), f"{outage.reason}, and {cause}")
