"""Registers this broker in the metadata, at every start and whenever its record is lost.

A registration identifies the process, states how the previous one ended, and lists the broker's addresses.
The index of its log entry is the broker epoch, which distinguishes this process from earlier ones. The record
can be lost when a cluster is restored from a copy, or when another process registers under the same id. The
broker then registers again. It also repeats its registration, which keeps the epoch, when the record has the
wrong machine or fitness, and while it is impaired and could give up more of its work.

Invariants:
- The record belongs to this process, or `epoch` is None. Without an epoch, the broker neither leads nor
  follows partitions.
- The lease is suspended before a registration that gives up work is sent, and until this broker has applied
  it or has recovered. Only this task suspends it.

Some brokers can never register: those with a version that the cluster no longer supports, and those that were
removed. They should stop, and `refusal_reason` has the reason. A removed broker may return with an empty data
directory or replaced metadata.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace

import trio

from liftbridge.broker.events import AutoResetEvent
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.periodic import next_check
from liftbridge.core.metadata.broker_operations import Impairment, RegisterBrokerOperation, ShutdownKind
from liftbridge.core.metadata.features import IMPAIRMENTS_LEVEL, TOPOLOGY_LEVEL
from liftbridge.core.metadata.impairments import can_step_aside
from liftbridge.core.replication.lease import PartitionLeaderLease
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason
from liftbridge.util.backoff import ExponentialBackoff

logger = logging.getLogger("liftbridge.cluster")

# At startup, the first attempts usually fail only because the links to other servers are not open yet.
FIRST_RETRY_DELAY = 0.05
MAX_RETRY_DELAY = 0.5
POLL_INTERVAL = 0.5


class BrokerRegistrationTask:
    """Registers this broker with `record`, and with the fitness that `is_unfit` returns. Call `run`.

    Attributes:
        refusal_reason: why this broker can never register, and the remedy. Empty while that is not known.
        wait_reason: why it is not registered yet. Empty when it is.
    """

    def __init__(
        self,
        controller: MetadataController,
        record: RegisterBrokerOperation,
        is_unfit: Callable[[], bool],
        lease: PartitionLeaderLease,
    ) -> None:
        self._lease = lease
        self._controller = controller
        self._record = record
        self._is_unfit = is_unfit
        self.refusal_reason = self.wait_reason = ""
        self._changed = AutoResetEvent()
        self._checked_index = 0  # up to which this broker is known to have nothing to give up

    @property
    def epoch(self) -> int | None:
        """The broker epoch of this process. None while it is not registered."""
        record = self._controller.state.brokers.get(self._record.broker)
        if record is None or record.incarnation != self._record.incarnation:
            return None
        return record.epoch

    def set_impairment(self, impairment: Impairment) -> None:
        if impairment is not self._record.impairment:
            self._record = replace(self._record, impairment=impairment)
            self._changed.set()

    def is_stepping_aside(self) -> bool:
        """Whether the cluster is about to take work from this broker, or has done so unknown to it."""
        state = self._controller.state
        own = self._record.broker
        if not (self._record.impairment and state.in_effect(IMPAIRMENTS_LEVEL)):
            return False
        if state.registry.impairment(own) is not self._record.impairment:
            return True
        if self._checked_index != state.applied_index:
            if can_step_aside(own, state.streams.values(), state.registry):
                return True
            self._checked_index = state.applied_index
        return False

    def _needs_registration(self) -> bool:
        """Whether this process has no record, or one that is out of date."""
        if self.epoch is None or self.is_stepping_aside():
            return True
        state = self._controller.state
        record = state.brokers[self._record.broker]
        is_current = (record.machine, record.unfit) == (self._record.machine, self._is_unfit())
        has_recovered = bool(record.impairment) and not self._record.impairment
        return state.in_effect(TOPOLOGY_LEVEL) and (has_recovered or not is_current)

    async def run(self) -> None:
        """Keep this broker registered until cancelled."""
        backoff = ExponentialBackoff(FIRST_RETRY_DELAY, MAX_RETRY_DELAY)
        while True:
            self._lease.set_suspended(is_suspended=self.is_stepping_aside())
            if self._needs_registration():
                record = replace(self._record, unfit=self._is_unfit())
                try:
                    await self._controller.register(record, is_update=self.epoch is not None)
                except MetadataError as error:
                    if error.code is Reason.FAILED_PRECONDITION:
                        if self._record.ended is ShutdownKind.LOST and not self._record.returns:
                            self._record = replace(self._record, returns=True)
                            continue
                        self.refusal_reason = error.text
                    self.wait_reason = error.text
                else:
                    self.wait_reason = ""
                    # The registration succeeded, but `epoch` stays None until this server has applied it. Use
                    # the longest delay, to avoid registering again in the meantime.
                    backoff = ExponentialBackoff(MAX_RETRY_DELAY, MAX_RETRY_DELAY)
                await self._controller.wait_until(
                    lambda: not self._needs_registration(), backoff.next_delay()
                )
            else:
                with trio.move_on_at(next_check(POLL_INTERVAL)):
                    await self._changed.wait()
