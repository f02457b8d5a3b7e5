"""Messages restored into a cluster are replicated at their offsets, and invalid restores are refused."""

from __future__ import annotations

import grpc
import pytest
from calls import TIMEOUT, create, fresh, publish, refused
from harness import Server
from operating import Operator
from servers import NO_FAILOVER, Servers, described, messages, metadata, until

from liftbridge.proto import api_pb2, backup_pb2

Code = grpc.StatusCode
GARBAGE = b"\xff"
FIRST = 5_000_000_000


@pytest.fixture
def three(tmp_path):
    with Servers(tmp_path, 3, NO_FAILOVER) as servers:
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
    three.crash(leader)
    other = three.leader_of("s")
    assert other is not leader
    assert publish(other.api(), "s", b"new").offset == FIRST + 20
    found = [(each.offset - FIRST, each.value) for each in messages(other.api(), "s", 4)]
    assert found == [(0, b"a"), (1, b"b"), (10, b"c"), (20, b"new")]
    (contents,) = Operator(other).DescribeStreams(streams=["s"]).streams
    assert list(contents.first) == [FIRST]


@pytest.fixture(scope="module")
def single(tmp_path_factory):
    with Server(tmp_path_factory.mktemp("single")) as server:
        yield server


def begin(operator, name, restore_id=b""):
    """Begin a restore, and return the fields that identify it in later calls."""
    restore_id = restore_id or name.encode().ljust(16)
    definition = api_pb2.CreateStreamRequest(name=name, subject=name, partitions=1, replicationFactor=1)
    operator.BeginRestore(definition=definition.SerializeToString(), restore_id=restore_id)
    return {"stream": name, "restore_id": restore_id}


def test_invalid_definition_creates_no_stream(single):
    operator, name = Operator(single), fresh()
    with refused(Code.INVALID_ARGUMENT, "description of the stream cannot be decoded"):
        operator.PlanRestore(stream=name, description=GARBAGE)
    with refused(Code.INVALID_ARGUMENT, "is not a CreateStreamRequest"):
        operator.BeginRestore(definition=GARBAGE)
    with refused(Code.INVALID_ARGUMENT, "must have 16 bytes, not 5"):
        begin(operator, name, b"short")
    assert metadata(single.api(), name).streamMetadata[0].error


def test_internal_streams_are_neither_exported_nor_restored(single):
    operator = Operator(single)
    with refused(Code.INVALID_ARGUMENT, "belongs to the servers"):
        operator.ExportStream(stream="__cursors")
    with refused(Code.INVALID_ARGUMENT, "cannot be restored"):
        operator.RestoreMessages(stream="__cursors", messages=[message(0, b"a")])


def test_repeated_begin_keeps_the_restored_messages(single):
    operator = Operator(single)
    restore = begin(operator, fresh())
    operator.RestoreMessages(messages=[message(3, b"a")], **restore)
    begin(operator, restore["stream"])
    assert operator.RestoreMessages(**restore).next_offset == 4


def test_invalid_messages_and_state_are_not_restored(single):
    operator = Operator(single)
    restore = begin(operator, fresh())
    with refused(Code.INVALID_ARGUMENT, "a message to restore cannot be decoded"):
        operator.RestoreMessages(messages=[GARBAGE], **restore)
    with refused(Code.INVALID_ARGUMENT, "offsets must ascend"):
        operator.RestoreMessages(messages=[message(2, b"a"), message(2, b"b")], **restore)
    with refused(Code.NOT_FOUND):
        operator.RestoreMessages(partition=1, messages=[message(0, b"a")], **restore)
    with refused(Code.INVALID_ARGUMENT, "the state cannot be decoded"):
        operator.RestoreState(state=[GARBAGE], **restore)
    with refused(Code.NOT_FOUND):
        operator.RestoreState(
            state=[backup_pb2.State(partition=1, erasures={}).SerializeToString()], **restore
        )
    assert operator.RestoreMessages(**restore).next_offset == 0


def test_writable_stream_takes_no_restored_data(single):
    operator, api = Operator(single), single.api()
    with refused(Code.ABORTED, "accepts messages"):
        operator.RestoreMessages(stream=create(api), messages=[message(0, b"a")])
    restore = begin(operator, name := fresh())
    api.SetStreamReadonly(api_pb2.SetStreamReadonlyRequest(name=name, readonly=False), timeout=TIMEOUT)
    with refused(Code.ABORTED, "has ended"):
        operator.RestoreState(**restore)


def test_restore_resumes_a_paused_partition(single):
    operator = Operator(single)
    begin(operator, name := fresh())
    single.api().PauseStream(api_pb2.PauseStreamRequest(name=name), timeout=TIMEOUT)
    assert operator.RestoreMessages(stream=name, messages=[message(7, b"a")]).next_offset == 8
