"""Measurement of message rates."""

import pytest

from liftbridge.native._wire import TrafficMeter


def test_steady_rate_is_measured_after_one_second():
    meter = TrafficMeter(0.0)
    for tenth in range(10, 3000):
        now = tenth / 10
        meter.add(10, 1000, now)
        if tenth % 100 == 0:
            assert meter.rates(now) == pytest.approx((100, 10_000), rel=0.12)


def test_rate_falls_to_zero_without_messages():
    meter = TrafficMeter(0.0)
    for second in range(40):
        meter.add(1, 100, float(second))
    assert meter.rates(45.0)[0] > 0
    assert meter.rates(140.0) == (0, 0)
    meter.add(30, 0, 1000.0)
    assert meter.rates(1000.0)[0] == pytest.approx(1), "the rest before does not count"


def test_first_message_does_not_cause_a_high_rate():
    meter = TrafficMeter(0.0)
    meter.add(1, 100, 0.001)
    assert meter.rates(0.002) == (1, 100)
