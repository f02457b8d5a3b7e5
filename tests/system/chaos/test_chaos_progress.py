"""Outages are measured from the successes of clients, and compared with their limits."""

import pytest

from chaos.progress import ACKS, SUBSCRIBER, Progress, RecoveryTimes, check_outages


def progress(*times):
    made = Progress()
    for time in times:
        made.succeeds("reader", time)
    return made


@pytest.mark.parametrize(
    ("times", "outage"),
    [
        ((10, 11, 17, 18, 20), 6),
        ((17, 11, 20, 18, 10), 6),  # threads may report out of order
        ((1, 14, 17, 20), 4),  # the time before the period does not count
        ((10, 12, 90), 8),  # nor does the time after it
        ((), 10),
    ],
)
def test_outage_is_the_longest_time_without_success_in_the_period(times, outage):
    assert progress(*times).outages(["reader"], 10, 20) == {"reader": outage}


def test_one_stuck_client_is_found_among_working_ones():
    made = progress(*range(41))
    made.succeeds("worker", 5)
    limits = {"reader": 30, "worker": 30}
    assert check_outages(made.outages(limits, 0, 35), limits, "during a pause") == []
    assert check_outages(made.outages(limits, 0, 40), limits, "during a pause") == [
        "during a pause: worker made no progress for 35.0 s, and the limit is 30 s"
    ]


def test_client_that_never_succeeded_is_not_working():
    made = progress(7)
    assert made.all_succeeded_since(["reader"], 7)
    assert not made.all_succeeded_since(["reader"], 8)
    assert not made.all_succeeded_since(["reader", "worker"], 0)


def test_table_has_the_count_and_the_median_and_longest_outage_of_each_fault():
    times = RecoveryTimes()
    for acks, deliveries, jobs in ((3, 4, 5), (9, 6, 12), (4, 5, 5)):
        times.add("kill", {ACKS: acks, SUBSCRIBER: deliveries, "worker": jobs})
    times.add("pause", {ACKS: 1, SUBSCRIBER: 2, "worker": 1})
    assert times.table().splitlines()[2:] == [
        "| kill | 3 | 4.0 s | 9.0 s | 5.0 s | 6.0 s | worker, 12.0 s |",
        "| pause | 1 | 1.0 s | 1.0 s | 2.0 s | 2.0 s | subscriber, 2.0 s |",
    ]
