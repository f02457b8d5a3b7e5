"""The rules for the subjects of a stream, in the state machine."""

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st
from metadata_cases import copy_of, create

from liftbridge.core.metadata import operations
from liftbridge.core.metadata.model import StreamSettings
from liftbridge.core.metadata.recorded_subjects import RecordedSubjectSet
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.metadata.stream_operations import EditStreamOperation
from liftbridge.core.metadata.stream_subjects import check_subjects
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.subjects import matches

SUBJECTS = st.lists(st.sampled_from(["a", "1", "2", "*"]), min_size=1, max_size=3).map(".".join)
MESSAGES = [tokens for size in range(1, 5) for tokens in itertools.product("a12", repeat=size)]


@given(st.lists(SUBJECTS, min_size=2, max_size=4, unique=True), st.integers(1, 3))
def test_subjects_are_refused_if_two_partitions_get_a_message(subjects, partitions):
    def receivers(tokens):
        return {
            number
            for number, subject in itertools.product(range(partitions), subjects)
            if matches((f"{subject}.{number}" if number else subject).split("."), tokens)
        }

    if any(len(receivers(tokens)) > 1 for tokens in MESSAGES):
        with pytest.raises(MetadataError, match="two partitions would store the same message"):
            check_subjects(subjects, partitions, StreamSettings())
    else:
        check_subjects(subjects, partitions, StreamSettings())


def test_subscriptions_of_a_stream_are_limited():
    check_subjects(["a", "b"], 50_000, StreamSettings())
    with pytest.raises(MetadataError, match="more than 100000 NATS subscriptions"):
        check_subjects(["a", "b"], 50_001, StreamSettings())


def test_subjects_survive_the_journal_and_snapshots_and_edits_can_be_repeated():
    state, creation = ClusterState(), create(subject="a", more_subjects=("b", "c.*"))
    edit = EditStreamOperation(
        "orders", creation.stream_id, StreamSettings(), add_subjects=("d",), remove_subjects=("b",)
    )
    for index, operation in enumerate((creation, edit, edit), 1):
        assert operation.level == 4
        state.apply(index, operations.decode(operation.encode()))
    stream = copy_of(state).stream("orders")
    assert stream.subjects == ("a", "c.*", "d")
    recorded = RecordedSubjectSet([stream])
    assert [each in recorded for each in ("a", "b", "c.x", "d")] == [True, False, True, True]
