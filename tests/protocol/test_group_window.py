"""The window of a group member, with handlers that have a cost for each batch and for each record."""

import math

import pytest

from liftbridge.protocol.group_window import WorkWindow


def batch_sizes(window, per_batch, per_record, count=40):
    sizes = []
    for _ in range(count):
        sizes.append(size := window.batch_records)
        window.on_commit(size, 1, per_batch + per_record * size)
    return sizes


@pytest.mark.parametrize("per_record", [0.002, 0.02, 0.08, 0.5, 1, 3, 10])
def test_window_holds_a_few_seconds_of_work(per_record):
    window = WorkWindow(60)
    sizes = batch_sizes(window, 0, per_record)
    assert sizes[0] == 1
    assert max(sizes) <= max(2, 1 / per_record)
    assert 1 <= window.max_batches * window.batch_records * per_record <= max(3.01, per_record)


@pytest.mark.parametrize("per_record", [0, 1e-6])
def test_fast_handler_soon_gets_the_full_window(per_record):
    window = WorkWindow(60)
    batch_sizes(window, 0, per_record, count=14)
    assert (window.batch_records, window.max_records) == (1000, 5000)


@pytest.mark.parametrize("per_batch", [0.1, 0.9, 2, 12])
@pytest.mark.parametrize("was_fast", [False, True])
def test_fixed_cost_does_not_keep_batches_small(per_batch, was_fast):
    window = WorkWindow(60)
    batch_sizes(window, 0.001, 1e-5, count=20 * was_fast)
    assert batch_sizes(window, per_batch, 1e-5)[-1] == 1000


def test_window_shrinks_at_the_first_slow_commit():
    window = WorkWindow(60)
    batch_sizes(window, 0, 1e-6)
    window.on_commit(1, 1, 0.25)
    assert window.batch_records == 4


def test_larger_batch_is_not_tried_near_the_timeout():
    assert set(batch_sizes(WorkWindow(60), 0, 40)) == {1}


def test_window_of_the_client_is_kept():
    window = WorkWindow(60, fixed_records=3000)
    assert set(batch_sizes(window, 0, 1)) == {1000}
    assert window.max_records == 3000


def test_commits_that_arrive_together_measure_each_batch():
    window = WorkWindow(60)
    batch_sizes(window, 0, 1e-6)
    window.on_commit(4, 4, 1, has_more=False, commits=4)
    assert (window.batch_records, window.max_batches) == (4, 12)
    assert window.stall_timeout == math.inf


def test_fewer_commits_than_batches_show_a_collecting_client():
    window = WorkWindow(60)
    window.on_commit(4, 4, 1, commits=3)
    assert window.stall_timeout < 60
    assert window.max_batches == 1000


def distant_window():
    window = WorkWindow(60)
    window.on_notice_committed(0.1)
    return window


@pytest.mark.parametrize(("notices", "round_trip"), [([0.001], 0), ([2], 0), ([0.3, 0.1, 0.2], 0.1)])
def test_round_trip_is_that_of_the_fastest_notice(notices, round_trip):
    window = WorkWindow(60)
    for seconds in notices:
        window.on_notice_committed(seconds)
    assert window.round_trip == round_trip


def test_distant_fast_handler_gets_room_for_what_is_in_transit():
    window = distant_window()
    assert batch_sizes(window, 0, 1e-5, count=20)[4] == 1000
    assert 25_000 < window.max_records < 30_000


@pytest.mark.parametrize("per_record", [0.02, 0.5, 3])
def test_distant_slow_handler_holds_a_few_seconds_of_work(per_record):
    window = distant_window()
    assert max(batch_sizes(window, 0, per_record)) <= max(2, 1 / per_record)
    assert window.max_batches * window.batch_records * per_record <= max(3.01, per_record)
