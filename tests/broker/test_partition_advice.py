"""The advice of a partition's problems fits their cause."""

from __future__ import annotations

import errno
import os
import uuid
from types import SimpleNamespace

import pytest

from liftbridge.broker.partition_health import log_problem, metadata_problem
from liftbridge.core.metadata.model import PartitionRecord, StreamRecord, StreamSettings
from liftbridge.protocol.conditions import StatusCondition


@pytest.mark.parametrize(
    ("changes", "advice"),
    [
        ({"elr": ("b",)}, "start b"),
        ({"elr": ("a", "b")}, "start a or b"),
        ({"last_known": ("c",)}, "start c"),
        ({}, "liftbridge cluster elect orders --unclean"),
    ],
)
def test_advice_without_leader_names_who_has_the_messages(changes, advice):
    partition = PartitionRecord(0, ("a", "b", "c"), (), "", 1, 1, **changes)
    stream = StreamRecord("orders", "orders", "", uuid.UUID(int=1), 0, StreamSettings(), (partition,))
    problem = metadata_problem(stream, partition)
    assert problem is not None and advice in problem.advice
    assert ("start" in problem.advice) == bool(changes)


@pytest.mark.parametrize(("files", "text"), [(0, "inodes"), (100, "free some space")])
def test_used_up_inodes_are_not_a_lack_of_space(monkeypatch, files, text):
    monkeypatch.setattr(os, "statvfs", lambda path: SimpleNamespace(f_files=1000, f_favail=files))
    error = OSError(errno.ENOSPC, "No space left on device", "/data/streams/x")
    problem = log_problem("the log cannot be opened", error, StatusCondition.LOG_UNREADABLE)
    assert problem.cause is StatusCondition.DISK_FULL
    assert text in str(problem)
    assert ("space" in problem.advice) == bool(files)
