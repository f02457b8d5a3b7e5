"""Internal streams get replicas when a cluster grows and shrinks."""

from __future__ import annotations

import contextlib

import grpc
import pytest
from calls import TIMEOUT, create
from operating import Operator
from servers import NO_FAILOVER, Servers, described, metadata, until

from liftbridge.proto import api_pb2

OWN = {"__activity": 1, "__cursors": 2}


@pytest.fixture
def one(tmp_path):
    """A server with cursors and events, alone."""
    config = {
        **NO_FAILOVER,
        "cursors.stream.partitions": OWN["__cursors"],
        "cursors.stream.replication.factor": 3,
        "activity.stream.enabled": True,
    }
    with Servers(tmp_path, 1, config) as servers:
        yield servers


def set_cursor(servers: Servers, name: str, offset: int) -> None:
    request = api_pb2.SetCursorRequest(stream="orders", partition=0, cursorId=name, offset=offset)
    until(lambda: answered(servers, "SetCursor", request))


def cursor(servers: Servers, name: str) -> int:
    request = api_pb2.FetchCursorRequest(stream="orders", partition=0, cursorId=name)
    return until(lambda: answered(servers, "FetchCursor", request)).offset


def answered(servers: Servers, method: str, request):
    """The answer of the server that leads the partition with this cursor."""
    for server in servers.running():
        with contextlib.suppress(grpc.RpcError):
            return getattr(server.api(), method)(request, timeout=TIMEOUT)
    return None


def in_sync(api) -> list[int]:
    """How many replicas in sync each partition of the servers' own has, if nothing is amiss with any."""
    found = [described(api, name, each) for name, count in OWN.items() for each in range(count)]
    assert all(set(each.isr) <= set(each.replicas) for each in found)
    return [len(each.isr) for each in found if len(each.isr) == len(each.replicas)]


def test_cursors_and_events_get_replicas_on_new_servers(one):
    api = one[0].api()
    create(api, "orders")
    names = [f"c{number}" for number in range(8)]  # in both partitions
    for offset, name in enumerate(names):
        set_cursor(one, name, offset)
    assert in_sync(api) == [1, 1, 1]
    one.join()
    until(lambda: in_sync(api) == [2, 2, 2])
    one.join()
    until(lambda: in_sync(api) == [3, 3, 3])
    set_cursor(one, names[0], 100)

    one.crash(one[0])
    other = one[1].api()
    assert [cursor(one, name) for name in names] == [100, *range(1, 8)]

    # Two of them are left for good.
    one[0].start()
    until(lambda: in_sync(other) == [3, 3, 3])
    operator = Operator(one[1])
    operator.ReassignPartitions(stream="orders", replication_factor=2)  # else it has one place less
    operator.wait_still()
    operator.RemoveBroker(broker="s0")
    assert one[0].wait_end(60) == 0
    until(lambda: in_sync(other) == [2, 2, 2])
    until(lambda: len(metadata(other).brokers) == 2)
    assert cursor(one, names[0]) == 100
