"""Leaders and followers on small logs, for tests of one rule each."""

from __future__ import annotations

import itertools
import uuid
from typing import Any

from replica_log import ReplicaLog

from liftbridge.core.metadata.model import DurabilitySettings, PartitionRecord
from liftbridge.core.replication.follower import FollowerStateMachine
from liftbridge.core.replication.leader import LeaderStateMachine
from liftbridge.core.replication.messages import BatchInfo, FetchPosition, ReplicationDataMessage

STREAM = uuid.UUID(int=9)
EPOCH = 5
BROKER_EPOCHS = {"a": 1, "b": 2, "c": 3}


def log_of(*batches: tuple[int, int], start: int = 0) -> ReplicaLog:
    """A synced log with a batch for each (epoch, number of records). 0 records start an epoch."""
    log = ReplicaLog(start)
    for epoch, count in batches:
        log.append(epoch, *(f"{epoch}-{log.next_offset + at}" for at in range(count)))
    log.sync()
    return log


def partition(isr: tuple[str, ...] = ("a", "b", "c"), **changes: Any) -> PartitionRecord:
    """Partition 0 on a, b and c, led by a in epoch 5."""
    values: dict[str, Any] = {
        "id": 0,
        "replicas": ("a", "b", "c"),
        "isr": isr,
        "leader": "a",
        "leader_epoch": EPOCH,
        "epoch": EPOCH,
    }
    return PartitionRecord(**{**values, **changes})


def leader(
    log: ReplicaLog,
    isr: tuple[str, ...] = ("a", "b", "c"),
    *,
    min_isr: int = 2,
    synced: bool = False,
    unclean: bool = False,
    high_watermark: int = -1,
    now: float = 0.0,
    **changes: Any,
) -> LeaderStateMachine:
    """Broker a, leading from where `log` ends; `unclean`: whether the stream allows unclean elections."""
    log.append(EPOCH)
    log.sync()
    return LeaderStateMachine(
        "a",
        STREAM,
        partition(isr, **changes),
        DurabilitySettings(min_isr, unclean, synced),
        log,
        high_watermark=high_watermark,
        broker_epochs=BROKER_EPOCHS,
        max_lag=10.0,
        now=now,
    )


def said(broker: str, next_offset: int, last_epoch: int = EPOCH, **changes: Any) -> FetchPosition:
    """The fetch position of a follower that has everything from offset 0 on its disk."""
    values: dict[str, Any] = {
        "broker": broker,
        "broker_epoch": BROKER_EPOCHS.get(broker, 1),
        "leader_epoch": EPOCH,
        "session": 1,
        "next_offset": next_offset,
        "last_epoch": last_epoch,
        "synced_offset": next_offset,
        "log_start": 0,
    }
    return FetchPosition(**{**values, **changes})


def follower(log: ReplicaLog, *, high_watermark: int = -1, **changes: Any) -> FollowerStateMachine:
    """Broker b, following a, with session 1 begun."""
    machine = FollowerStateMachine(
        "b",
        BROKER_EPOCHS["b"],
        partition(**changes),
        log,
        high_watermark=high_watermark,
        sessions=itertools.count(1),
    )
    machine.begin()
    return machine


def data(*batches: tuple[int, int, int], high_watermark: int = -1, **changes: Any) -> ReplicationDataMessage:
    """What the leader sends: batches of (first, next offset, epoch)."""
    values: dict[str, Any] = {
        "leader_epoch": EPOCH,
        "session": 1,
        "batches": tuple(BatchInfo(*batch, 100) for batch in batches),
        "high_watermark": high_watermark,
        "log_start": 0,
    }
    return ReplicationDataMessage(**{**values, **changes})
