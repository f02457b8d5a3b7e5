"""The rate limit for data sent to replicas outside the ISR."""

from __future__ import annotations

import pytest

from liftbridge.broker.replication.fill_rate import MAX_UNSTORED_BYTES, CatchUpThrottle, CatchUpWindow


@pytest.mark.parametrize("size", [10, 300, 5000])
def test_sent_bytes_keep_the_rate(size):
    rate, now, sent = CatchUpThrottle(1000), 100.0, 0
    while now < 200:
        if (delay := rate.delay(now)) > 0:
            now += delay
        rate.sent(size, now)
        sent += size
    assert 1000 * 100 - size <= sent <= 1000 * 100.1 + 2 * size


def test_idle_time_saves_up_little():
    rate = CatchUpThrottle(1000)
    rate.sent(20, 50.0)
    assert rate.delay(50.0) <= 0
    rate.sent(100, 50.0)
    assert rate.delay(50.0) == pytest.approx(0.1)


def test_rate_without_limit_has_no_delay():
    rate = CatchUpThrottle(0)
    rate.sent(1 << 40, 1.0)
    assert rate.delay(1.0) <= 0


@pytest.mark.parametrize(
    ("led_rate", "follows", "expected"),
    [(0, False, 1000), (0, True, 125), (10, False, 142.5), (400, False, 825), (900, False, 1000)],
)
def test_a_full_window_yields_to_new_messages_but_two_followers_still_catch_up(led_rate, follows, expected):
    rate, now, sent = CatchUpThrottle(1000_000), 0.0, 0
    while now < 10:
        rate.observe(int(led_rate * 1000 * now), sent * follows, now)
        rate.sent(1000, now)
        sent += 1
        now += max(rate.delay(now, MAX_UNSTORED_BYTES), 0)
    assert sent / now == pytest.approx(expected, rel=0.02)


def test_open_window_gets_the_whole_rate_of_a_busy_server_and_leaves_no_debt():
    rate, now = CatchUpThrottle(1000), 0.0
    for appends in range(1000):
        rate.observe(0, appends, now)
        rate.sent(10, now)
        now += max(rate.delay(now, MAX_UNSTORED_BYTES - 1), 0)
    assert now == pytest.approx(10, rel=0.01)
    assert rate.delay(now, MAX_UNSTORED_BYTES) == pytest.approx(0.07)


def test_window_is_released_by_confirmations_and_by_the_end_of_a_session():
    window = CatchUpWindow()
    for key, next_offset, size in ("a", 5, 1), ("a", 9, 10), ("b", 2, 100):
        window.sent(key, next_offset, size)
    window.confirm("a", 8)
    window.confirm("in sync", 8)
    assert window.size == 110
    window.forget("a")
    window.confirm("a", 9)
    assert window.size == 100
