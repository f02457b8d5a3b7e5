"""The state machine: preconditions, determinism, snapshots."""

from __future__ import annotations

import uuid

import pytest
from hypothesis import given
from hypothesis import strategies as st
from metadata_cases import BROKERS, cluster_histories, copy_of, create, histories, run

from liftbridge.core.metadata.operations import DeleteStreamOperation, decode
from liftbridge.core.metadata.placement import BrokerLoad, ReplicaPlacement
from liftbridge.core.metadata.state import ClusterState, SnapshotError
from liftbridge.proto import internal_pb2
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason


def replayed(operations, state=None):
    """Apply operations in their stored form at the indices after those of `state`."""
    state = state or ClusterState()
    for operation in operations:
        state.apply(state.applied_index + 1, decode(operation.encode()))
    return state


@given(histories | cluster_histories)
@pytest.mark.slow
def test_replay_equals_snapshot_plus_rest_at_every_prefix(history):
    accepted = run(history)
    operations = [operation for _, operation in accepted]
    whole = replayed(operations)
    for done, (before, _) in enumerate(accepted):
        assert before.snapshot() == replayed(operations[:done]).snapshot()
        rest = replayed(operations[done:], copy_of(before))
        assert rest.snapshot() == whole.snapshot()
        assert list(rest.streams.values()) == list(whole.streams.values())
        assert [rest.load(broker) for broker in BROKERS] == [whole.load(broker) for broker in BROKERS]
        assert list(rest.deleted_ids) == list(whole.deleted_ids)
        assert list(rest.brokers.values()) == list(whole.brokers.values())


@given(histories | cluster_histories)
def test_counts_follow_from_the_streams(history):
    state = replayed([operation for _, operation in run(history)])
    partitions = [partition for stream in state.streams.values() for partition in stream.partitions]
    for broker in BROKERS:
        assert state.load(broker) == BrokerLoad(
            broker,
            sum(broker in partition.replicas for partition in partitions if not partition.paused),
            sum(broker == partition.leader for partition in partitions if not partition.paused),
        )
    for stream in state.streams.values():
        assert state.stream_by_id(stream.stream_id) is stream


@given(histories, st.data())
def test_a_refused_operation_changes_nothing(history, data):
    accepted = run(history)
    state = replayed([operation for _, operation in accepted])
    before = state.snapshot()
    refused = [DeleteStreamOperation("unknown", uuid.UUID(int=1))]
    refused += [create(stream.name, 1000) for stream in state.streams.values()]
    refused += [create("fresh", stream_id=used) for used in state.deleted_ids]
    refused += [DeleteStreamOperation(stream.name, uuid.UUID(int=1000)) for stream in state.streams.values()]
    operation = data.draw(st.sampled_from(refused))
    for attempt in (lambda: state.check(operation), lambda: state.apply(1000, operation)):
        with pytest.raises(MetadataError):
            attempt()
        assert state.snapshot() == before


def test_create_sets_epochs_and_puts_all_replicas_in_sync():
    state = ClusterState()
    placed = (ReplicaPlacement(("alpha", "beta"), "beta"), ReplicaPlacement(("beta",), "beta"))
    stream = state.apply(7, create(partitions=placed))
    assert state.applied_index == 7
    assert state.stream("orders") is stream
    first, second = stream.partitions
    assert (first.id, second.id) == (0, 1)
    assert (first.replicas, first.isr, first.leader) == (("alpha", "beta"), ("alpha", "beta"), "beta")
    assert (first.leader_epoch, first.epoch) == (7, 7)
    assert not first.paused
    assert not first.readonly
    assert not stream.resume_all
    assert state.partition("orders", 1) is second


@pytest.mark.parametrize(
    ("operation", "code"),
    [
        (create("orders", 2), Reason.ALREADY_EXISTS),
        (create("other", 1), Reason.INVALID_ARGUMENT),
        (create("other", 2, partitions=()), Reason.INVALID_ARGUMENT),
        (create("other", 2, partitions=(ReplicaPlacement(("a",), "b"),)), Reason.INVALID_ARGUMENT),
        (
            create("other", 2, partitions=(ReplicaPlacement(("a", "a"), "a"),)),
            Reason.INVALID_ARGUMENT,
        ),
        (create("", 2, subject="x"), Reason.INVALID_ARGUMENT),
        (create("other", 2, subject=""), Reason.INVALID_ARGUMENT),
        (DeleteStreamOperation("other", uuid.UUID(int=1)), Reason.NOT_FOUND),
        (DeleteStreamOperation("orders", uuid.UUID(int=2)), Reason.NOT_FOUND),
    ],
)
def test_invalid_operations_are_refused(operation, code):
    state = ClusterState()
    state.apply(1, create())
    with pytest.raises(MetadataError) as caught:
        state.apply(2, operation)
    assert caught.value.code is code
    assert state.applied_index == 1


def test_recreated_stream_has_another_id():
    state = ClusterState()
    first = state.apply(1, create("orders", 1))
    assert state.apply(2, DeleteStreamOperation("orders", first.stream_id)) == first
    assert state.stream_by_id(first.stream_id) is None
    assert list(state.deleted_ids) == [first.stream_id]
    second = state.apply(3, create("orders", 2))
    assert second.partitions[0].leader_epoch == 3
    with pytest.raises(MetadataError) as caught:
        state.apply(4, DeleteStreamOperation("orders", first.stream_id))
    assert caught.value.code is Reason.NOT_FOUND
    assert state.stream("orders") is second


@pytest.mark.parametrize(
    ("name", "partition", "text"),
    [
        ("other", 0, "No such stream: 'other'"),
        ("orders", 1, "No such partition: 1"),
        ("orders", -1, "No such partition: -1"),
    ],
)
def test_lookup_of_unknown_names_returns_none(name, partition, text):
    state = ClusterState()
    state.apply(1, create())
    with pytest.raises(MetadataError, match=text) as caught:
        state.partition(name, partition)
    assert caught.value.code is Reason.NOT_FOUND


def test_paused_and_readonly_survive_a_snapshot_and_paused_does_not_count():
    state = ClusterState()
    stream = state.apply(1, create(partitions=(ReplicaPlacement(("alpha",), "alpha"),) * 2))
    paused = stream.partitions[0]._replace(paused=True, readonly=True, isr=("alpha",), epoch=9)
    message = internal_pb2.ClusterSnapshot.FromString(state.snapshot())
    message.streams[0].resume_all = True
    stored = message.streams[0].partitions[0]
    stored.paused, stored.readonly, stored.epoch = True, True, 9
    state.restore(message.SerializeToString(deterministic=True))
    assert state.partition("orders", 0) == paused
    assert state.stream("orders").resume_all
    assert state.load("alpha") == BrokerLoad("alpha", 1, 1)
    assert copy_of(state).snapshot() == state.snapshot()


def test_only_the_most_recently_deleted_ids_are_kept(monkeypatch):
    most = 50
    monkeypatch.setattr("liftbridge.core.metadata.state.DELETED_IDS_KEPT", most)
    state = ClusterState()
    index = 0
    for number in range(most + 2):
        state.apply(index + 1, create("orders", number))
        state.apply(index + 2, DeleteStreamOperation("orders", uuid.UUID(int=number)))
        index += 2
    kept = list(state.deleted_ids)
    assert len(kept) == most
    assert kept[0] == uuid.UUID(int=2)
    assert kept[-1] == uuid.UUID(int=most + 1)


@given(st.binary(max_size=100))
def test_restoring_garbage_raises_an_error_and_changes_nothing(data):
    state = ClusterState()
    state.apply(3, create())
    before = state.snapshot()
    with pytest.raises(SnapshotError):
        state.restore(data)
    assert state.snapshot() == before


def test_snapshot_with_newer_version_or_duplicate_stream_is_refused():
    state = ClusterState()
    state.apply(1, create())
    message = internal_pb2.ClusterSnapshot.FromString(state.snapshot())
    message.version = 2
    with pytest.raises(SnapshotError, match="layout version 2"):
        state.restore(message.SerializeToString())
    message.version = 1
    message.streams.append(message.streams[0])
    with pytest.raises(SnapshotError, match="twice"):
        state.restore(message.SerializeToString())


def test_index_of_the_last_deletion_is_kept_per_name():
    state = ClusterState()
    assert state.deletion_of("s") == 0
    deleted = 0
    for number in range(3):
        state = replayed([create("s", number)], state)
        assert copy_of(state).deletion_of("s") == state.deletion_of("s") == deleted
        state = replayed([DeleteStreamOperation("s", uuid.UUID(int=number), noted=True)], state)
        deleted = state.applied_index
        assert copy_of(state).deletion_of("s") == state.deletion_of("s") == deleted
    state = replayed([create("s", 3), DeleteStreamOperation("s", uuid.UUID(int=3))], state)
    assert state.deletion_of("s") == deleted  # an older server has deleted it, and noted nothing


def test_only_the_latest_deleted_names_are_kept(monkeypatch):
    kept = 50
    monkeypatch.setattr("liftbridge.core.metadata.state.DELETIONS_KEPT", kept)
    state = replayed([create("here", 0), DeleteStreamOperation("here", uuid.UUID(int=0), noted=True)])
    state = replayed([create("here", 1)], state)
    since = state.deletion_of("here")
    for number in range(2, kept + 4):
        name = f"s{number}"
        state = replayed(
            [create(name, number), DeleteStreamOperation(name, uuid.UUID(int=number), noted=True)], state
        )
    assert len(internal_pb2.ClusterSnapshot.FromString(state.snapshot()).deletions) == kept
    assert state.deletion_of("s2") == state.deletion_of("s3") == 0 < state.deletion_of("s4")
    assert state.deletion_of("here") == since > 0  # a stream that exists knows it by itself
