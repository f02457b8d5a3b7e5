"""Registers this server in the metadata, at every start and whenever its record is lost.

A registration identifies the process, states how the previous one ended, and lists the server's addresses.
The index of its log entry is the broker epoch, which distinguishes this process from earlier ones. The record
can be lost when a cluster is restored from a copy, or when another process registers under the same id. The
server then registers again. It also repeats its registration, which keeps the epoch, when the record has the
wrong machine, fitness or impairment, and while it is impaired and could leave more ISRs.

Invariants:
- The record belongs to this process, or `epoch` is None. Without an epoch, the server neither leads nor
  follows partitions.
- `epoch` is also None until this server has applied `FeatureLevel.MINIMUM` (`minimum_level.py`).
- No registration takes a leadership from this process, which has to hand over what it has acked.

Some servers can never register: those with a version that the cluster no longer supports, and those that were
removed. They should stop, and `refusal_reason` has the reason. A removed server may return with an empty data
directory or replaced metadata.
"""

from __future__ import annotations

from dataclasses import replace

import trio

from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.periodic import next_check
from liftbridge.core.metadata.broker_operations import RegisterBrokerOperation, ShutdownKind
from liftbridge.core.metadata.health import HealthState, ServerHealth
from liftbridge.core.metadata.impairments import can_leave_an_isr
from liftbridge.protocol.feature_levels import FeatureLevel
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason
from liftbridge.util.backoff import ExponentialBackoff
from liftbridge.util.wakeup import Wakeup

# At startup, the first attempts usually fail only because the links to other servers are not open yet.
FIRST_RETRY_DELAY = 0.05
MAX_RETRY_DELAY = 0.5
POLL_INTERVAL = 0.5


class BrokerRegistrationTask:
    """Registers this server with `record`, and with the fitness and the impairment in `health`. Call `run`.

    Attributes:
        refusal_reason: why this server can never register, and the remedy. Empty while that is not known.
        wait_reason: why it is not registered yet. Empty when it is.
    """

    def __init__(
        self,
        controller: MetadataController,
        record: RegisterBrokerOperation,
        health: ServerHealth,
    ) -> None:
        self._controller = controller
        self._record = record
        self._health = health
        self.refusal_reason = self.wait_reason = ""
        self._changed = Wakeup()
        self._checked_index = 0  # up to which this server is known to have no ISR to leave

    @property
    def epoch(self) -> int | None:
        """The broker epoch of this process. None while it is not registered."""
        state = self._controller.state
        record = state.brokers.get(self._record.broker)
        if record is None or record.incarnation != self._record.incarnation:
            return None
        return record.epoch if state.in_effect(FeatureLevel.MINIMUM) else None

    def update_soon(self) -> None:
        """Compare the record with this server's health now, instead of at the next poll."""
        self._changed.set()

    def _is_unfit(self) -> bool:
        return HealthState.UNFIT in self._health.states

    def is_impairment_pending(self) -> bool:
        """Whether the record has another impairment than it should, or this server could leave more ISRs."""
        state = self._controller.state
        own = self._record.broker
        impairment = self._health.impairment
        if state.registry.impairment(own) is not impairment:
            return True
        if impairment and self._checked_index != state.applied_index:
            if can_leave_an_isr(own, state.streams.values(), state.registry):
                return True
            self._checked_index = state.applied_index
        return False

    def _needs_registration(self) -> bool:
        """Whether this process has no record, or one that is out of date."""
        if self.epoch is None or self.is_impairment_pending():
            return True
        state = self._controller.state
        record = state.brokers[self._record.broker]
        return (record.machine, record.unfit) != (self._record.machine, self._is_unfit())

    async def run(self) -> None:
        """Keep this server registered until cancelled."""
        backoff = ExponentialBackoff(FIRST_RETRY_DELAY, MAX_RETRY_DELAY)
        while True:
            if self._needs_registration():
                record = replace(self._record, unfit=self._is_unfit(), impairment=self._health.impairment)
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
