"""Messages restored into a cluster are replicated at their offsets."""

from __future__ import annotations

import pytest
from calls import TIMEOUT, publish
from operating import Operator
from servers import Servers, described, messages, until

from liftbridge.proto import api_pb2

FIRST = 5_000_000_000


@pytest.fixture
def three(tmp_path):
    with Servers(tmp_path, 3) as servers:
        yield servers


def message(offset, value):
    return api_pb2.Message(offset=offset, timestamp=offset, value=value, subject="s").SerializeToString()


def test_restored_messages_are_replicated_at_their_offsets(three):
    api = three.any_api()
    definition = api_pb2.CreateStreamRequest(name="s", subject="s", partitions=1, replicationFactor=5)
    operator = Operator(three[0])
    assert operator.BeginRestore(definition=definition.SerializeToString()).replication_factor == 3
    leader = three.leader_of("s")
    restore = Operator(leader).RestoreMessages
    # Twice, as if the first answer was lost, and with offsets that nobody has.
    for _ in range(2):
        found = restore(stream="s", messages=[message(FIRST, b"a"), message(FIRST + 1, b"b")])
        assert found.next_offset == FIRST + 2
    found = restore(stream="s", messages=[message(FIRST + 1, b"-"), message(FIRST + 10, b"c")])
    assert found.next_offset == FIRST + 11
    assert restore(stream="s", next_offset=FIRST + 20).next_offset == FIRST + 20
    request = api_pb2.SetStreamReadonlyRequest(name="s", readonly=False)
    api.SetStreamReadonly(request, timeout=TIMEOUT)
    until(lambda: len(described(api, "s").isr) == 3)
    leader.kill()
    other = three.leader_of("s")
    assert other is not leader
    assert publish(other.api(), "s", b"new").offset == FIRST + 20
    found = [(each.offset - FIRST, each.value) for each in messages(other.api(), "s", 4)]
    assert found == [(0, b"a"), (1, b"b"), (10, b"c"), (20, b"new")]
    (contents,) = Operator(other).DescribeStreams(streams=["s"]).streams
    assert list(contents.first) == [FIRST]
