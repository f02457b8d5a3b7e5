"""Pause, resume and readonly in the state machine."""

from __future__ import annotations

import uuid

import pytest
from hypothesis import given
from metadata_cases import copy_of, create, histories, run

from liftbridge.core.metadata.model import NEVER, FirstAndLatestChangeTimes, PartitionRecord
from liftbridge.core.metadata.operations import (
    DeleteStreamOperation,
    PauseStreamOperation,
    ResumeStreamOperation,
    SetStreamReadonlyOperation,
    decode,
)
from liftbridge.core.metadata.placement import BrokerLoad, ReplicaPlacement
from liftbridge.core.metadata.state import ClusterState
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason

ID = uuid.UUID(int=1)
THREE = (ReplicaPlacement(("alpha",), "alpha"),) * 3


def pause(
    *partitions: int, resume_all: bool = False, at: int = 10, stream_id: uuid.UUID = ID
) -> PauseStreamOperation:
    return PauseStreamOperation("orders", stream_id, partitions, resume_all, at)


def resume(*partitions: int, at: int = 10, stream_id: uuid.UUID = ID) -> ResumeStreamOperation:
    return ResumeStreamOperation("orders", stream_id, partitions, at)


def readonly(
    *partitions: int, value: bool = True, at: int = 10, stream_id: uuid.UUID = ID
) -> SetStreamReadonlyOperation:
    return SetStreamReadonlyOperation("orders", stream_id, partitions, value, at)


def after(*operations) -> ClusterState:
    state = ClusterState()
    for operation in (create(partitions=THREE), *operations):
        state.apply(state.applied_index + 1, operation)
    return state


def flags(state: ClusterState) -> list[tuple[bool, bool]]:
    return [(partition.paused, partition.readonly) for partition in state.stream("orders").partitions]


def test_pause_without_partitions_pauses_all():
    assert flags(after(pause(1))) == [(False, False), (True, False), (False, False)]
    assert flags(after(pause(2, 0, 2))) == [(True, False), (False, False), (True, False)]
    assert flags(after(pause())) == [(True, False)] * 3
    assert flags(after(pause(), resume(0, 2))) == [(False, False), (True, False), (False, False)]
    assert flags(after(pause(), resume())) == [(False, False)] * 3
    assert flags(after(pause(0), readonly(), readonly(1, value=False))) == [
        (True, True),
        (False, False),
        (False, True),
    ]


def test_paused_partitions_do_not_count_as_load():
    state = after(pause(0, 1))
    assert state.load("alpha") == BrokerLoad("alpha", 1, 1)
    state.apply(3, pause(0))
    assert state.load("alpha") == BrokerLoad("alpha", 1, 1)
    state.apply(4, resume())
    assert state.load("alpha") == BrokerLoad("alpha", 3, 3)
    state.apply(5, pause())
    state.apply(6, DeleteStreamOperation("orders", ID))
    assert state.load("alpha") == BrokerLoad("alpha", 0, 0)


def test_pause_sets_resume_all_and_resume_clears_it():
    state = after(pause(0, resume_all=True))
    assert state.stream("orders").resume_all
    assert copy_of(state).stream("orders").resume_all
    state.apply(3, readonly())
    assert state.stream("orders").resume_all
    state.apply(4, pause(1))
    assert not state.stream("orders").resume_all
    state.apply(5, pause(1, resume_all=True))
    assert state.stream("orders").resume_all
    state.apply(6, resume(1))
    assert not state.stream("orders").resume_all


def test_first_and_latest_time_of_changes_are_kept():
    state = after(pause(0, at=10), pause(0, at=20), readonly(0, at=25))
    first, second, _ = state.stream("orders").partitions
    assert (first.pause_times, first.readonly_times) == (
        FirstAndLatestChangeTimes(10, 10),
        FirstAndLatestChangeTimes(25, 25),
    )
    assert (second.pause_times, second.readonly_times) == (NEVER, NEVER)
    for operation in (resume(at=30), readonly(0, value=False, at=40), readonly(value=False, at=50)):
        state.apply(state.applied_index + 1, operation)
    for restored in (state, copy_of(state)):
        first, second, _ = restored.stream("orders").partitions
        assert (first.pause_times, first.readonly_times) == (
            FirstAndLatestChangeTimes(10, 30),
            FirstAndLatestChangeTimes(25, 40),
        )
        assert (second.pause_times, second.readonly_times) == (NEVER, NEVER)


def test_operation_without_effect_keeps_the_partition():
    state = after(pause(0), readonly(1))
    before = state.stream("orders").partitions
    for operation in (pause(0, at=99), resume(1, 2, at=99), readonly(1, at=99)):
        state.apply(state.applied_index + 1, operation)
    assert all(now is then for now, then in zip(state.stream("orders").partitions, before, strict=True))


@pytest.mark.parametrize("make", [pause, resume, readonly])
@pytest.mark.parametrize("partitions", [(3,), (-1,), (0, 7)])
def test_one_unknown_partition_refuses_the_whole_operation(make, partitions):
    state = after()
    before = state.snapshot()
    with pytest.raises(MetadataError, match=f"No such partition: {partitions[-1]} of") as caught:
        state.apply(2, make(*partitions))
    assert caught.value.code is Reason.NOT_FOUND
    assert state.snapshot() == before


@pytest.mark.parametrize("make", [pause, resume, readonly])
def test_late_operation_does_not_affect_a_recreated_stream(make):
    state = after(DeleteStreamOperation("orders", ID), create("orders", 2))
    with pytest.raises(MetadataError, match="No such stream: 'orders'") as caught:
        state.apply(4, make(0))
    assert caught.value.code is Reason.NOT_FOUND
    state.apply(4, make(0, stream_id=uuid.UUID(int=2)))


@given(histories)
def test_other_operations_do_not_pause_partitions(history):
    for before, operation in run(history):
        after_it = copy_of(before)
        after_it.apply(before.applied_index + 1, decode(operation.encode()))
        for name in before.streams.keys() & after_it.streams.keys():
            old, new = before.stream(name), after_it.stream(name)
            if old.stream_id != new.stream_id:
                continue
            touched = isinstance(
                operation, PauseStreamOperation | ResumeStreamOperation | SetStreamReadonlyOperation
            )
            if not touched or operation.name != name:
                assert new.resume_all == old.resume_all
                # There may be more of them now.
                assert [what_was_set(now) for now in new.partitions[: len(old.partitions)]] == [
                    what_was_set(then) for then in old.partitions
                ]
                continue
            for then, now in zip(old.partitions, new.partitions, strict=True):
                if operation.partitions and then.id not in operation.partitions:
                    assert now == then
                assert but_for_what_was_set(now) == but_for_what_was_set(then)
                if now.paused != then.paused:
                    assert isinstance(operation, PauseStreamOperation) == now.paused
                if now.readonly != then.readonly:
                    assert isinstance(operation, SetStreamReadonlyOperation)


def what_was_set(
    partition: PartitionRecord,
) -> tuple[bool, bool, FirstAndLatestChangeTimes, FirstAndLatestChangeTimes]:
    return partition.paused, partition.readonly, partition.pause_times, partition.readonly_times


def but_for_what_was_set(partition: PartitionRecord) -> PartitionRecord:
    return partition._replace(epoch=0, paused=False, readonly=False, pause_times=NEVER, readonly_times=NEVER)


def test_encoded_pause_operations_do_not_change():
    assert pause(0, 2, resume_all=True, at=5).encode().hex() == (
        "080110031a220a066f72646572731210000000000000000000000000000000011a02000220012805"
    )
    assert resume(1, at=5).encode().hex() == (
        "080110041a1f0a066f72646572731210000000000000000000000000000000011a01012005"
    )
    assert readonly(at=5).encode().hex() == (
        "080110051a1e0a066f726465727312100000000000000000000000000000000120012805"
    )
