"""Causes of partition problems."""

from __future__ import annotations

import uuid

import pytest

from liftbridge.core.metadata.model import DurabilitySettings, PartitionRecord, StreamRecord, StreamSettings
from liftbridge.core.metadata.partition_problems import (
    PartitionProblem,
    count_problems,
    problems_of,
    with_problems,
)

WELL = PartitionRecord(0, ("a", "b", "c"), ("a", "b", "c"), "a", 1, 1)


def stream(*partitions: PartitionRecord) -> StreamRecord:
    guarantees = DurabilitySettings(min_isr=2)
    return StreamRecord(
        "orders", "orders", "", uuid.UUID(int=1), 0, StreamSettings(), partitions, False, guarantees
    )


@pytest.mark.parametrize(
    ("changes", "wanted"),
    [
        ({}, set()),
        ({"isr": ("a", "b")}, {PartitionProblem.UNDER_REPLICATED}),
        ({"isr": ("a",), "elr": ("b",)}, {PartitionProblem.UNDER_MIN_ISR, PartitionProblem.UNDER_REPLICATED}),
        ({"isr": (), "leader": ""}, {PartitionProblem.OFFLINE}),
        # Whoever is on the way need not be in sync yet, and who goes need not be any more.
        ({"isr": ("a", "b"), "adding": ("c",)}, {PartitionProblem.MOVING}),
        ({"isr": ("a", "b"), "removing": ("c",)}, {PartitionProblem.MOVING}),
        (
            {"isr": ("a",), "adding": ("c",)},
            {PartitionProblem.MOVING, PartitionProblem.UNDER_MIN_ISR, PartitionProblem.UNDER_REPLICATED},
        ),
        (
            {"isr": ("a",), "paused": True},
            {PartitionProblem.UNDER_MIN_ISR, PartitionProblem.UNDER_REPLICATED},
        ),
        ({"isr": (), "leader": "", "paused": True}, {PartitionProblem.OFFLINE}),
    ],
)
def test_partition_problem_has_its_cause(changes, wanted):
    partition = WELL._replace(**changes)
    assert problems_of(stream(partition), partition) == wanted


def test_healthy_partitions_are_not_listed():
    shrunk = WELL._replace(id=1, isr=("a", "b"))
    offline = WELL._replace(id=2, isr=(), leader="")
    both = [stream(WELL, shrunk, offline), stream(WELL)]
    assert [partition for _, _, partition in with_problems(both)] == [shrunk, offline]
    assert count_problems(both) == {PartitionProblem.UNDER_REPLICATED: 1, PartitionProblem.OFFLINE: 1}


@pytest.mark.parametrize(
    ("changes", "required"),
    [
        ({}, 2),
        ({"replicas": ("a",)}, 1),
        # A replica that is new does not count. One that was in sync may lead, and must not miss a message.
        ({"replicas": ("a", "b"), "isr": ("a",), "adding": ("b",)}, 1),
        ({"replicas": ("a", "b"), "isr": ("a",), "adding": ("b",), "elr": ("b",)}, 2),
        ({"replicas": ("a", "b"), "isr": ("a",), "adding": ("b",), "last_known": ("b",)}, 2),
    ],
)
def test_no_more_in_sync_replicas_are_required_than_exist(changes, required):
    partition = WELL._replace(**changes)
    assert partition.required_isr(DurabilitySettings(min_isr=2)) == required
    commits = PartitionProblem.UNDER_MIN_ISR not in problems_of(stream(partition), partition)
    assert commits == (len(partition.isr) >= required)
