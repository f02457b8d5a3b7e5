"""When the files of a former replica may go. The server `a` has the offsets 0 to 9."""

import uuid

import pytest

from liftbridge.core.metadata.broker_operations import (
    FenceBrokerOperation,
    RegisterBrokerOperation,
    UnfenceBrokerOperation,
)
from liftbridge.core.metadata.model import ErasedOffsetList, PartitionRecord
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.replication.verdict import ReadReport, confirmed_by, may_delete, may_replace

HELD = ((0, 10),)
PARTITION = PartitionRecord(0, ("b", "c"), ("b", "c"), "b", leader_epoch=1, epoch=1)
BOTH = {("b", 4): HELD, ("c", 6): HELD}


def cluster(nodes=(1, 2, 3)):
    state = ClusterState()
    for number, (broker, node) in enumerate(zip("abc", nodes, strict=True), 1):
        state.apply(2 * number, RegisterBrokerOperation(broker, uuid.UUID(int=number), node_id=node))
        state.apply(2 * number + 1, UnfenceBrokerOperation(broker, 2 * number))
    return state


@pytest.mark.parametrize(
    ("confirmations", "changes", "expected"),
    [
        ({}, {}, False),
        (BOTH, {}, True),
        (BOTH, {"replicas": ("a", "b", "c")}, False),
        (BOTH, {"isr": ()}, False),
        ({("b", 4): HELD}, {}, False),
        ({("b", 4): HELD}, {"isr": ("b",)}, True),
        ({("b", 1): HELD}, {"isr": ("b",)}, False),  # before a restart
        (BOTH | {("c", 6): ((3, 10),)}, {"purged": 2}, False),
        (BOTH | {("c", 6): ((3, 10),)}, {"purged": 3}, True),
        (BOTH | {("c", 6): ((3, 10),)}, {"erasures": ErasedOffsetList(given_up=((0, 3),))}, True),
    ],
)
def test_every_in_sync_replica_confirms_what_the_cluster_has_not_removed(confirmations, changes, expected):
    assert may_delete(HELD, PARTITION._replace(**changes), confirmations, cluster().brokers, "a") == expected


def test_fenced_broker_and_former_id_of_this_server_are_no_witnesses():
    state = cluster(nodes=(7, 7, 3))
    assert may_replace(PARTITION, state.brokers, "a")
    state.apply(11, FenceBrokerOperation("c", 6))
    assert not may_replace(PARTITION, state.brokers, "a")
    assert not may_delete(HELD, PARTITION, BOTH, state.brokers, "a")


@pytest.mark.parametrize(
    ("damaged", "shared_end", "expected"),
    [
        ((), 10, HELD),
        ((), 8, HELD),  # the last two messages were never committed
        ((), 6, ((0, 6), (8, 10))),
        (((9, 10),), 10, ((0, 9),)),  # the copy may have missed their commit
    ],
)
def test_only_an_uncommitted_end_may_differ(damaged, shared_end, expected):
    assert confirmed_by(ReadReport(0, 10, damaged, shared_end, 0), committed=8) == expected
