"""Detects jumps of the machine's clock, so that retention does not delete messages too early.

The kernel also has a monotonic clock, which starts at boot and cannot be set. If the two clocks
advance differently within a second, the machine's clock has jumped. The server then logs a warning and
corrects the age of messages (`log/clock.py`).

The file `clock` in the data directory reveals jumps that happen while no server is running. Within one boot,
the monotonic clock still tells how much time has passed. After a reboot, downtime cannot be distinguished
from a clock change. All that is known then is when a server last ran, which is the file's modification time.
If the file is damaged, or missing as in a directory of version 0.1.0, the last write to a segment is used.

Invariant: every time-based decision reads the time through `now`, which first checks the clock for a jump.
The creation of a segment checks it too.
"""

from __future__ import annotations

import json
import logging
import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, dataclass
from datetime import timedelta
from pathlib import Path

import trio

from liftbridge._log import CLOCK_TOLERANCE_NS
from liftbridge.broker.datadir.boot_marker import boot_id, power_may_be_lost
from liftbridge.broker.periodic import next_check
from liftbridge.log.clock import ClockSkewHistory, ClockSkewPeriod, TimestampCorrector
from liftbridge.log.files import SEGMENT_SUFFIX
from liftbridge.util.durable_files import replace_file

CLOCK_FILE = "clock"
CHECK_INTERVAL = 1.0
TOUCH_INTERVAL = 60
"""How often the modification time of the file is updated."""
UNRECORDED_NS = 2 * TOUCH_INTERVAL * 10**9
"""How long a server may have run after the last modification time. A power failure can lose an update."""
_FORMAT = 1
_LONG_PAUSE_NS = 3600 * 10**9
"""If the machine was off for longer than this, the downtime is logged as a warning."""

logger = logging.getLogger("liftbridge.clock")


def boot_clock() -> int:
    """Return the time since boot in ns, including any time that the machine was suspended."""
    # macOS has no CLOCK_BOOTTIME. Its monotonic clock also counts while the machine is suspended.
    return time.clock_gettime_ns(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


@dataclass(frozen=True)
class _StoredClockState:
    """The content of the file `clock`. `ahead` is the wall clock minus the time since boot, in ns."""

    boot: str
    ahead: int
    history: ClockSkewHistory


class ClockJumpDetector:
    """Detects jumps of the wall clock by comparing it with the boot clock. Call `open`, then `run`.

    Attributes:
        jumps: the number of jumps since the start.
        last_jump_ns: how far the last jump set the clock forward. Negative for back.
    """

    def __init__(
        self,
        path: Path,
        corrector: TimestampCorrector,
        *,
        clock: Callable[[], int] | None = None,
        steady: Callable[[], int] = boot_clock,
        boot: str | None = None,
    ) -> None:
        self._path = path
        self._corrector = corrector
        self._clock = clock or time.time_ns
        self._steady = steady
        self._boot = boot_id() if boot is None else boot
        self._history = ClockSkewHistory()
        self._ahead = self._checked_at = 0
        self._lock = threading.Lock()
        self._saved: _StoredClockState | None = None
        self.jumps = 0
        self.last_jump_ns = 0

    @classmethod
    def open(cls, data_dir: Path, corrector: TimestampCorrector) -> ClockJumpDetector:
        """Create the detector and check for jumps since a server last used the directory. This blocks."""
        watch = cls(data_dir / CLOCK_FILE, corrector)
        watch.begin()
        return watch

    def begin(self) -> None:
        """Load the file `clock`, and detect jumps since it was written. This blocks."""
        now, self._ahead = self._read_clocks()
        self._checked_at = now - self._ahead
        saved = _read(self._path)
        if saved is not None:
            self._history = saved.history
            if self._boot and saved.boot == self._boot:
                self._notice(saved.ahead)
            else:
                self._notice_pause(self._path.stat().st_mtime_ns, now)
        elif power_may_be_lost(self._path.parent) and (written := _last_segment_write(self._path.parent)):
            self._notice_pause(written, now)
        self._corrector.learn(self._history)
        self._corrector.check = self.now
        self.save()

    def now(self) -> int:
        """Return the time in ns since the epoch, after checking the clock for a jump. Thread-safe."""
        with self._lock:
            before = self._ahead
            now, self._ahead = self._read_clocks()
            previous = self._checked_at
            self._checked_at = now - self._ahead
            self._notice(before, unnoticed=self._checked_at - previous)
        return now

    async def run(self) -> None:
        """Check the clock every second and keep the file up to date, until cancelled."""
        saved_at = trio.current_time()
        while True:
            await trio.sleep_until(next_check(CHECK_INTERVAL))
            self.now()
            changed = self._saved is None or self._saved.history != self._history
            if changed or trio.current_time() - saved_at >= TOUCH_INTERVAL:
                saved_at = trio.current_time()
                await trio.to_thread.run_sync(self.save)

    def save(self) -> None:
        """Update the file `clock`. This blocks.

        Errors are logged but not raised, because the file is not needed until the next startup.
        """
        current = _StoredClockState(self._boot, self._ahead, self._history)
        try:
            if not self._is_file_current(current):
                replace_file(self._path, _encode(current))
                self._saved = current
            now = self._clock()
            os.utime(self._path, ns=(now, now))
        except OSError as error:
            logger.warning(
                "%s cannot be written (%s): if the clock jumps while no server runs, retention will use the "
                "wrong time; free some disk space, or make the directory writable",
                self._path,
                error,
            )

    def _is_file_current(self, current: _StoredClockState) -> bool:
        """Whether the file `clock` needs no rewrite. Small adjustments, such as those of NTP, are ignored."""
        saved = self._saved
        if saved is None or (saved.boot, saved.history) != (current.boot, current.history):
            return False
        return abs(saved.ahead - current.ahead) < CLOCK_TOLERANCE_NS // 4

    def _read_clocks(self) -> tuple[int, int]:
        """Return the wall-clock time and its offset from the boot clock, both in ns."""
        while True:
            before = self._steady()
            now = self._clock()
            after = self._steady()
            if after - before < CLOCK_TOLERANCE_NS // 10:  # otherwise this thread was suspended in between
                return now, now - after

    def _notice(self, before: int, unnoticed: int = 0) -> None:
        """Record a jump if the wall clock's offset from the boot clock has changed from `before`."""
        by = self._ahead - before
        if abs(by) <= CLOCK_TOLERANCE_NS:
            return
        self._learn(self._steady() + before, by, unnoticed)
        logger.warning(
            "the clock of this machine was set %s by %s. Messages keep their timestamps; retention and time "
            "to live use the time that has really passed since they were stored. Synchronize the clock",
            "forward" if by > 0 else "back",
            _duration(by),
        )

    def _notice_pause(self, last: int, now: int) -> None:
        """Record the downtime across a reboot. A server is known to have run at the time `last`.

        The downtime begins `UNRECORDED_NS` later, so that it does not age the messages stored until then.
        """
        by = now - last
        if by < -CLOCK_TOLERANCE_NS:
            self._learn(last, by)
            logger.warning(
                "the clock of this machine was set back by %s or more while it was off. Messages keep their "
                "timestamps; retention and time to live use the time that has really passed since they were "
                "stored",
                _duration(by),
            )
        elif (downtime := by - UNRECORDED_NS) > CLOCK_TOLERANCE_NS:
            self._history = self._history.after_jump(now - downtime, downtime, certain=False)
            logger.log(
                logging.WARNING if downtime > _LONG_PAUSE_NS else logging.INFO,
                "according to its clock, this machine was off for %s or more. Retention by age does not "
                "count that time, as the clock may have been set forward meanwhile",
                _duration(downtime),
            )

    def _learn(self, last: int, by: int, unnoticed: int = 0) -> None:
        self.jumps += 1
        self.last_jump_ns = by
        self._history = self._history.after_jump(last, by, unnoticed=unnoticed)
        self._corrector.learn(self._history)


def _last_segment_write(data_dir: Path) -> int | None:
    """Return the latest modification time of all segments in ns, or None if there is no segment."""
    times = []
    for path in data_dir.glob(f"streams/*/*/*{SEGMENT_SUFFIX}"):
        with suppress(OSError):  # reported when its partition is opened
            times.append(path.stat().st_mtime_ns)
    return max(times, default=None)


def _duration(ns: int) -> str:
    return str(timedelta(seconds=round(abs(ns) / 1e9)))


def _encode(saved: _StoredClockState) -> bytes:
    return json.dumps({"format": _FORMAT, **asdict(saved)}).encode()


def _read(path: Path) -> _StoredClockState | None:
    """Return the content of the file. None when the file is missing or damaged."""
    try:
        stored = json.loads(path.read_bytes())
        if stored["format"] != _FORMAT:
            raise ValueError(f"its format is {stored['format']}")  # noqa: TRY301
        history = stored["history"]
        errors = tuple(
            ClockSkewPeriod(int(each["first"]), int(each["last"]), int(each["behind"]), bool(each["certain"]))
            for each in history["errors"]
        )
        return _StoredClockState(
            str(stored["boot"]), int(stored["ahead"]), ClockSkewHistory(int(history["since"]), errors)
        )
    except FileNotFoundError:
        return None
    except (OSError, ValueError, KeyError, TypeError) as error:
        logger.warning(
            "%s cannot be used (%s) and is rewritten: if the clock has jumped before, retention and time "
            "to live use the wrong time",
            path,
            error,
        )
        return None
