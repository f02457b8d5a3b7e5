"""Restores can be repeated, and invalid ones are refused."""

from __future__ import annotations

import grpc
import pytest
from calls import TIMEOUT, create, fresh, refused
from harness import Server
from operating import Operator
from servers import metadata

from liftbridge.proto import api_pb2, backup_pb2

Code = grpc.StatusCode
GARBAGE = b"\xff"


def message(offset, value):
    return api_pb2.Message(offset=offset, timestamp=offset, value=value, subject="s").SerializeToString()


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
