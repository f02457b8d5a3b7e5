"""Skipped messages in the metadata: their scope, their limit, and what ends them."""

import uuid

import pytest
from metadata_cases import copy_of, create

from liftbridge.core.metadata.operations import DeleteStreamOperation, decode
from liftbridge.core.metadata.placement import ReplicaPlacement
from liftbridge.core.metadata.recovery import recovered_state
from liftbridge.core.metadata.skips import MAX_SKIPS
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.metadata.stream_operations import ClearSkipsOperation, SkipMessageOperation
from liftbridge.protocol.metadata_errors import MetadataError

ID = uuid.UUID(int=1)


def act(state, operation):
    state.apply(state.applied_index + 1, decode(operation.encode()))


def skip(state, group, partition, offset):
    act(state, SkipMessageOperation("s", ID, group, partition, offset, leader_epoch=1))


def skipped(state):
    return [copy_of(state).skipped_offsets(group, "s", partition) for group in "gh" for partition in (0, 1)]


@pytest.fixture
def state():
    state = ClusterState()
    act(state, create("s", partitions=(ReplicaPlacement(("alpha",), "alpha"),) * 2))
    for arguments in ("g", 0, 7), ("g", 0, 3), ("g", 0, 7), ("g", 1, 4), ("h", 0, 5):
        skip(state, *arguments)
    return state


def test_skips_end_by_partition_by_group_and_with_their_stream(state):
    assert skipped(state) == [(3, 7), (4,), (5,), ()]
    act(state, ClearSkipsOperation("s", ID, "g", (0,)))
    assert skipped(state) == [(), (4,), (5,), ()]
    act(state, ClearSkipsOperation("s", ID, "g"))
    assert skipped(state) == [(), (), (5,), ()]
    act(state, DeleteStreamOperation("s", ID))
    act(state, create("s", 2))
    assert not any(skipped(state))


def test_group_with_the_most_skips_loses_its_oldest_at_the_limit(state):
    for offset in range(MAX_SKIPS):
        skip(state, "h", 1, offset)
    assert skipped(state) == [(3, 7), (4,), (), tuple(range(3, MAX_SKIPS))]


def test_skips_end_when_other_messages_may_get_their_offsets(state):
    recovered = recovered_state(state, "alpha", uuid.UUID(int=9), 1, {})
    assert not any(skipped(recovered))
    with pytest.raises(MetadataError, match="unclean election"):
        skip(recovered, "g", 0, 7)


@pytest.mark.parametrize(
    "arguments", [("", 0, 0), ("g" * 257, 0, 0), ("g", 2, 0), ("g", -1, 0), ("g", 0, -1)]
)
def test_invalid_skip_is_refused(state, arguments):
    with pytest.raises(MetadataError):
        skip(state, *arguments)
