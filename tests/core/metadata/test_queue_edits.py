"""The settings that operators give to queues, in the metadata."""

import uuid

import pytest
from metadata_cases import copy_of, create

from liftbridge.core.metadata.operations import decode
from liftbridge.core.metadata.queue_edits import edits_towards
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.metadata.stream_operations import EditQueueOperation
from liftbridge.proto import backup_pb2, cluster_pb2, internal_pb2
from liftbridge.protocol.feature_levels import FeatureLevel
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.queue_settings import QUEUE_FIELDS, QueueSettings


def act(state, operation):
    state.apply(state.applied_index + 1, decode(operation.encode()))
    return dict(copy_of(state).stream("s").queues)


def edit(group="g", reset=(), **settings):
    return EditQueueOperation("s", uuid.UUID(int=1), group, QueueSettings(**settings), reset)


@pytest.fixture
def state():
    state = ClusterState()
    act(state, create("s"))
    return state


def test_edits_add_up_and_a_group_without_settings_has_no_entry(state):
    act(state, edit(max_deliver=3))
    assert act(state, edit(ordered=False)) == {"g": QueueSettings(max_deliver=3, ordered=False)}
    assert act(state, edit(reset=("max_deliver", "ordered"))) == {}
    assert edit().level > FeatureLevel.MINIMUM


@pytest.mark.parametrize(
    "operation",
    [edit(""), edit(max_deliver=0), edit(reset=("colour",)), edit(reset=("ordered",), ordered=True)],
)
def test_invalid_edit_is_refused(state, operation):
    with pytest.raises(MetadataError):
        act(state, operation)


def test_mirror_reaches_the_settings_of_its_source(state):
    act(state, edit("gone", ordered=True))
    act(state, edit("g", max_deliver=3))
    wanted = {"g": QueueSettings(retry_delay_ms=5), "new": QueueSettings(ordered=True)}
    assert [act(state, each) for each in edits_towards(state.stream("s"), wanted)][-1] == wanted
    assert not list(edits_towards(state.stream("s"), wanted))


@pytest.mark.parametrize("module", [backup_pb2, cluster_pb2, internal_pb2])
def test_messages_have_the_declared_fields(module):
    assert list(module.QueueSettings.DESCRIPTOR.fields_by_name) == ["group", *QUEUE_FIELDS]
