"""The session of this server: the heartbeats that it sends, and the lease that it gets for them.

Each server, including the controller itself, sends a heartbeat to the controller (`sessions.py`) twice a
second. It says whether the server takes leaderships, and whether it is leaving. The response renews the
server's lease, which lets it lead partitions without further confirmation (`core/replication/lease.py`).

Invariants:
- A lease starts at the time at which the heartbeat was sent. The server must also have applied everything
  that the controller had applied when it answered. Otherwise it might not know that it was fenced.
- A restarted server becomes active only when each of its replicas in an ISR is proven complete or has left
  the ISR. Otherwise it could be elected before the leader notices that its disk has lost data.

Tests: tests/virtual/test_virtual_sessions.py.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from functools import partial
from itertools import islice

import trio

from liftbridge.broker.cluster.health.sessions import HEARTBEAT, BrokerSessionManager
from liftbridge.broker.cluster.local_partitions import LocalPartitions
from liftbridge.broker.cluster.registration import BrokerRegistrationTask
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.metadata.forwarding import BrokerRequestSender
from liftbridge.broker.metadata.raft_node import NotRaftLeaderError
from liftbridge.broker.periodic import next_check
from liftbridge.broker.requests import NoResponse
from liftbridge.broker.timeouts import FailureDetectionTimeouts
from liftbridge.core.metadata.comparison import LogEndPosition
from liftbridge.core.metadata.health import HealthEvent, HealthState, ServerHealth
from liftbridge.core.metadata.model import PartitionKey
from liftbridge.core.metadata.operation_format import decode_key, encode_key
from liftbridge.core.replication.lease import PartitionLeaderLease
from liftbridge.proto import internal_pb2

# After a restart, how often a server checks whether its replicas in the ISR are known to have all committed
# messages. It cannot become active before that.
PROOF_POLL_INTERVAL = 0.05
# The maximum number of partitions with a stalled leader that one heartbeat reports. Any others are reported
# after these partitions have new leaders.
STALLED_PER_HEARTBEAT = 1024


class HeartbeatSender:
    """Keeps the session of this server. Call `run`.

    Attributes:
        wait_reason: why the controller does not accept this server yet. Empty when it does.
        heartbeat_seconds: how long the controller took to answer the last heartbeat.
    """

    def __init__(
        self,
        controller: MetadataController,
        sessions: BrokerSessionManager,
        registration: BrokerRegistrationTask,
        links: BrokerRequestSender,
        lease: PartitionLeaderLease,
        health: ServerHealth,
        partitions: LocalPartitions,
        timeouts: FailureDetectionTimeouts,
    ) -> None:
        self._controller = controller
        self._consensus = controller.consensus
        self._sessions = sessions
        self._registration = registration
        self._links = links
        self._lease = lease
        self._health = health
        self._partitions = partitions
        self._timeouts = timeouts
        self._requested_log_ends: Collection[PartitionKey] = ()
        self.wait_reason = ""
        self.heartbeat_seconds = 0.0

    @property
    def active(self) -> bool:
        """Whether this server is registered and not fenced."""
        return self._registration.epoch is not None and self._controller.state.registry.alive(
            self._controller.broker
        )

    @property
    def _is_leaving(self) -> bool:
        return HealthState.LEAVING in self._health.states

    @property
    def has_left(self) -> bool:
        """Whether the controller has fenced this stopping server and reassigned its leaderships."""
        return self._is_leaving and not self._controller.state.registry.alive(self._controller.broker)

    async def wait_active(self) -> None:
        """Wait until this server is active."""
        await self._controller.wait_until(lambda: self.active)

    async def leave(self) -> None:
        """Ask the controller to move what this stopping server still leads, and wait until it is fenced."""
        self._health.transition(HealthEvent.LEAVE)
        self._sessions.heartbeat_due.set()
        await self._controller.wait_until(lambda: self.has_left)

    async def run(self) -> None:
        """Send heartbeats until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                self._sessions.heartbeat_due = trio.Event()
                if self.active or self._is_leaving or self._partitions.are_proven_complete():
                    await self._send_heartbeat(nursery)
                    interval = self._timeouts.heartbeat_interval
                else:
                    interval = PROOF_POLL_INTERVAL
                with trio.move_on_at(next_check(interval)):
                    await self._sessions.heartbeat_due.wait()

    async def _send_heartbeat(self, nursery: trio.Nursery) -> None:
        epoch = self._registration.epoch
        if epoch is None or not self._health.duties.sends_heartbeats:
            return
        self._lease.set_broker_epoch(epoch)
        sent_at = trio.current_time()
        request = internal_pb2.Heartbeat(
            broker=self._controller.broker,
            broker_epoch=epoch,
            leaving=self._is_leaving,
            yielding=not self._health.duties.takes_leaderships,
            stalled=[
                internal_pb2.StalledLeader(partition=encode_key(replica), **stall._asdict())
                for replica, stall in islice(
                    self._partitions.stalled_leaders().items(), STALLED_PER_HEARTBEAT
                )
            ],
            positions=[
                _encode_position(*item)
                for item in self._partitions.positions(self._requested_log_ends).items()
            ],
        )
        self._requested_log_ends = ()
        response = await self._ask_controller(request)
        self.heartbeat_seconds = trio.current_time() - sent_at
        if isinstance(response, NoResponse) or response.not_controller:
            return
        if response.confirmed:
            # The controller's own disk may lag behind the commit index.
            nursery.start_soon(
                self._renew_lease, epoch, sent_at, max(response.applied, self._consensus.core.commit)
            )
        self.wait_reason = response.reason
        if response.wanted:
            self._requested_log_ends = list(map(decode_key, response.wanted))
            if self._partitions.positions(self._requested_log_ends):
                self._sessions.heartbeat_due.set()

    async def _renew_lease(self, epoch: int, sent_at: float, index: int) -> None:
        """Renew the lease for a confirmed heartbeat, once this server has applied the entry at `index`."""
        with trio.move_on_at(sent_at + self._timeouts.lease), suppress(NotRaftLeaderError):
            await self._consensus.wait_applied(index)
            self._lease.renew(epoch, sent_at)

    async def _ask_controller(
        self, heartbeat: internal_pb2.Heartbeat
    ) -> internal_pb2.HeartbeatAnswer | NoResponse:
        leader = self._consensus.core.leader
        seconds = self._timeouts.heartbeat_response
        if HealthState.HANDING_OVER in self._health.states:
            # Without its journal, this server does not learn of a new controller, which would fence it.
            async with trio.open_nursery() as nursery:
                for voter in self._consensus.core.members.voters - {self._consensus.core.node_id}:
                    nursery.start_soon(HEARTBEAT.send, partial(self._links.ask, voter), heartbeat, seconds)
        if leader is not None and leader != self._consensus.core.node_id:
            # The controller is addressed by its Raft node, because the metadata may not name it yet.
            return await HEARTBEAT.send(partial(self._links.ask, leader), heartbeat, seconds)
        with trio.move_on_after(seconds):
            return await self._sessions.answer_heartbeat(heartbeat)
        return NoResponse("a majority has not confirmed this controller", late=True)


def _encode_position(replica: PartitionKey, position: LogEndPosition) -> internal_pb2.ReplicaPosition:
    return internal_pb2.ReplicaPosition(
        replica=encode_key(replica),
        last_epoch=position.last_epoch,
        next_offset=position.next_offset,
        synced_offset=position.synced_offset,
        lost=position.lost,
        damaged=position.damaged,
        awaits=int(position.doubtful),
    )
