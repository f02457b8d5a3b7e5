"""A member that comes back takes its place at once, and an earlier run of it is fenced."""

from __future__ import annotations

import grpc
import pytest
from calls import TIMEOUT, create, fresh, refused
from harness import Server

from liftbridge.proto import api_pb2

FENCED = grpc.StatusCode.ABORTED
IMPOSSIBLE = grpc.StatusCode.FAILED_PRECONDITION


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    with Server(tmp_path_factory.mktemp("instances"), {"cursors.stream.partitions": 1}) as server:
        yield server.api()
        assert "Traceback" not in server.log


class Run:
    """One run of a consumer."""

    def __init__(self, api, group, stream, instance, consumer="pod-0", replace=True):
        self.api, self.stream, self.instance = api, stream, instance
        self.ids = {"groupId": group, "consumerId": consumer}
        self.epoch = self.join(replace).epoch

    def join(self, replace):
        request = api_pb2.JoinConsumerGroupRequest(
            **self.ids, streams=[self.stream], instance=self.instance, replace=replace
        )
        return self.api.JoinConsumerGroup(request, timeout=TIMEOUT)

    def partitions(self):
        request = api_pb2.FetchConsumerGroupAssignmentsRequest(
            **self.ids, epoch=self.epoch, instance=self.instance
        )
        found = self.api.FetchConsumerGroupAssignments(request, timeout=TIMEOUT)
        return [number for each in found.assignments for number in each.partitions]

    def store(self, offset):
        request = api_pb2.SetCursorRequest(
            stream=self.stream,
            cursorId=f"__group:{self.ids['groupId']}",
            offset=offset,
            instance=self.instance,
        )
        self.api.SetCursor(request, timeout=TIMEOUT)

    def leave(self):
        request = api_pb2.LeaveConsumerGroupRequest(**self.ids, instance=self.instance)
        self.api.LeaveConsumerGroup(request, timeout=TIMEOUT)


def test_new_run_gets_the_partitions_and_the_old_one_is_fenced(api):
    name, group = create(api, partitions=4), fresh("group")
    old = Run(api, group, name, "first")
    other = Run(api, group, name, "another", consumer="pod-1")
    old.epoch = other.epoch
    before = old.partitions()
    old.store(1)
    new = Run(api, group, name, "second")
    assert (new.partitions(), len(before)) == (before, 2)
    for call in (old.partitions, lambda: old.store(2), old.leave):
        with refused(FENCED):
            call()
    with refused(IMPOSSIBLE, "is a member"):
        old.join(replace=False)
    new.store(3)
    new.leave()
    other.epoch = other.join(replace=True).epoch
    assert other.partitions() == [0, 1, 2, 3]


def test_repeated_join_of_one_run_changes_nothing(api):
    """The answer to the first one may have been lost."""
    run = Run(api, fresh("group"), create(api), "first")
    assert run.join(replace=False).epoch == run.epoch


def test_clients_without_instances_are_refused_as_before(api):
    name, group = create(api), fresh("group")
    with refused(IMPOSSIBLE, "is a member"):
        for _ in range(2):
            Run(api, group, name, "", replace=False)
    new = Run(api, group, name, "second")
    old = Run.__new__(Run)
    old.__dict__ = {**new.__dict__, "instance": ""}
    with refused(IMPOSSIBLE, "another run"):
        old.partitions()
    old.store(1)  # it does not say who it is
