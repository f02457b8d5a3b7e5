"""Fetches the messages of followed partitions: appends the leader's batches and reports the local position.

Invariants:
- The protocol core (`core/replication/follower.py`) approves every change to the log, and is notified when
  the change is done.
- The fetcher has no fetch session while a thread truncates the log or reads its producers, so nothing is
  appended meanwhile.
- After a gap, it reports no position until it has asked for the producers of the removed messages. Without
  an answer, it refuses their retries if it comes to lead.
- A stopped fetcher starts no further work on the log. The partition's next role must wait for `idle`.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Protocol

import trio

from liftbridge.broker.peers import LinkToLeader
from liftbridge.broker.replication.replica import NatsIntake, ReplicaLog, isolated, key_of
from liftbridge.broker.replication.truncations import TruncationReporter
from liftbridge.core.metadata.model import PartitionKey, PartitionRecord
from liftbridge.core.replication.follower import (
    Action,
    FailReplicaAction,
    FollowerStateMachine,
    ResetLogAction,
    RestartSessionAction,
    TruncateLogAction,
    WaitForMetadataAction,
)
from liftbridge.core.replication.messages import FetchAcceptedResponse, ToFollower
from liftbridge.log import LogError
from liftbridge.log.files import is_disk_full
from liftbridge.native._replication import LinkedPartition, ReplicaFetcherBase

RETRY_DELAY = 0.5
# How often a follower that has more committed messages than its leader checks whether that was repaired.
CONFLICT_RETRY_DELAY = 2.0
# The delay after a full disk, while no commit waits for this replica. Each attempt costs batches, but
# tells the follower what retention has removed.
DISK_FULL_RETRY_DELAY = 5.0
# For how long a leader that has sent no producers is not asked again, even about further gaps.
PRODUCERS_RETRY_DELAY = 10.0

logger = logging.getLogger("liftbridge.replication")


class PartitionReplicator(Protocol):
    """What fetchers need of the class of this name in `replicator.py`."""

    broker: str
    other_appends: int
    truncations: TruncationReporter
    ask_producers: Callable[[str, PartitionKey], Awaitable[bytes | None]]

    @property
    def broker_epoch(self) -> int: ...

    def forget(self, fetcher: ReplicaFetcher) -> None: ...


class ReplicaFetcher(ReplicaFetcherBase):
    """Fetches the messages of one partition, in one leader epoch.

    The base class (`native/replication/fetching.pxi`) receives the leader's messages, appends its batches and
    reports the progress.
    """

    __slots__ = (
        "_answered_at",
        "_broker_epoch",
        "_idle",
        "_producers_due",
        "_rejected",
        "asked",
        "key",
        "leader",
    )

    link: LinkToLeader | None
    machine: FollowerStateMachine
    partition: ReplicaLog
    _server: PartitionReplicator

    def __init__(
        self,
        server: PartitionReplicator,
        partition: ReplicaLog,
        intake: NatsIntake,
        machine: FollowerStateMachine,
        leader: str,
        broker_epoch: int,
    ) -> None:
        super().__init__(server, partition, intake, machine)
        self._broker_epoch = broker_epoch
        self.leader = leader
        self.key = key_of(partition)
        self.asked = trio.current_time()  # when the last session was started
        self._answered_at = self.asked  # when the leader was last found responsive
        self._idle: trio.Event | None = None  # set when the running work on the log ends; otherwise None
        self._producers_due = -math.inf  # when the leader may be asked for its producers again
        # An earlier leader's producers may reach beyond this log, where the new one has other messages.
        partition.log.deduplication.truncate(partition.log.next_offset)
        self._rejected = False  # whether a rejection of the leader's data has been logged

    def follows(self, metadata: PartitionRecord) -> bool:
        """Whether this fetcher is still valid for the partition's new metadata."""
        return (
            not self._stopped
            and metadata.leader == self.leader
            and self._server.broker_epoch == self._broker_epoch
            and self.machine.apply_metadata(metadata)
        )

    def _log_rejection(self, reason: str) -> None:
        """Log a warning the first time that the leader's data cannot be appended."""
        if not self._rejected:
            self._rejected = True
            logger.warning("%s: data of the leader was rejected: %s", self.partition, reason)

    def connected(self, link: LinkToLeader | None) -> None:
        """Restart the fetch session on a new link to the leader. `link` is None if the link was lost."""
        self._use_link(link)
        self.begin()

    def _use_link(self, link: LinkToLeader | None) -> None:
        """Make the leader forget the session on the present link, and use `link` for the next one."""
        if self.link is not None and self._linked is not None:
            self.link.forget(self._linked)
        self.link = None if self._stopped else link
        # `_linked` forms a reference cycle with this fetcher. Clear it, so that the log is freed promptly.
        self._linked = None if self.link is None else LinkedPartition(self.key, self)

    def begin(self) -> None:
        """Start a session with the leader, if possible."""
        if self.link is not None and self._idle is None:
            self._copy_producers()
        if self.link is not None and self._idle is None:
            self.asked = trio.current_time()
            self._send(self.machine.begin())

    @property
    def is_served(self) -> bool:
        """Whether the leader is connected and has accepted this follower."""
        return self.link is not None and self.machine.answered

    def stalled_for(self, now: float) -> float:
        """Return for how many seconds the leader has been unreachable or has not accepted this follower."""
        if self.is_served:
            self._answered_at = now
        return now - self._answered_at

    def send_position(self) -> None:
        """Report the position to the leader, even without progress."""
        self._send(self.machine.position())

    def _act(self, action: Action, message: ToFollower) -> None:
        """Carry out an action other than an append."""
        if isinstance(action, TruncateLogAction | ResetLogAction):
            self._idle = trio.Event()
            self._spawn(partial(self._truncate, action))
        elif isinstance(action, RestartSessionAction):
            if action.reason is not None:
                self._log_rejection(action.reason.value)
            self.begin()
        elif isinstance(action, WaitForMetadataAction):
            if action.retry:
                self._spawn(self._begin_later)
        elif isinstance(action, FailReplicaAction):
            self.partition.role.conflicts(action.offset)
            self._spawn(partial(self._begin_later, CONFLICT_RETRY_DELAY))
        elif isinstance(message, FetchAcceptedResponse):
            self.partition.role.conflicts(None)

    def _reject(self, reason: str) -> None:
        self._log_rejection(reason)
        self._spawn(self._begin_later)

    def _report_failed_append(self, error: Exception) -> None:
        reason = f"the batches cannot be stored: {error}"
        is_full = isinstance(error, OSError) and is_disk_full(error)
        if self.partition.log.failed is not None:
            self.partition.fail(f"the log failed: {error}")
        elif is_full and self._server.broker not in self.partition.metadata.isr:
            self._log_rejection(reason)
            self._answered_at = trio.current_time()
            self.machine.end_session()
            self._use_link(self.link)  # the leader would go on sending the whole backlog
            self._spawn(partial(self._begin_later, DISK_FULL_RETRY_DELAY))
        else:
            self._reject(reason)

    def _spawn(self, task: Callable[[], Awaitable[None]]) -> None:
        """Run a task. An error in it affects this partition only."""

        async def run() -> None:
            with isolated(self.partition):
                await task()

        self.partition.role.spawn(run)

    async def _begin_later(self, delay: float = RETRY_DELAY) -> None:
        await trio.sleep(delay)
        self.begin()

    async def _truncate(self, action: TruncateLogAction | ResetLogAction) -> None:
        """Remove the records that the leader does not have, and begin a new session."""
        assert self._idle is not None
        role = self.partition.role
        self.partition.high_watermark = min(self.partition.high_watermark, action.offset - 1)
        try:
            with trio.CancelScope(shield=True):
                await self._server.truncations.truncate(self.partition, self.leader, action)
            self._asked_removals_end = 0
            self.partition.truncated()
            role.truncated()
        except (OSError, LogError) as error:
            reason = f"the log could not be truncated at offset {action.offset}: {error}"
            if isinstance(error, OSError) and is_disk_full(error):
                reason += "; it keeps a copy of what it removes, so free space on this disk by other means"
            self.partition.fail(reason)
        finally:
            self._idle.set()
            self._idle = None
        self.begin()

    def _copy_producers(self) -> None:
        """Interrupt the session to ask for the producers of removed messages, if there are new ones."""
        removed_end = self.partition.log.deduplication.unsaved_removals_end
        if removed_end <= self._asked_removals_end:
            return
        if self.partition.stream.mirror is not None:
            self._asked_removals_end = removed_end  # its gaps are its source's, and may come all the time
        elif trio.current_time() >= self._producers_due:
            self.machine.end_session()
            self._spawn(partial(self._import_producers, removed_end))
            self._idle = trio.Event()

    async def _import_producers(self, removed_end: int) -> None:
        assert self._idle is not None
        log = self.partition.log
        try:
            content = await self._server.ask_producers(self.leader, self.key)
            table = None
            if content is not None:
                self._asked_removals_end = removed_end
                table = await trio.to_thread.run_sync(log.import_producers, content, removed_end)
            if table is None:
                self._producers_due = trio.current_time() + PRODUCERS_RETRY_DELAY
            elif not self._stopped:
                log.deduplication.take_producers(table)
        except (OSError, LogError) as error:
            self.partition.fail(f"the log could not be read: {error}")
        finally:
            self._idle.set()
            self._idle = None
        self.begin()

    @property
    def is_idle(self) -> bool:
        """Whether no thread works on the log."""
        return self._idle is None

    async def idle(self) -> None:
        """Wait until no thread works on the log."""
        while self._idle is not None:
            await self._idle.wait()

    def end(self) -> None:
        """Stop following this leader in this epoch."""
        self._stopped = True
        self.connected(None)
        self._server.forget(self)
