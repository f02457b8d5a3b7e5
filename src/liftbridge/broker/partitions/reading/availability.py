"""Decides whether a replica may be read, and builds the errors that tell a client why not.

A leader may have been deposed without knowing it, and a new one does not know at once which messages are
committed. Neither may send a response that the client would take to be up to date.
"""

from __future__ import annotations

import logging

import trio

from liftbridge.broker.forwarding.errors import CutOffError, not_leader
from liftbridge.broker.partitions.replica import candidacy, following
from liftbridge.broker.partitions.replica.partition import PartitionReplica, ReplicaState
from liftbridge.log import CorruptBatchError, LogClosedError
from liftbridge.native._replication import may_be_read
from liftbridge.net.rpc import RpcFailedError, rpc_error
from liftbridge.protocol.reasons import Reason

# How long a reader waits for a new leader's followers before it is told why it gets nothing. This must exceed
# 5 s, because Python clients give up on calls that keep failing sooner.
ESTABLISH_TIMEOUT = 6.0

_logger = logging.getLogger("liftbridge.subscriptions")


async def confirm_leader(partition: PartitionReplica, *, established: bool = False) -> None:
    """Make sure that a replica which leads has not been deposed. Raises RpcFailedError if that is unknown.

    The replica may learn of its successor meanwhile, so check its state afterwards. With `established`, also
    wait until its high watermark is as high as that of earlier leaders, or fail if it cannot commit.
    """
    replica_log = partition.replica_log
    if partition.cut_off:
        raise unavailable_error(partition)
    if (
        partition.serves_as_leader
        and not await replica_log.services.confirmer.confirm([replica_log])
        and partition.serves_as_leader
    ):
        text = f"this server cannot confirm that it still leads {partition}; try again"
        raise rpc_error(Reason.UNAVAILABLE, text)
    if established and partition.serves_as_leader and not partition.established:
        if len(partition.metadata.isr) < partition.metadata.required_isr(partition.stream.guarantees):
            raise _not_established_error(partition)
        await wait_established(partition)


async def wait_established(partition: PartitionReplica) -> None:
    """Wait until a new leader knows which messages are committed, or stops leading. Raises RpcFailedError.

    Until then it withholds messages that may have been acked, and after a restart all of them.
    """
    with trio.move_on_after(ESTABLISH_TIMEOUT):
        while partition.serves_as_leader and not partition.established:
            if partition.cut_off:
                raise unavailable_error(partition)
            await partition.waiters.wait()
        return
    raise _not_established_error(partition)


def _not_established_error(partition: PartitionReplica) -> RpcFailedError:
    text = (
        f"the new leader of {partition} cannot tell which messages are committed until enough "
        "replicas are in sync; start the servers that `liftbridge cluster status` names"
    )
    return rpc_error(Reason.UNAVAILABLE, text)


def serves_member(partition: PartitionReplica, next_offset: int) -> bool:
    """Return whether a follower may serve a group's member from `next_offset` on, in place of its leader.

    Whatever needs a decision is left to the leader: a gap, which it counts as the group's loss, the end of a
    read-only partition, and whether readers prevent an automatic pause.
    """
    if not (following.follows_closely(partition) and partition.readable) or partition.is_final:
        return False
    settings = partition.settings
    if settings.streams.auto_pause_time and settings.streams.auto_pause_disable_if_subscribers:
        return False
    log = partition.log
    begin = max(log.start_offset, partition.metadata.purged, partition.leader_start)
    return begin <= next_offset <= log.next_offset


def withholds(partition: PartitionReplica, offset: int) -> bool:
    """Whether a leader has this offset, but cannot tell yet whether an earlier leader has committed it."""
    return partition.serves_as_leader and not partition.established and offset < partition.log.next_offset


async def wait_committed(partition: PartitionReplica, offset: int, *, replica: bool) -> None:
    """Wait until an offset is committed on this replica.

    A client may ask for an offset that is not committed here yet, because its publisher was acked under the
    ack policy LEADER, or by a former leader whose high watermark was further ahead.
    """
    while may_be_read(partition, replica=replica):
        if partition.replica_log.high_watermark >= offset:
            return
        await (wait_established(partition) if withholds(partition, offset) else partition.waiters.wait())
    raise unavailable_error(partition)


def unavailable_error(partition: PartitionReplica) -> RpcFailedError:
    """Return the status that explains to a client why this server cannot serve the partition."""
    name = f"partition {partition.metadata.id} of stream {partition.stream.name!r}"
    if partition.state is ReplicaState.DELETED:
        return rpc_error(Reason.STREAM_DELETED, f"stream {partition.stream.name!r} was deleted")
    if partition.cut_off:
        return CutOffError(partition.metadata.leader, f"{name} {partition.cut_off}")
    leader = partition.metadata.leader
    if partition.state in (ReplicaState.FOLLOWING, ReplicaState.MOVED) or (
        partition.state in (ReplicaState.OFFLINE, ReplicaState.OPENING)
        and leader in candidacy.successors(partition.replica_log)
    ):
        return led_elsewhere_error(leader, name)
    if partition.state is ReplicaState.PAUSED:
        return rpc_error(Reason.PARTITION_PAUSED, f"{name} is paused")
    if partition.state is ReplicaState.OFFLINE:
        return rpc_error(Reason.INTERNAL, f"{name} is offline: {partition.offline_reason}")
    return rpc_error(Reason.UNAVAILABLE, f"{name} is {partition.state.value}; try again")


def interruption_error(partition: PartitionReplica) -> RpcFailedError:
    """Return the status that ends a running subscription. It is UNAVAILABLE if the client should resubscribe
    on another server."""
    if not partition.cut_off and (
        partition.state in (ReplicaState.FOLLOWING, ReplicaState.MOVED)
        or (
            partition.state in (ReplicaState.OFFLINE, ReplicaState.OPENING)
            and candidacy.successors(partition.replica_log)
        )
    ):
        name = f"partition {partition.metadata.id} of stream {partition.stream.name!r}"
        return rpc_error(Reason.UNAVAILABLE, f"{name} has another leader now; subscribe again")
    return unavailable_error(partition)


def led_elsewhere_error(leader: str, name: str) -> RpcFailedError:
    """Return the status for a partition that another server leads."""
    who = f"{leader!r} leads" if leader else "nobody leads"
    return not_leader(leader, f"{who} {name}")


def unreadable_error(partition: PartitionReplica, where: str, error: Exception) -> RpcFailedError:
    """Return the status for a failed read."""
    if partition.state not in (ReplicaState.LEADING, ReplicaState.FOLLOWING):
        return interruption_error(partition)
    if isinstance(error, LogClosedError):  # the server is stopping
        return rpc_error(Reason.UNAVAILABLE, f"partition {partition} is closing; try again")
    _logger.error("%s: reading %s failed: %s", partition, where, error)
    if isinstance(error, CorruptBatchError):
        # The log's own advice is to accept the loss, but a server that is down may have an intact copy.
        advice = "Before you accept a loss, start any stopped server that has had a replica"
        failure = rpc_error(Reason.DATA_LOSS, f"the log is damaged {where}: {error}. {advice}")
        if error.first_offset >= 0:
            failure.status.damaged_offsets = error.first_offset, error.next_offset - 1
        return failure
    return rpc_error(Reason.INTERNAL, f"reading {where} failed: {error}")
