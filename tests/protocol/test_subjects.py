"""Matching of NATS subjects."""

import pytest

from liftbridge.protocol.subjects import covers, has_wildcards, matches


@pytest.mark.parametrize(
    ("pattern", "subject", "matched", "covered"),
    [
        ("a.b", "a.b", True, True),
        ("a.b", "a.c", False, False),
        ("a.*", "a.b", True, True),
        ("a.*", "a", False, False),
        ("a.*", "a.b.c", False, False),
        ("a.>", "a", False, False),
        ("a.>", "a.b.c", True, True),
        ("a.>", "a.>", True, True),
        ("a.b", "a.*", False, False),
        ("a.*", "a.>", True, False),
        ("a*", "ab", False, False),
    ],
)
def test_pattern_matches_subjects_and_covers_patterns(pattern, subject, matched, covered):
    assert matches(pattern.split("."), subject.split(".")) == matched
    assert covers(pattern.split("."), subject.split(".")) == covered


def test_only_whole_tokens_are_wildcards():
    assert has_wildcards(["a", "*"])
    assert has_wildcards([">"])
    assert not has_wildcards(["a*", "b>"])
