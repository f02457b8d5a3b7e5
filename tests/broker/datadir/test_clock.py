"""Detection of clock jumps during a run, between runs and across a reboot."""

import logging
import os

import pytest

from liftbridge.broker.datadir.boot_marker import BOOT_FILE, boot_id
from liftbridge.broker.datadir.clock import TOUCH_INTERVAL, UNRECORDED_NS, ClockJumpDetector
from liftbridge.log.clock import TimestampCorrector

SECOND = 10**9
DAY = 24 * 3600 * SECOND


class Machine:
    """A machine with a clock that can be set, and one that cannot."""

    def __init__(self, path):
        self.path = path
        self.time = 1000 * DAY
        self.steady = 50 * SECOND
        self.boot = "a"

    def watch(self):
        self.corrector = TimestampCorrector()
        watch = ClockJumpDetector(
            self.path, self.corrector, clock=lambda: self.time, steady=lambda: self.steady, boot=self.boot
        )
        watch.begin()
        return watch

    def go_on(self, seconds, jump=0):
        self.time += int(seconds * SECOND) + jump
        self.steady += int(seconds * SECOND)

    def restart(self, seconds, jump=0):
        self.go_on(seconds, jump)
        self.steady, self.boot = 20 * SECOND, self.boot + "a"


@pytest.fixture
def machine(tmp_path, caplog):
    caplog.set_level(logging.INFO)
    return Machine(tmp_path / "clock")


def told(caplog):
    found = [(record.levelname, record.message) for record in caplog.records]
    caplog.clear()
    return found


def test_clock_jump_is_logged_once(machine, caplog):
    watch = machine.watch()
    for _ in range(1000):
        machine.go_on(1.0)
        machine.time += 900_000  # adjusted as fast as time servers do
        assert watch.now() == machine.time
    assert (told(caplog), watch.jumps, machine.corrector.history.errors) == ([], 0, ())
    old = machine.time
    machine.go_on(1, jump=3 * DAY)
    for _ in range(3):
        assert watch.now() == machine.time
    ((level, text),) = told(caplog)
    assert level == "WARNING"
    assert "forward by 3 days, 0:00:00" in text
    assert (watch.jumps, watch.last_jump_ns) == (1, 3 * DAY)
    assert machine.corrector.history.smallest_since(old + 3 * DAY) == old
    machine.go_on(1, jump=-3 * DAY)
    watch.now()
    assert "back by 3 days" in told(caplog)[0][1]
    assert machine.corrector.history.smallest_since(machine.time - 10 * SECOND) == machine.time - 10 * SECOND


def test_clock_jump_between_runs_is_detected(machine, caplog):
    machine.watch().save()
    old = machine.time
    machine.go_on(3600, jump=3 * DAY)
    watch = machine.watch()
    assert "forward by 3 days, 0:00:00" in told(caplog)[0][1], "the hour is known to have passed"
    assert machine.corrector.history.smallest_since(old + 3 * DAY) == old
    machine.go_on(5)
    watch.save()
    machine.go_on(3600)
    machine.watch()
    assert told(caplog) == []
    assert machine.corrector.history.smallest_since(old + 3 * DAY) == old, "it is remembered"


def test_suspended_machine_is_reported_as_possible_jump(machine, caplog):
    """Retention ignores the time of suspension, and a time to live includes it."""
    machine.watch()
    old = machine.time
    machine.restart(600)
    machine.watch()
    assert [level for level, _ in told(caplog)] == ["INFO"]
    machine.restart(10 * 3600)
    machine.watch()
    ((level, text),) = told(caplog)
    assert (level, "off for 9:58:00 or more" in text) == ("WARNING", True)
    assert machine.corrector.corrected(old) == machine.time - 2 * UNRECORDED_NS
    assert machine.corrector.corrected(old - DAY) == machine.time - 2 * UNRECORDED_NS - DAY
    assert not [each for each in machine.corrector.history.errors if each.certain]


@pytest.mark.parametrize("seconds", [0.001, 30, TOUCH_INTERVAL + 30])
def test_downtime_does_not_age_messages_that_are_newer_than_the_clock_file(machine, seconds):
    machine.watch()
    machine.go_on(seconds)
    written = machine.time
    machine.restart(10 * DAY / SECOND)
    machine.watch()
    assert 0 <= machine.time - machine.corrector.corrected(written) <= UNRECORDED_NS


def test_clock_set_back_across_a_reboot_is_detected(machine, caplog):
    machine.watch()
    machine.restart(60, jump=-3 * DAY)
    assert machine.watch().jumps == 1
    assert "back by 2 days, 23:59:00 or more" in told(caplog)[0][1]


def test_damaged_clock_file_is_logged_and_rewritten(machine, caplog):
    for content in (b"", b"{}", b'{"format": 2}', b"[]", b"\xff", b'{"format": 1, "history": 3}'):
        machine.path.write_bytes(content)
        machine.watch()
        ((level, text),) = told(caplog)
        assert (level, str(machine.path) in text) == ("WARNING", True)
        machine.watch()
        assert told(caplog) == []


def test_unwritable_directory_does_not_stop_the_server(machine, caplog):
    machine.path = machine.path / "missing" / "clock"
    watch = machine.watch()
    assert "cannot be written" in told(caplog)[0][1]
    machine.go_on(1, jump=DAY)
    watch.now()
    assert watch.jumps == 1


@pytest.mark.parametrize("clock_file", [None, b"damaged"])
@pytest.mark.parametrize("rebooted", [True, False])
def test_downtime_counts_from_the_last_write_without_a_clock_file(machine, clock_file, rebooted):
    """Version 0.1.0 did not write the file, and its messages must survive a long downtime too."""
    data_dir, written = machine.path.parent, machine.time
    for stream, modified in ("idle", written - DAY), ("busy", written):
        segment = data_dir / "streams" / stream / "0" / f"{0:020}.log"
        segment.parent.mkdir(parents=True)
        segment.touch()
        os.utime(segment, ns=(modified, modified))
    if clock_file:
        machine.path.write_bytes(clock_file)
    (data_dir / BOOT_FILE).write_text("another boot" if rebooted else boot_id())
    machine.go_on(10 * DAY / SECOND)
    for _ in range(2):  # the second start reads what the first has recorded
        machine.watch()
        age = machine.time - machine.corrector.corrected(written)
        assert age == (UNRECORDED_NS if rebooted else 10 * DAY)
    assert not [each for each in machine.corrector.history.errors if each.certain]


def test_time_that_was_read_before_the_jump_was_noticed_is_corrected(machine):
    watch = machine.watch()
    machine.go_on(0.5, jump=-DAY)
    stored = machine.time
    machine.go_on(0.1)
    machine.corrector.check()
    machine.go_on(0.1, jump=DAY)
    watch.now()
    assert machine.corrector.corrected(stored) == stored + DAY
