"""The task of a replica: it opens the log, leads or follows, retries after a failure, and closes the log.

A role ends at the moment at which the metadata changes (`replica/role_switcher.py`) or the log fails
(`PartitionReplica.take_offline`), so fencing never waits for this task. Ending a role cancels its nursery.
The task then waits for everything that ran in that nursery, and begins the role that the metadata assigns at
that point. Incoming messages do not wake the task.

Invariants:
- Only this task opens and closes the log, and only it begins to lead or to follow.
- An opened log is used only as its verdict allows (`core/replication/verdict.py`).
- A role begins after all tasks of the previous one have ended.
- A failed log is closed and unused before its directory is opened again.
- When the task ends for any reason, the log is closed and no thread is using its directory.
- Messages that were buffered during a leadership transfer are stored by the new leader, or passed on
  to its successor.

Tests: tests/broker/test_partition_health.py, tests/system/clustering/test_deposed_leader.py,
tests/virtual/test_virtual_lost_data.py.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Awaitable, Callable
from functools import partial
from math import inf

import trio

from liftbridge.broker.config import ServerConfig
from liftbridge.broker.partition_health import PartitionHealthProblem, log_problem
from liftbridge.broker.partitions.auto_pause import IdlePartitionPauser, seconds_until_idle
from liftbridge.broker.partitions.copies.copier import NatsCopier
from liftbridge.broker.partitions.intake import intake_events, leader_intake
from liftbridge.broker.partitions.intake.standby_recovery import StandbyRestorer
from liftbridge.broker.partitions.intake.takeover import Takeover
from liftbridge.broker.partitions.maintenance.jobs import MaintenanceJobs
from liftbridge.broker.partitions.replica import candidacy, role_switcher
from liftbridge.broker.partitions.replica.follower_role import FollowerRole
from liftbridge.broker.partitions.replica.leader_role import LeaderRole
from liftbridge.broker.partitions.replica.offline_role import OfflineRole
from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.broker.partitions.replica.replica_log import ReplicaDependencies
from liftbridge.broker.partitions.replica.role import ReplicaRole
from liftbridge.broker.partitions.replica.state import ReplicaEvent, ReplicaState
from liftbridge.broker.partitions.retry_scheduler import ReplicaRetryScheduler
from liftbridge.broker.replication.replica import KEPT_ASIDE, isolated, key_of
from liftbridge.broker.time_slices import TaskPacer
from liftbridge.core.replication.verdict import Duty
from liftbridge.log import MasterKeyring, discard_log
from liftbridge.log.encryption_keys import MasterKeyError
from liftbridge.log.manifest import ManifestEntry
from liftbridge.protocol.conditions import StatusCondition
from liftbridge.util.containment import contained

# How long a leader that closes waits for messages that NATS has already sent to it.
DRAIN_TIMEOUT = 1.0
# How long a retry waits for current metadata before it keeps a log that it could replace.
CATCH_UP_TIMEOUT = 2.0
# Enough threads to overlap the waits for the disk. More of them only compete for the GIL.
MAX_OPENING_LOGS = 6

logger = logging.getLogger("liftbridge.partition")


class ReplicaLifecycle:
    """Opens, runs and closes replicas. Each replica has one task that executes `run`.

    Arguments:
        power_lost: whether the machine may have lost power, and with it unsynced data, since the logs were
            last open.
    """

    def __init__(
        self,
        config: ServerConfig,
        services: ReplicaDependencies,
        jobs: MaintenanceJobs,
        autopause: IdlePartitionPauser,
        restorer: StandbyRestorer,
        copier: NatsCopier,
        wait_current: Callable[[], Awaitable[None]],
        *,
        power_lost: bool,
    ) -> None:
        self._keyring = config.keyring
        self._old_keys_file = config.streams.encryption_old_keys_file
        self._held_messages = services.held_messages
        self._ingest = services.ingest.connection
        self._replicator = services.replicator
        self._repairer = services.repairer
        self._jobs = jobs
        self._autopause = autopause
        self._restorer = restorer
        self._copier = copier
        self._wait_current = wait_current
        self._manifest = services.log_resources.manifest
        self._power_lost = power_lost
        self._retries = ReplicaRetryScheduler()
        self._pacer = TaskPacer()
        self._opening = trio.Semaphore(MAX_OPENING_LOGS)

    async def run(self, partition: PartitionReplica) -> None:
        """Run a replica until `PartitionReplica.stop` or cancellation. Nobody else may use its directory."""
        try:
            async with self._opening:
                if not partition.closing:
                    with isolated(partition.replica_log, "replica"):
                        await self._open(partition)
            while not partition.closing:
                await self._pacer.wait()
                try:
                    if partition.offline_role is not None:
                        await self._back_off(partition, partition.offline_role)
                        await self._retries.retry(partition, partial(self._reopen, partition))
                        continue
                    if partition.is_named_leader:
                        await self._held_messages.finish(key_of(partition))
                    if (role := role_switcher.begin_role(partition)) is not None:
                        async with trio.open_nursery() as role.nursery:
                            if isinstance(role, LeaderRole):
                                with self._copier.copying(partition, role):
                                    await self._lead(partition, role, role.nursery)
                            else:
                                await self._follow(partition, role)
                except Exception as error:
                    partition.replica_log.contain("replica", error)
        finally:
            partition.stop()
            with trio.CancelScope(shield=True):
                await self._pacer.wait()
                await self._close(partition)

    async def _open(self, partition: PartitionReplica) -> bool:
        """Open the log. If that fails, or it must not be used yet, go offline and return False."""
        replica_log = partition.replica_log
        key = key_of(partition)
        broker_epoch = self._replicator.broker_epoch
        is_new = self._manifest.is_intact or 0 < broker_epoch < partition.metadata.epoch
        if (entry := self._manifest.get(key)) is None:
            self._manifest.put(key, entry := ManifestEntry(trusted=is_new))
        # Without its files and a trusted entry, nothing tells what a log has lost. It is replaced with an
        # empty one only when the cluster knows that. Until this server has registered, it cannot tell.
        may_create = entry.trusted or (broker_epoch > 0 and replica_log.verdict.duty is not Duty.WITHDRAW)
        try:
            await replica_log.open_log(
                self._keyring,
                create=may_create,
                power_lost=self._power_lost and not partition.was_opened,
            )
        except Exception as error:  # one bad log must not affect other partitions
            replica_log.report_if_unexpected("replica", error)
            offline = partition.offline_role
            same_disk = offline is not None and offline.problem.cause is StatusCondition.WRITE_FAILED
            cause = StatusCondition.WRITE_FAILED if same_disk else StatusCondition.LOG_UNREADABLE
            partition.take_offline(log_problem(f"the log cannot be opened: {error}", error, cause))
            return False
        partition.was_opened = True
        if replica_log.log.truncated_bytes:
            logger.warning(
                "%s: recovery removed %d unfinished, damaged or outdated bytes; the next offset is %d",
                partition,
                replica_log.log.truncated_bytes,
                replica_log.log.next_offset,
            )
        if partition.is_named_leader and replica_log.verdict.duty is Duty.STEP_DOWN:
            reason = "the end of its log is damaged, so its leader epoch has to end"
            partition.take_offline(
                PartitionHealthProblem(StatusCondition.LOG_UNREADABLE, reason, reads=False)
            )
            return False
        self._repairer.on_opened(partition, replica_log.log.damage)
        return True

    # -- leading and following ---------------------------------------------------------------------------

    async def _lead(self, partition: PartitionReplica, role: LeaderRole, tasks: trio.Nursery) -> None:
        """Take over as leader, then sleep, waking only to retry after a failed write or to pause
        when idle."""
        try:
            await self._take_over(partition, role, tasks)
            while role.nursery is not None:
                if (problem := partition.retried_failure) is not None:
                    with self._retries.delay(partition, problem.cause):
                        await trio.sleep_forever()
                    await self._retries.retry(partition, role.try_to_write)
                elif (seconds := seconds_until_idle(partition)) == inf:
                    await partition.task_wakeup.wait_next()
                elif seconds > 0:
                    with trio.move_on_after(seconds):
                        await partition.task_wakeup.wait_next()
                else:
                    await self._autopause.request(partition)
        finally:
            role.cancel()  # unlike `role.end()`, this lets a closing leader store in-flight messages

    async def _take_over(self, partition: PartitionReplica, role: LeaderRole, tasks: trio.Nursery) -> None:
        """Store what was published before this leadership (`takeover.py`), and become ready."""
        role.commit_stored()
        if partition.subscribes_to_nats:
            takeover = Takeover(partition, role, self._restorer, self._held_messages, self._ingest)
            await tasks.start(takeover.run)
        elif not role.ended:
            leader_intake.lead_without_nats(partition.intake, role.committer)
        if partition.is_resumed and not role.ended:
            # The pause may have outlasted a restart, after which the cleaner needs an interval to get here.
            partition.is_resumed = False
            await self._jobs.cleaner.remove_now(partition)
        if role.ended:
            return
        partition.replica_log.active_at = time.monotonic()
        partition.transition(ReplicaEvent.LEADS)
        if partition.state is ReplicaState.LEADING and partition.subscribes_to_nats:
            text = "%s leads at offset %d on subject %s"
            end = partition.log.next_offset
            subjects = ", ".join(partition.stream.partition_subjects(partition.metadata.id))
            partition.replica_log.services.role_changes.info(text, partition, end, subjects)
        self._set_ready(partition)

    async def _follow(self, partition: PartitionReplica, role: FollowerRole) -> None:
        """Start following, and sleep until the role is cancelled."""
        try:
            self._copier.check_leader(partition.replica_log)
            role.follow()
            self._set_ready(partition)
            while role.nursery is not None:
                await partition.task_wakeup.wait_next()
        finally:
            role.end()  # stop fetching too: a log truncation would need the cancelled nursery

    def _set_ready(self, partition: PartitionReplica) -> None:
        """Let publishers, subscribers and maintenance use a replica whose role has begun."""
        partition.set_ready()
        self._jobs.add(partition)

    # -- failures ----------------------------------------------------------------------------------------

    async def _back_off(self, partition: PartitionReplica, offline: OfflineRole) -> None:
        """Refuse messages until the next retry is due, the cluster has learned of a loss, or the log can be
        replaced by a copy of the leader's."""
        if offline.followers is not None:
            await offline.hand_over()
            candidacy.withdraw(partition.replica_log, lost=offline.is_lost)
        was_replaceable = self._is_replaceable(partition, offline)
        epoch = self._replicator.broker_epoch
        was_candidate = self._may_be_candidate(partition)
        with self._retries.delay(partition, offline.problem.cause):
            while not partition.closing:
                if self._is_replaceable(partition, offline) and not was_replaceable:
                    return
                if offline.is_lost and was_candidate and not self._may_be_candidate(partition):
                    return
                if epoch != self._replicator.broker_epoch:
                    # This server has registered with a new epoch, and the controller rejects proposals with
                    # the old one. So repeat the request to leave the ISR.
                    epoch = self._replicator.broker_epoch
                    candidacy.withdraw(partition.replica_log, lost=offline.is_lost)
                # An offline leader subscribes in order to send negative acks, except in a load-balance group,
                # where NATS should deliver the messages to another stream of the group.
                should_receive = partition.is_named_leader and partition.subscribes_to_nats
                if should_receive:
                    partition.intake.begin_offline_gap()
                if should_receive and not (partition.stream.group or partition.intake.is_subscribed):
                    with trio.CancelScope(shield=True):
                        await partition.intake.subscribe_to_refuse(str(offline.problem))
                else:
                    partition.set_ready()
                    await partition.task_wakeup.wait_next()

    async def _reopen(self, partition: PartitionReplica) -> None:
        """Reopen a failed log, which is the only way to learn what is on disk after a failed fdatasync.

        The partition stays offline if this fails.
        """
        replica_log = partition.replica_log
        offline = partition.offline_role
        assert offline is not None, f"{partition} is opened again without a failure"
        failure = offline.problem
        if failure.cause is StatusCondition.KEY_MISSING:
            await self._read_keys()
        self._repairer.discard(partition)
        await replica_log.discard_log(partial(self._wait_idle, partition))
        if (
            replica_log.outdated
            and not partition.is_named_leader
            and not await self._delete_log(partition, offline)
        ):
            candidacy.withdraw(partition.replica_log, lost=True)
            return
        replica_log.outdated = False
        opened = await self._open(partition)
        if not opened and not (await self._delete_log(partition, offline) and await self._open(partition)):
            candidacy.withdraw(partition.replica_log, lost=offline.is_lost)
            return
        replica_log.on_messages_changed()
        partition.on_reopened()
        end = replica_log.log.next_offset
        logger.warning("%s works again, at offset %d; the problem was: %s", partition, end, failure.reason)

    def _may_be_candidate(self, partition: PartitionReplica) -> bool:
        """Whether an election may rely on the log. Until the server has registered, it cannot tell."""
        return candidacy.is_candidate(partition.replica_log) or not self._replicator.broker_epoch

    def _is_replaceable(self, partition: PartitionReplica, offline: OfflineRole) -> bool:
        """Whether the log is damaged or outdated, and another server has all committed messages."""
        return offline.is_lost and self._replicator.is_replaceable(partition.metadata)

    async def _delete_log(self, partition: PartitionReplica, offline: OfflineRole) -> bool:
        """Delete a replaceable log, so that the replica copies the leader's. Returns False if it is kept."""
        if not self._is_replaceable(partition, offline):
            return False
        with trio.move_on_after(CATCH_UP_TIMEOUT) as timeout:
            await self._wait_current()  # the other servers may have lost their logs since
        if timeout.cancelled_caught or not self._is_replaceable(partition, offline):
            return False
        logger.warning(
            "%s: its log is deleted, and copied again from %s", partition, partition.metadata.leader
        )
        # An old copy may have erased messages that the metadata no longer lists.
        keep = not (partition.replica_log.outdated and partition.metadata.erasures.forgotten)
        discard = partial(discard_log, partition.replica_log.directory, keep=keep)
        self._manifest.remove([key_of(partition)])
        try:
            await trio.to_thread.run_sync(self._manifest.flush_before_deletion)
            if kept := await trio.to_thread.run_sync(discard):
                logger.warning(KEPT_ASIDE, partition, "its old segments", kept)
        except OSError as error:
            logger.error("%s: its log cannot be deleted: %s", partition, error)  # noqa: TRY400
            return False
        return True

    async def _read_keys(self) -> None:
        """Reload the file of old master keys."""
        if self._old_keys_file is not None and self._keyring is not None:
            try:
                self._keyring = await trio.to_thread.run_sync(
                    MasterKeyring.load, os.environ, self._old_keys_file
                )
            except MasterKeyError as error:
                logger.error("the master keys were not reloaded: %s", error)  # noqa: TRY400

    # -- closing -----------------------------------------------------------------------------------------

    async def _close(self, partition: PartitionReplica) -> None:
        """Stop receiving, sync and close the log, and send the last acks.

        A leader can be deposed during any of these steps.
        """
        self._jobs.cleaner.discard(partition)
        self._repairer.discard(partition)
        self._retries.discard(partition)
        with isolated(partition.replica_log, "replica"):
            if partition.leader_role is not None and partition.serves_as_leader:
                with trio.move_on_after(DRAIN_TIMEOUT):
                    await partition.intake.finish()
            if partition.leader_role is not None:
                partition.leader_role.close()
            else:
                partition.replica_log.role.end()
                intake_events.close(partition.intake)
        try:
            await partition.replica_log.close_log()
        except Exception as error:
            partition.replica_log.report_if_unexpected("replica", error)
            if partition.leader_role is not None:
                reason = f"the log could not be closed: {error}"
                partition.take_offline(log_problem(reason, error, StatusCondition.WRITE_FAILED))
            elif partition.offline_role is None:  # an offline replica has already logged its failure
                logger.warning("%s: the log could not be closed: %s", partition, error)
        with contained("replica", partition):
            if partition.leader_role is not None:
                partition.leader_role.on_closed(paused=partition.state is ReplicaState.PAUSED)
            partition.record_commit()
        partition.transition(ReplicaEvent.CLOSED, ReplicaRole())
        if partition.state is ReplicaState.PAUSED:
            partition.replica_log.release()
        partition.closed = True
        partition.set_ready()
        await self._wait_idle(partition)

    async def _wait_idle(self, partition: PartitionReplica) -> None:
        """Wait until no thread works on the log of a partition."""
        await self._jobs.cleaner.wait_idle(partition)
        await self._repairer.wait_idle(partition)
        await self._jobs.eraser.wait_idle(partition)
