"""Reports, backoff and cancellation of contained tasks and callbacks."""

from types import SimpleNamespace

import pytest
import trio

from liftbridge.net.sockets import ReadCycle
from liftbridge.util import containment
from liftbridge.util.containment import FAILURES, contained, remaining_backoff, report_failure, retrying

pytestmark = pytest.mark.contains_failures


async def test_task_is_retried_with_backoff_and_logged_once(autojump_clock, monkeypatch, caplog):
    monkeypatch.setattr(containment, "time", SimpleNamespace(monotonic=trio.current_time))
    starts = []

    async def work():
        starts.append(trio.current_time())
        if len(starts) < 9:
            raise KeyError("private")

    await retrying("scrub", work, "t/0")
    assert starts == [0, 0.25, 0.75, 1.75, 3.75, 7.75, 15.75, 25.75, 35.75]
    assert caplog.text.count("Traceback") == 1
    (failure,) = FAILURES.get().current()
    assert str(failure) == "the task 'scrub' of t/0 has failed unexpectedly with KeyError, 8 times"
    assert report_failure("scrub", "t/1", KeyError()) == remaining_backoff("scrub", "t/1") == 0.25
    await trio.sleep(containment.QUIET_SECONDS)
    assert not FAILURES.get().current()
    assert FAILURES.get().totals == {"scrub": 9}
    assert report_failure("scrub", "t/0", KeyError()) == 0.25


async def test_failure_during_cancellation_is_contained_and_the_cancellation_is_not():
    async def fail():
        raise KeyError

    with trio.CancelScope() as scope, contained("queue"):
        scope.cancel()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fail)
            await trio.sleep_forever()
    assert scope.cancelled_caught
    assert FAILURES.get().totals == {"queue": 1}


@pytest.mark.parametrize("schedule", [ReadCycle.before_end, ReadCycle.later, ReadCycle.when_idle])
def test_read_cycle_runs_its_other_callbacks_after_one_has_failed(schedule):
    cycle = ReadCycle()
    called = []
    for _ in range(2):
        with cycle:
            schedule(cycle, lambda: 1 / 0)
            schedule(cycle, lambda: called.append(True))
    assert len(called) == 2
    assert FAILURES.get().totals == {"callback": 2}
