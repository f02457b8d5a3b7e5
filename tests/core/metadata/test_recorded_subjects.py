"""The check whether any stream records a NATS subject."""

import uuid
from types import SimpleNamespace

import pytest

from liftbridge.core.metadata.recorded_subjects import RecordedSubjectSet


def stream(subject, partitions=1):
    return SimpleNamespace(
        subjects=(subject,),
        zero_subjects=(),
        shares_subjects=False,
        partitions=(None,) * partitions,
        stream_id=uuid.uuid4(),
    )


@pytest.mark.parametrize(
    ("subject", "recorded"),
    [
        ("orders", True),
        ("orders.1", True),
        ("orders.2", True),
        ("orders.3", False),
        ("orders.0", False),
        ("orders.01", False),
        ("orders.\u0661", False),
        ("orders.eu", False),
        ("order", False),
        ("a.x", True),
        ("a.x.1", True),
        ("a.x.2", False),
        ("a", False),
        ("a.1", True),
        ("b.c", True),
        ("b.c.d", True),
        ("b", False),
        ("c.1", False),
        ("a.*", True),
        ("a.>", False),
        ("*.x", False),
        ("b.*", True),
        ("b.>", True),
        ("b.c.>", True),
        (">", False),
    ],
)
def test_subjects_of_streams_and_partitions_are_recorded(subject, recorded):
    streams = [stream("orders"), stream("orders", 3), stream("a.*", 2), stream("b.>"), stream("c")]
    assert (subject in RecordedSubjectSet(streams)) == recorded


def test_wildcard_stream_covers_all_subjects():
    assert "a.b" in RecordedSubjectSet([stream(">")])
    assert "a" not in RecordedSubjectSet([])
