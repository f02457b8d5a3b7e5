"""Refusals and invalid responses when replicas ask each other for a range of offsets."""

from __future__ import annotations

import errno
from types import SimpleNamespace

import pytest
from replicas_support import RECORDS, Cluster

from liftbridge.broker.replication import range_transfer
from liftbridge.broker.replication.range_comparison import ReplicaRangeComparator
from liftbridge.broker.replication.range_transfer import (
    READ_RANGE,
    LogRepairRequestHandler,
    RangeRequestRefusedError,
    ask_range,
)
from liftbridge.broker.requests import BYTES, PeerRequest
from liftbridge.proto import internal_pb2


@pytest.fixture
def cluster(tmp_path):
    cluster = Cluster(tmp_path)
    yield cluster
    for replica in cluster.replicas.values():
        replica.log.close()


def fail_to_read(*arguments):
    raise OSError(errno.EIO, "Input/output error")


async def request_range(cluster: Cluster, respond) -> None:
    async def send_bytes(_) -> bytes:
        return respond

    if isinstance(respond, bytes):
        cluster.routers["s1"].serve(PeerRequest(READ_RANGE.name, BYTES, BYTES), send_bytes)
    else:
        cluster.routers["s1"].serve(READ_RANGE, respond)
    await ask_range(cluster.routers["s0"], "s1", cluster.replicas["s0"], 0, 3)


def response(*pieces: dict, **fields) -> bytes:
    return internal_pb2.RangeAnswer(pieces=pieces, **fields).SerializeToString()


@pytest.mark.parametrize(
    ("payload", "reason"),
    [
        (b"\xff", "the answer is unreadable"),
        (response(), "the answer of s1 is empty"),
        (response({"first": 1, "next": 3}), "does not cover the offsets 0 to 2"),
        (response({"first": 0, "next": 3}, size=10), "ends after 0 of 10 bytes"),
    ],
    ids=["undecodable", "empty", "gap", "incomplete"],
)
async def test_invalid_response_is_a_refusal(cluster, payload, reason):
    with pytest.raises(RangeRequestRefusedError, match=reason):
        await request_range(cluster, payload)


async def test_server_without_the_replica_refuses(cluster):
    handler = LogRepairRequestHandler(lambda key: None, lambda *_: None)
    with pytest.raises(RangeRequestRefusedError, match="it has no replica of the partition"):
        await request_range(cluster, handler.answer)


async def test_read_error_is_a_refusal(cluster, monkeypatch):
    monkeypatch.setattr(range_transfer, "read_range", fail_to_read)
    with pytest.raises(RangeRequestRefusedError, match=r"it cannot read the requested offsets.*Input/output"):
        await request_range(cluster, cluster.sources["s1"].answer)


@pytest.mark.parametrize(
    ("fault", "refusal"),
    [
        ("unreachable", None),
        ("behind", "s1 is not in sync"),
        ("damaged", "s1 has damaged messages in that range"),
        ("unreadable", "s1 cannot read the requested offsets"),
    ],
)
async def test_replica_that_cannot_compare_is_not_a_difference(cluster, monkeypatch, fault, refusal):
    refusals, damaged = set(), []

    dispatch = cluster.routers["s1"].dispatch

    async def note_refusal(name: str, payload: bytes) -> bytes:
        answer = await dispatch(name, payload)
        if text := internal_pb2.ComparedRange.FromString(answer).refusal:
            refusals.add(text.partition(":")[0])
        return answer

    cluster.routers["s1"].dispatch = note_refusal
    comparators = {
        name: ReplicaRangeComparator(
            cluster.routers[name],
            lambda key, own=own: own,
            lambda size: None,
            lambda *found: damaged.append(found),
        )
        for name, own in cluster.replicas.items()
    }
    replica = cluster.replicas["s1"]
    if fault == "unreachable":
        cluster.down.add("s1")
    elif fault == "behind":
        replica.readable = False
    elif fault == "damaged":
        cluster.lose("s1", 3)
    elif fault == "unreadable":
        reader = SimpleNamespace(digests=fail_to_read)
        monkeypatch.setattr(replica, "log", SimpleNamespace(start_offset=0, reader=reader))

    assert await comparators["s0"].compare(cluster.replicas["s0"], 0, RECORDS) == []
    assert refusals == ({refusal} if refusal else set())
    assert damaged == ([(replica, 3)] if fault == "damaged" else [])
