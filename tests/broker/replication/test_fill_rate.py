"""The rate limit for data sent to replicas outside the ISR."""

from __future__ import annotations

import pytest

from liftbridge.broker.replication.fill_rate import CatchUpThrottle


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
def test_the_backlog_yields_to_new_messages_but_two_followers_still_catch_up(led_rate, follows, expected):
    rate, now, sent = CatchUpThrottle(1000_000), 0.0, 0
    while now < 10:
        rate.observe(int(led_rate * 1000 * now), sent * follows, now)
        rate.sent(1000, now)
        sent += 1
        now += max(rate.delay(now), 0)
    assert sent / now == pytest.approx(expected, rel=0.02)
