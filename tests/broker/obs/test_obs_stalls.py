"""Measurement of delays in the event loop."""

from __future__ import annotations

import time
from types import SimpleNamespace

import trio
import trio.testing
from waiting import spin_until, until

from liftbridge.broker.obs.stalls import BOUNDS, LoopStallMonitor


def hold_the_loop(seconds: float, caplog) -> None:
    time.sleep(seconds)
    until(lambda: "has been blocked" in caplog.text)  # the thread that logs it may be late


async def test_blocked_event_loop_is_detected(nursery, caplog):
    stalls = LoopStallMonitor()
    nursery.start_soon(stalls.run)
    await trio.testing.wait_all_tasks_blocked()
    hold_the_loop(1.0, caplog)
    await spin_until(lambda: stalls.longest >= 0.5)
    # The measurement may have slept for up to an interval before the loop was blocked.
    assert stalls.longest >= 0.7
    assert sum(stalls.counts[list(BOUNDS).index(0.5) + 1 :]) == 1
    assert stalls.total >= stalls.longest
    (told,) = [record for record in caplog.records if record.name == "liftbridge.loop"]
    assert "hold_the_loop" in told.getMessage()


async def test_quiet_loop_is_woken_up_less_often(nursery, autojump_clock, monkeypatch):
    # On the real clock, a stall of this process would count as a delay and shorten the interval.
    clock = SimpleNamespace(perf_counter=autojump_clock.current_time)
    monkeypatch.setattr("liftbridge.broker.obs.stalls.time", clock)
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
