"""Which removals the confirmation of an earlier plan covers."""

from dataclasses import replace

import pytest

from liftbridge.admin.streams.removal import Removal

JOBS = "Up to {} of them are unfinished jobs of queue 'q'."
SHOWN = Removal("s", created=1, messages=1000, losses={JOBS: 10})


@pytest.mark.parametrize("is_uncertain", [False, True])
@pytest.mark.parametrize(
    ("change", "is_covered"),
    [
        ({}, True),
        ({"messages": 1100, "losses": {JOBS: 11}}, True),
        ({"messages": 0, "losses": {}, "is_uncertain": False}, True),
        ({"messages": 1101}, False),
        ({"losses": {JOBS: 12}}, False),
        ({"losses": {"Up to {} of them are unread by group 'g'.": 1}}, False),
        ({"created": 2}, False),
    ],
)
def test_each_count_may_grow_by_a_tenth(is_uncertain, change, is_covered):
    shown = replace(SHOWN, is_uncertain=is_uncertain)
    assert shown.covers(replace(shown, **change)) == is_covered


def test_counted_plan_does_not_cover_an_uncounted_loss():
    assert not SHOWN.covers(replace(SHOWN, is_uncertain=True))
