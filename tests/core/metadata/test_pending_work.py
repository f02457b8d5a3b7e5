"""The incremental search for pending work finds the same as a search of all partitions."""

from __future__ import annotations

import uuid
from collections import Counter

from hypothesis import given
from hypothesis import strategies as st
from metadata_cases import cluster_histories, copy_of, create, histories, run

from liftbridge.core.metadata import pending_work
from liftbridge.core.metadata import state as state_module
from liftbridge.core.metadata.operations import DeleteStreamOperation
from liftbridge.core.metadata.pending_work import LeaderChangeBacklog
from liftbridge.core.metadata.placement import ReplicaPlacement
from liftbridge.core.metadata.state import ClusterState


def found(work: LeaderChangeBacklog) -> tuple[object, ...]:
    work.update()
    return work.leaderless, work.needing_transfer, work.displaced


@given(histories | cluster_histories, st.sets(st.integers(0, 30), max_size=10), st.integers(0, 30))
def test_incremental_search_equals_full_search(history, missed, snapshot):
    state = ClusterState()
    work = LeaderChangeBacklog(state)
    for number, (_, operation) in enumerate(run(history)):
        if number == snapshot:
            ahead = copy_of(state)
            ahead.apply(ahead.applied_index + 1, operation)
            state.restore(ahead.snapshot())
        else:
            state.apply(state.applied_index + 1, operation)
        if number not in missed:
            assert found(work) == found(LeaderChangeBacklog(state))
            assert not work.update()
    assert found(work) == found(LeaderChangeBacklog(state))
    partitions = [partition for stream in state.streams.values() for partition in stream.partitions]
    in_sync = Counter(broker for partition in partitions for broker in partition.isr)
    assert all(state.in_sync(broker) == in_sync[broker] for broker in state.brokers)


def test_only_changed_streams_are_examined():
    state = ClusterState()
    for number, name in enumerate(("first", "second", "third"), 1):
        state.apply(number, create(name, number))
    assert list(state.changed_since(1)) == [uuid.UUID(int=2), uuid.UUID(int=3)]
    state.apply(4, DeleteStreamOperation("first", uuid.UUID(int=1)))
    assert list(state.changed_since(2)) == [uuid.UUID(int=3), uuid.UUID(int=1)]
    assert not state.changed_since(4)


def test_stream_with_forgotten_deletion_has_no_pending_work(monkeypatch):
    for module in (state_module, pending_work):
        monkeypatch.setattr(module, "DELETED_IDS_KEPT", 2)
    state = ClusterState()
    work = LeaderChangeBacklog(state)

    def apply(operation):
        state.apply(state.applied_index + 1, operation)

    apply(create("displaced", partitions=(ReplicaPlacement(("alpha", "beta"), "beta"),)))
    assert len(found(work)[2]) == 1
    apply(DeleteStreamOperation("displaced", uuid.UUID(int=1)))
    for number in range(2, 5):
        apply(create(number=number))
        apply(DeleteStreamOperation("orders", uuid.UUID(int=number)))
    assert list(state.changed_since(0)) == [uuid.UUID(int=3), uuid.UUID(int=4)]
    assert found(work) == ({}, {}, {})
