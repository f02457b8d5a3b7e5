"""Measurement of delays in the event loop."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import trio
import trio.testing
from waiting import until

from liftbridge.broker.obs.stalls import BOUNDS, INTERVAL_SECONDS, LoopStallMonitor


@pytest.fixture
def clock(mock_clock, monkeypatch):
    """Trio's mock clock, also for the monitor. On the real one, any stall of this process would count."""
    monkeypatch.setattr(
        "liftbridge.broker.obs.stalls.time", SimpleNamespace(perf_counter=mock_clock.current_time)
    )
    return mock_clock


def hold_the_loop(clock, seconds: float, caplog) -> None:
    clock.jump(seconds)
    until(lambda: "has been blocked" in caplog.text)  # a thread logs it


async def test_blocked_event_loop_is_detected(nursery, clock, caplog):
    stalls = LoopStallMonitor()
    nursery.start_soon(stalls.run)
    await trio.testing.wait_all_tasks_blocked()
    hold_the_loop(clock, 1.0, caplog)
    await trio.testing.wait_all_tasks_blocked()
    assert stalls.longest == pytest.approx(1.0 - INTERVAL_SECONDS)
    assert sum(stalls.counts[list(BOUNDS).index(0.5) + 1 :]) == 1
    assert stalls.total >= stalls.longest
    (told,) = [record for record in caplog.records if record.name == "liftbridge.loop"]
    assert "hold_the_loop" in told.getMessage()


async def test_quiet_loop_is_woken_up_less_often(nursery, clock, monkeypatch):
    clock.autojump_threshold = 0
    delays = []
    stalls = LoopStallMonitor()
    monkeypatch.setattr(stalls, "record", delays.append)
    nursery.start_soon(stalls.run)
    await trio.sleep(10.01)
    assert len(delays) <= 52
    assert sum(stalls.counts) + len(delays) == 199  # for each 50 ms


def test_delays_are_counted_in_buckets():
    stalls = LoopStallMonitor()
    for delay in (0.0, 0.001, 0.0011, 99.0):
        stalls.record(delay)
    assert stalls.counts == [2, 1, *[0] * (len(BOUNDS) - 2), 1]
    assert (stalls.longest, round(stalls.total, 4)) == (99.0, 99.0021)
