"""The record of a partition's gaps loses no period, however its changes are repeated."""

from hypothesis import given
from hypothesis import strategies as st
from metadata_cases import gap_records

from liftbridge.core.metadata.nats_gaps import NO_GAPS, SHOWN_NS, Gap, GapRecord, decode_gaps, encode_gaps


@given(st.lists(gap_records, max_size=6))
def test_each_unreported_period_stays_until_a_reported_gap_contains_it(changes):
    record, waiting = NO_GAPS, []
    for change in changes:
        before, record = record, record.merged(change)
        waiting += filter(None, [change.unreported])
        waiting = [each for each in waiting if not (record.reported and record.reported.contains(each))]
        assert all(record.unreported.contains(each) for each in waiting)
        assert record.skips >= before.skips
        assert record.merged(change) == record


@given(gap_records)
def test_record_survives_its_encoding(record):
    encoded = encode_gaps(record)
    assert (NO_GAPS if encoded is None else decode_gaps(encoded)) == record


def test_report_removes_only_what_it_contains():
    record = GapRecord(unreported=Gap(1, 2)).merged(GapRecord(unreported=Gap(8, 9)))
    assert record.merged(GapRecord(Gap(5, 9, "late"))).unreported == Gap(1, 9)
    assert record.merged(GapRecord(Gap(1, 9, "all"))) == GapRecord(Gap(1, 9, "all"))


def test_later_report_hides_no_recent_one():
    record = GapRecord(Gap(1, 5, "first")).merged(GapRecord(Gap(8, 9, "second")))
    assert record.reported == Gap(1, 9, "second")
    much_later = Gap(SHOWN_NS + 10, SHOWN_NS + 11, "third")
    assert record.merged(GapRecord(much_later)).reported == much_later
