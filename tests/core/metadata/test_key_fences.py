"""A stream becomes keyed only behind the fence behind which its keys were checked."""

import pytest
from metadata_cases import copy_of
from two_brokers import STREAM, apply, cluster

from liftbridge.core.metadata.operations import AddPartitionsOperation, decode
from liftbridge.core.metadata.placement import ReplicaPlacement
from liftbridge.core.metadata.stream_operations import EditStreamOperation, FenceKeysOperation
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.stream_settings import StreamSettings


def fence(state, lifts=0):
    apply(state, FenceKeysOperation("orders", STREAM, lifts))
    return state.stream("orders").key_fence


def make_keyed(state, key_fence):
    edit = EditStreamOperation("orders", STREAM, StreamSettings(keyed=True), key_fence=key_fence)
    apply(state, decode(edit.encode()))


def test_concurrent_edits_share_a_fence():
    state = cluster()
    first, second = fence(state), fence(state)
    assert copy_of(state).stream("orders").refuses_misplaced_keys
    make_keyed(state, first)
    make_keyed(state, second)
    assert (state.stream("orders").settings.keyed, state.stream("orders").key_fence) == (True, 0)


def test_late_operations_of_an_abandoned_edit_change_nothing():
    state = cluster()
    abandoned = fence(state)
    assert fence(state, lifts=abandoned) == 0
    current = fence(state)
    assert fence(state, lifts=abandoned) == current
    with pytest.raises(MetadataError, match="repeat the edit"):
        make_keyed(state, abandoned)


def test_more_partitions_void_the_check():
    state = cluster()
    checked, count = fence(state), len(state.stream("orders").partitions)
    apply(state, AddPartitionsOperation("orders", STREAM, count, (ReplicaPlacement(("a", "b"), "a"),)))
    with pytest.raises(MetadataError, match="repeat the edit"):
        make_keyed(state, checked)
