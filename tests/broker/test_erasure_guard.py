"""The answers with which a follower that has neither a lease nor a controller may deliver messages."""

import uuid
from contextlib import nullcontext
from types import SimpleNamespace

import pytest
import trio

from liftbridge.broker.partitions.reading.erasure_guard import ErasureGuard
from liftbridge.broker.requests import NoResponse
from liftbridge.broker.timeouts import FailureDetectionTimeouts
from liftbridge.core.metadata.model import PartitionRecord
from liftbridge.core.replication.lease import PartitionLeaderLease
from liftbridge.net.rpc import RpcFailedError
from liftbridge.proto.internal_pb2 import ErasureCount, SkippedMessage


@pytest.mark.parametrize(
    ("answer", "election_ends", "delivers"),
    [
        (ErasureCount(leads=True), 60, True),
        (ErasureCount(leads=True, count=1), 60, False),
        (ErasureCount(leads=True, purged=1), 60, False),
        (ErasureCount(leads=True, skips=[SkippedMessage(offset=1)]), 60, True),
        (ErasureCount(leads=True, skips=[SkippedMessage(offset=2)]), 60, False),
        (ErasureCount(leads=False), 60, False),
        (NoResponse("it is starting", declined=True), 60, False),
        (NoResponse("it is silent", late=True), 60, False),
        (NoResponse("it is silent", late=True), 3.7, True),
    ],
)
async def test_proofs_of_a_follower(autojump_clock, answer, election_ends, delivers):
    async def ask(*_):
        return answer

    metadata = PartitionRecord(0, ("a", "b"), ("a", "b"), "a", 0, 0)
    stream = SimpleNamespace(stream_id=uuid.UUID(int=1), skips=[("", 0, 1, 0)], partitions=[metadata])
    controller = SimpleNamespace(
        state=SimpleNamespace(stream_by_id=lambda _: stream),
        wait_current=lambda: trio.sleep_until(election_ends),
    )
    requests = SimpleNamespace(ask=ask, serve=lambda *_: None)
    guard = ErasureGuard(controller, requests, PartitionLeaderLease(2), FailureDetectionTimeouts(), None)
    follower = SimpleNamespace(serves_as_leader=False, stream=stream, metadata=metadata)
    with nullcontext() if delivers else pytest.raises(RpcFailedError):
        await guard.confirm(follower)
