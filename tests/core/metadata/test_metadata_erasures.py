"""What the metadata remembers of erased messages."""

from __future__ import annotations

import uuid
from types import SimpleNamespace

import pytest
from metadata_cases import copy_of
from two_brokers import STREAM, apply, cluster

from liftbridge.core.metadata.broker_operations import RegisterBrokerOperation
from liftbridge.core.metadata.erasures import (
    EARLIER_OFFSET,
    ERASED_ID,
    ERASED_KEY,
    KEPT,
    MAX_REMEMBERED,
    WHOLE_KEY,
    erased_keys,
    has_room_for_keys,
    revision,
    unrecorded_keys,
)
from liftbridge.core.metadata.model import ErasedOffsetList
from liftbridge.core.metadata.stream_operations import EraseMessagesOperation, GiveUpOffsetsOperation
from liftbridge.protocol.feature_levels import FeatureLevel
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason


def erase(state, offsets, confirmed=0, by=("a", "b")):
    epoch = state.partition("orders", 1).leader_epoch
    apply(state, EraseMessagesOperation("orders", STREAM, 1, tuple(offsets), epoch, confirmed, by))
    return state.partition("orders", 1).erasures


def test_offsets_are_given_up_only_in_the_leader_epoch_that_lost_them():
    state = cluster()
    epoch = state.partition("orders", 1).leader_epoch
    for first, following in ((5, 8), (2, 3), (7, 9), (7, 9)):
        apply(state, GiveUpOffsetsOperation("orders", STREAM, 1, first, following, epoch))
    assert erase(state, [1]) == ErasedOffsetList((1,), end=9, given_up=((2, 3), (5, 9)))
    assert copy_of(state).streams == state.streams
    with pytest.raises(MetadataError, match="has had an election since"):
        apply(state, GiveUpOffsetsOperation("orders", STREAM, 1, 20, 30, epoch + 1))


def test_repeated_erasure_changes_nothing():
    state = cluster()
    erase(state, [9, 3])
    assert erase(state, [3, 5]) == erase(state, [3, 5]) == ErasedOffsetList((9, 3, 5), 0, 10)
    assert copy_of(state).streams == state.streams
    assert state.partition("orders", 0).erasures == ErasedOffsetList()


def test_confirmed_erasures_are_forgotten_except_the_latest():
    state = cluster()
    for first in range(20_000, 0, -500):
        found = erase(state, range(first, first + 500), confirmed=20_000 - first)
        assert len(found.offsets) <= KEPT
    assert found == ErasedOffsetList((*range(1000, 1500), *range(500, 1000)), 19_000, 20_500)
    assert copy_of(state).streams == state.streams


def test_ids_are_kept_as_long_as_their_erasures():
    state, known = cluster(), ERASED_ID.pack(3, 1, 2, 3)
    epoch = state.partition("orders", 1).leader_epoch
    operation = EraseMessagesOperation(
        "orders", STREAM, 1, (3, 4), epoch, ids=(known, ERASED_ID.pack(9, 1, 2, 3), b"?")
    )
    assert operation.level == FeatureLevel.ERASED_IDS
    apply(state, operation)
    assert erase(state, [5]).ids == (known,)
    assert copy_of(state).streams == state.streams
    assert erase(state, range(10, 10 + KEPT), confirmed=3).ids == ()


def test_nothing_is_forgotten_that_a_replica_has_not_confirmed():
    state = cluster()
    erase(state, range(1000))
    assert len(erase(state, range(1000, 2000), confirmed=1000, by=("a",)).offsets) == MAX_REMEMBERED
    with pytest.raises(MetadataError, match="start or remove the servers") as refusal:
        erase(state, [2000])
    assert refusal.value.code is Reason.RESOURCE_EXHAUSTED
    assert erase(state, [2000], confirmed=3).offsets[0] == 3


def test_broker_of_the_last_release_refuses_erasures():
    state = cluster()
    apply(state, RegisterBrokerOperation("old", uuid.UUID(int=7), feature_level=3))
    with pytest.raises(MetadataError, match="broker 'old' runs a version"):
        erase(state, [1])


def erase_with_history(state, offsets=(), confirmed=0, **fields):
    epoch = state.partition("orders", 1).leader_epoch
    operation = EraseMessagesOperation(
        "orders", STREAM, 1, tuple(offsets), epoch, confirmed, ("a", "b"), keeps_earlier=True, **fields
    )
    assert operation.level == FeatureLevel.ERASURE_HISTORY
    apply(state, operation)
    assert copy_of(state).streams == state.streams
    return state.partition("orders", 1).erasures


def test_forgotten_erasures_and_their_keys_stay_on_record():
    state = cluster()
    erase(state, range(1000))
    erase(state, range(1000, 1500), confirmed=1000)  # as an older server does
    erase_with_history(state, range(1500, 2500), 1500, keys=(ERASED_KEY.pack(1500, 7, 8),))
    found = erase(state, range(2500, 3500), confirmed=2500)
    assert [offset for (offset,) in EARLIER_OFFSET.iter_unpack(found.earlier)] == list(range(500, 2500))
    assert (found.forgotten, found.keys, erased_keys(found)) == (2500, (), WHOLE_KEY.pack(1500, 7, 8, 0))


@pytest.mark.parametrize(("partitions", "expected"), [(0, True), (511, True), (512, False)])
def test_record_of_keys_is_limited_for_the_whole_cluster(partitions, expected):
    partition = SimpleNamespace(erasures=ErasedOffsetList(whole_keys=bytes(1 << 20)))
    assert has_room_for_keys([SimpleNamespace(partitions=[partition])] * partitions) is expected


@pytest.mark.parametrize("last", [-1, 41])
def test_key_is_erased_without_a_message(last):
    state, key = cluster(), WHOLE_KEY.pack(last, 7, 8, 99)
    found = erase_with_history(state, whole_keys=key)
    assert (
        found == erase_with_history(state, whole_keys=key) == ErasedOffsetList(end=last + 1, whole_keys=key)
    )
    later = erase_with_history(state, whole_keys=WHOLE_KEY.pack(50, 7, 8, 100))
    assert erased_keys(later) == key + WHOLE_KEY.pack(50, 7, 8, 100)
    assert (revision(found), revision(later)) == (1, 2)


@pytest.mark.parametrize("keys", [b"?", WHOLE_KEY.pack(-2, 1, 1, 1), WHOLE_KEY.pack(2**63 - 1, 1, 1, 1)])
def test_malformed_keys_are_refused(keys):
    with pytest.raises(MetadataError, match="malformed"):
        erase_with_history(cluster(), whole_keys=keys)


@pytest.mark.parametrize("count", [1, 8, 9])
def test_recorded_keys_are_recognized_only_at_the_start_of_an_entry(count):
    record = bytes(range(64))
    new = [record[start : start + WHOLE_KEY.size] for start in range(1, count + 1)]
    erasures = ErasedOffsetList(whole_keys=record)
    assert unrecorded_keys(erasures, b"".join(new)) == b"".join(new)
    assert unrecorded_keys(erasures, b"".join([record[32:], *new[1:], *new[1:]])) == b"".join(new[1:])
