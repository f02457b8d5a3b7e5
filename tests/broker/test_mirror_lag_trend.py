"""When a mirror counts as staying behind."""

from __future__ import annotations

import pytest

from liftbridge.broker.mirrors.lag_trend import LONG_PERIOD, SHORT_PERIOD, LagSample, LagTrend


def reports(source_end, committed, seconds=2 * LONG_PERIOD, *, waits=False):
    """Return the problems by time, given both next offsets as functions of the time."""
    trend = LagTrend("orders", "eu", frozenset({0}))
    found = {}
    for time in range(0, int(seconds), 2):
        trend.add(LagSample(time, source_end(time), committed(time), waits))
        if trend.problem is not None:
            found[time] = trend.problem
    return found


@pytest.mark.parametrize(
    ("source_end", "first_report"),
    [
        pytest.param(lambda t: 10**6, None, id="backlog"),
        pytest.param(lambda t: 10**6 + 80 * t, None, id="backlog of a busy source"),
        pytest.param(lambda t: 10**6 + 10**4 * (t > 100), None, id="burst during a backlog"),
        pytest.param(lambda t: 1000 + 150 * t, SHORT_PERIOD, id="faster source"),
        pytest.param(lambda t: 1000 + 99 * t, SHORT_PERIOD, id="source that is as fast"),
        pytest.param(lambda t: 10**8, SHORT_PERIOD, id="backlog of many days"),
        pytest.param(lambda t: 10**4 * (1 + t // 60), LONG_PERIOD, id="bursts that add up"),
    ],
)
def test_mirror_is_reported_only_if_it_does_not_catch_up(source_end, first_report):
    assert min(reports(source_end, lambda t: 100 * t), default=None) == first_report


def test_report_ends_when_the_source_slows_down():
    found = reports(lambda t: 10**5 + 150 * min(t, 100), lambda t: 100 * t, 200)
    assert 100 <= max(found) < 100 + SHORT_PERIOD


@pytest.mark.parametrize(
    ("waits", "cause"), [(False, "arrive too slowly"), (True, "commits its messages too")]
)
def test_report_has_the_rates_and_the_cause(waits, cause):
    problem = reports(lambda t: 1000 + 150 * t, lambda t: 100 * t, waits=waits)[SHORT_PERIOD]
    assert cause in problem.reason
    assert "copies 100 a second while the source gets 150" in problem.reason
    assert problem.stores and problem.reads and problem.advice
