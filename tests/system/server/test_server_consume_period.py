"""`Consume` tells a group that starts at a time which parts of that period may be missing."""

import queue
import time

import pytest
from calls import TIMEOUT, create, fresh, publish
from harness import Server

from liftbridge.client import sync
from liftbridge.proto import api_pb2
from liftbridge.proto.api_pb2 import ConsumeRequest, ConsumeResponse


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with Server(tmp_path_factory.mktemp("period"), {"cursors.stream.partitions": 1}) as running:
        yield running


def reports_before_records(api, group, stream, since):
    """Join, and leave with the first records uncommitted."""
    start = api_pb2.GroupStart(position=api_pb2.TIMESTAMP, timestamp=since)
    requests = queue.Queue()
    requests.put(ConsumeRequest(open={"groupId": group, "streams": [stream], "start": start}))
    call = api.Consume(iter(requests.get, None), timeout=TIMEOUT)
    reports = []
    while not (response := next(call)).records:
        requests.put(ConsumeRequest(commit=response.id))
        if response.kind == ConsumeResponse.UNCOVERED:
            reports.append(response)
    requests.put(None)
    assert ConsumeResponse.UNCOVERED not in {each.kind for each in call}
    return reports


def test_new_group_is_told_once_what_was_removed_from_its_period(server):
    api = server.api()
    stream, group = create(api, partitions=2), fresh("group")
    since = time.time_ns()
    acks = [publish(api, stream, partition=number) for number in (0, 1, 1, 1)]
    with sync.connect(server.address) as client:
        client.cluster.purge_stream(stream, before_offset={1: 1})
    (report,) = reports_before_records(api, group, stream, since)
    assert (report.stream, report.partition, report.cause) == (stream, 1, "removed")
    assert report.uncoveredSince == since
    assert acks[1].receptionTimestamp <= report.uncoveredUntil <= acks[2].receptionTimestamp
    assert reports_before_records(api, group, stream, since) == []
    assert reports_before_records(api, fresh("group"), stream, acks[3].receptionTimestamp) == []
