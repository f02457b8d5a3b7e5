"""The steps by which the replicas of a partition agree to remove its deletions."""

import itertools

import pytest

from liftbridge.core.metadata.deletions import CompactionReport, may_have_missed, next_agreement
from liftbridge.core.metadata.model import DeletionAgreement

RETENTION = 100
NOTHING, WAITING = DeletionAgreement(), DeletionAgreement(clean=7, since_ns=1000)
REMOVED = DeletionAgreement(clean=7, removed=7, expired_ns=1100)


@pytest.mark.parametrize(
    ("before", "deletions_end", "reports", "expected"),
    [
        pytest.param(NOTHING, 0, [(9, 1000), (9, 1000)], None, id="no deletions"),
        pytest.param(NOTHING, 7, [(9, 1000), (6, 1000)], None, id="a replica lags"),
        pytest.param(NOTHING, 7, [(9, 1), (7, 1000)], WAITING, id="a slow clock"),
        pytest.param(WAITING, 9, [(9, 9999), (9, 1099)], None, id="a fast clock"),
        pytest.param(WAITING, 9, [(9, 9999), (7, 1100)], REMOVED, id="later deletions wait"),
        pytest.param(WAITING, 7, [(9, 1100), (2, 1100)], None, id="a replica was repaired"),
        pytest.param(WAITING, 7, [(9, 20), (9, 30)], WAITING._replace(since_ns=30), id="a clock was ahead"),
        pytest.param(REMOVED, 3, [(9, 2000)], REMOVED._replace(since_ns=2000), id="a late expiry"),
    ],
)
def test_step(before, deletions_end, reports, expected):
    reports = list(itertools.starmap(CompactionReport, reports))
    assert (
        next_agreement(before, deletions_end, reports, RETENTION, announced_ns=9999, slowest_ns=1) == expected
    )


@pytest.mark.parametrize(("slowest", "expected"), [(1099, None), (1100, REMOVED)])
def test_other_servers_check_the_clock_of_a_single_replica(slowest, expected):
    reports = [CompactionReport(9, 9999)]
    assert next_agreement(WAITING, 7, reports, RETENTION, announced_ns=9999, slowest_ns=slowest) == expected


@pytest.mark.parametrize("agreed_before", [0, 900])
def test_expired_record_without_its_tombstone_stays(agreed_before):
    before, reports = WAITING._replace(expired_ns=agreed_before), [CompactionReport(9, 1100)] * 2
    step = next_agreement(before, 7, reports, RETENTION, announced_ns=500, slowest_ns=1100)
    assert step == REMOVED._replace(expired_ns=500)


def test_only_a_reader_that_began_early_and_is_still_behind_may_have_missed_a_deletion():
    assert may_have_missed(REMOVED, next_offset=6, clean_at_start=6)
    assert not may_have_missed(REMOVED, next_offset=7, clean_at_start=0)
    assert not may_have_missed(REMOVED, next_offset=0, clean_at_start=7)
    assert not may_have_missed(WAITING, next_offset=0, clean_at_start=0)
