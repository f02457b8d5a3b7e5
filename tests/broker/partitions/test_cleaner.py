"""The cleaner on real logs with a simulated clock: schedule, concurrency and cancellation."""

import logging
import random
import threading
import uuid
from types import SimpleNamespace

import pytest
import trio
import trio.testing
from waiting import spin_until

from liftbridge.broker.partitions.maintenance.cleaner import LogCleaner
from liftbridge.broker.partitions.replica.partition import ReplicaState
from liftbridge.core.metadata.model import NO_AGREEMENT
from liftbridge.log import BatchBuilder, DiskBandwidthThrottle, Log, LogOptions
from liftbridge.proto import api_pb2

NOW = 1_000_000_000
INTERVAL = 300


class Cleaned:
    """The part of a partition that the cleaner uses: a log, and the notifications it got."""

    def __init__(self, log=None, interval=INTERVAL, stream=0, at_a_time=10):
        self.settings = SimpleNamespace(
            streams=SimpleNamespace(cleaner_interval=interval * 10**9, compact_max_goroutines=at_a_time),
            log=LogOptions() if log is None else log.options,
        )
        self.stream = SimpleNamespace(stream_id=stream)
        self.replica_log = self
        self.log, self.is_open = log, log is not None
        self.state = ReplicaState.OFFLINE if log is None else ReplicaState.LEADING
        self.leader_start = 0
        self.closing = self.closed = False
        self.metadata = SimpleNamespace(purged=0, deletions=NO_AGREEMENT)
        self.turns = 0
        self.failures = []
        self.changes = 0

    @property
    def leader_role(self):
        return SimpleNamespace(followers=None) if self.state is ReplicaState.LEADING else None

    @property
    def offline_role(self):
        return object() if self.state is ReplicaState.OFFLINE else None

    @property
    def high_watermark(self):
        return self.log.next_offset - 1

    def shrink_buffers(self):
        self.turns += 1

    def on_messages_changed(self):
        self.changes += 1

    def fail(self, reason):
        self.failures.append(reason)
        self.state = ReplicaState.OFFLINE


@pytest.fixture
def open_log(tmp_path):
    """Logs with one record in each of three segments, all but the last beyond the limits."""
    logs = []

    def open_log(**options):
        number = len(logs)
        log = Log.open(
            tmp_path / str(number),
            stream_id=uuid.UUID(int=1),
            partition=number,
            options=LogOptions(**{"segment_max_bytes": 1, **(options or {"retention_max_messages": 1})}),
        )
        logs.append(log)
        fill(log, 3)
        return log

    yield open_log
    for log in logs:
        if log.failed is None:
            log.close()


def fill(log, count):
    """Append records of one key, each in a segment of its own."""
    for _ in range(count):
        builder = BatchBuilder()
        builder.add_record(value=b"x", timestamp=NOW, key=b"k")
        log.writer.append(builder)


def append(log, key, value=b"x"):
    builder = BatchBuilder()
    builder.add_record(value=value, timestamp=NOW, key=key)
    log.writer.append(builder)


async def jump(clock, seconds):
    """Let the time pass, and everything that it brings."""
    clock.jump(seconds)
    await wait_idle()


async def wait_idle():
    """Wait until nothing runs any more, jobs in threads included."""
    await trio.testing.wait_all_tasks_blocked()


@pytest.fixture
def clock(mock_clock):
    return mock_clock


def new_cleaner(**changes):
    async def always_current():
        pass

    usual = {"workers": 2, "compactions": 2, "throttle": DiskBandwidthThrottle()}
    return LogCleaner(**usual | {"wait_current": always_current, "clock": lambda: NOW} | changes)


async def run_cleaner(cleaner, advance=lambda *_: trio.lowlevel.checkpoint(), *, task_status):
    """Run a cleaner that has no paused partitions, and calls `advance` after each compaction on a leader."""
    await cleaner.run(None, SimpleNamespace(advance=advance), task_status)


@pytest.fixture
async def cleaner(nursery):
    cleaner = new_cleaner()
    await nursery.start(run_cleaner, cleaner)
    return cleaner


async def test_partitions_added_together_are_due_at_different_times(clock, cleaner):
    random.seed(1)
    partitions = [Cleaned() for _ in range(1000)]
    for partition in partitions:
        cleaner.add(partition)
    done, steps = 0, []
    for _ in range(10):
        await jump(clock, INTERVAL / 10)
        steps.append(sum(partition.turns for partition in partitions) - done)
        done += steps[-1]
    assert sum(steps) == 1000, "each has had one turn in one interval"
    assert min(steps) > 60
    await jump(clock, INTERVAL)
    assert {partition.turns for partition in partitions} == {2}


async def test_other_tasks_run_while_thousands_of_partitions_are_due(clock, cleaner):
    partitions = [Cleaned() for _ in range(1000)]
    for partition in partitions:
        cleaner.add(partition)
    clock.jump(2 * INTERVAL)
    done = most = 0
    while done < len(partitions):
        await trio.lowlevel.checkpoint()
        now = sum(partition.turns for partition in partitions)
        done, most = now, max(most, now - done)
    assert most <= 4


async def test_job_removes_messages_beyond_the_limits(clock, cleaner, open_log):
    partition = Cleaned(open_log())
    cleaner.add(partition)
    clock.jump(INTERVAL)
    await spin_until(lambda: partition.turns)
    assert (partition.log.start_offset, partition.log.next_offset) == (2, 3)
    fill(partition.log, 1)
    clock.jump(INTERVAL)
    await spin_until(lambda: partition.turns == 2)
    assert partition.log.start_offset == 3


async def test_follower_removes_up_to_the_leaders_log_start(clock, cleaner, open_log):
    """Its own limits and clock have no influence."""
    partition = Cleaned(open_log())
    partition.state = ReplicaState.FOLLOWING
    cleaner.add(partition)
    for turn, leader_start in enumerate([0, 1, 1, 3], start=1):
        partition.leader_start = leader_start
        clock.jump(INTERVAL)
        await spin_until(lambda turn=turn: partition.turns == turn)
        assert (partition.log.start_offset, partition.log.next_offset) == (leader_start, 3)
    fill(partition.log, 1)
    assert offsets(partition.log) == [3]


async def test_follower_log_is_compacted(clock, cleaner, open_log):
    partition = Cleaned(open_log(compact=True))
    partition.state = ReplicaState.FOLLOWING
    cleaner.add(partition)
    clock.jump(INTERVAL)
    await spin_until(lambda: partition.changes)
    assert offsets(partition.log) == [1, 2]


async def test_partition_has_one_job_at_a_time(clock, cleaner, open_log):
    busy, other = Cleaned(open_log()), Cleaned(open_log())
    cleaner.add(busy)
    cleaner.add(other)
    with busy.log.writer.sync_lock:  # its disk is slow: the job has begun and waits
        for turn in range(1, 4):
            clock.jump(INTERVAL)
            await spin_until(lambda turn=turn: other.turns == turn)
        assert busy.turns == 0
    await spin_until(lambda: busy.turns)
    assert busy.turns == 1, "what it missed is not made up for"


async def test_number_of_threads_is_limited_to_workers(clock, cleaner, open_log):
    slow = [Cleaned(open_log()) for _ in range(2)]
    waiting = Cleaned(open_log())
    for partition in slow:
        cleaner.add(partition)
    with slow[0].log.writer.sync_lock, slow[1].log.writer.sync_lock:
        await jump(clock, INTERVAL)
        cleaner.add(waiting)
        await jump(clock, INTERVAL)
        assert waiting.turns == 0
    await spin_until(lambda: waiting.turns)


async def test_after_discard_a_job_ends_and_none_begins(clock, cleaner, open_log):
    working, idle = Cleaned(open_log()), Cleaned()
    cleaner.add(working)
    with working.log.writer.sync_lock:
        await jump(clock, INTERVAL)
        cleaner.add(idle)
        cleaner.discard(idle)
        cleaner.discard(working)
        with trio.move_on_after(1) as patience:
            clock.jump(2)
            await cleaner.wait_idle(working)
        assert patience.cancelled_caught, "the job is still at work"
    await cleaner.wait_idle(working)
    await cleaner.wait_idle(idle)
    await jump(clock, 10 * INTERVAL)
    assert (working.turns, idle.turns) == (1, 0)
    cleaner.discard(working)
    cleaner.add(working)
    clock.jump(2 * INTERVAL)  # one is not enough: the first job begins at the end of a step of the interval
    await spin_until(lambda: working.turns == 2)


async def test_discarded_partitions_take_no_memory(cleaner):
    for _ in range(1000):
        partition = Cleaned()
        cleaner.add(partition)
        cleaner.discard(partition)
    assert len(cleaner._heap) <= 65


async def test_failed_log_fails_only_its_partition(clock, cleaner, open_log):
    failing, other = Cleaned(open_log()), Cleaned(open_log())
    failing.log._state.failed = OSError("the disk is gone")
    cleaner.add(failing)
    cleaner.add(other)
    clock.jump(INTERVAL)
    await spin_until(lambda: failing.turns and other.turns)
    (reason,) = failing.failures
    assert "the disk is gone" in reason
    assert other.failures == []
    clock.jump(INTERVAL)
    await spin_until(lambda: failing.turns == 2 and other.turns == 2)
    assert len(failing.failures) == 1, "a partition that does not lead is left alone"


async def test_failed_removal_is_retried(clock, cleaner, open_log, caplog):
    partition = Cleaned(open_log())
    (first, *_) = sorted(partition.log.directory.glob("*.log"))
    first.unlink()
    first.mkdir()
    cleaner.add(partition)
    clock.jump(INTERVAL)
    await spin_until(lambda: partition.turns)
    (line,) = [record for record in caplog.records if record.levelno == logging.ERROR]
    assert str(first) in line.getMessage()
    assert partition.state is ReplicaState.LEADING
    first.rmdir()
    clock.jump(INTERVAL)
    await spin_until(lambda: partition.turns == 2)
    assert len(list(partition.log.directory.glob("*.log"))) == 1


async def test_log_closed_during_a_job_is_not_a_failure(clock, cleaner, open_log):
    partition = Cleaned(open_log())
    partition.log.close()
    cleaner.add(partition)
    clock.jump(INTERVAL)
    await spin_until(lambda: partition.turns)
    assert partition.failures == []


async def test_stop_waits_for_running_jobs(clock, nursery, open_log):
    cleaner = new_cleaner()
    ended = trio.Event()

    async def run(task_status=trio.TASK_STATUS_IGNORED):
        await run_cleaner(cleaner, task_status=task_status)
        ended.set()

    await nursery.start(run)
    partition = Cleaned(open_log())
    cleaner.add(partition)
    with partition.log.writer.sync_lock:
        await jump(clock, INTERVAL)
        cleaner.stop()
        await wait_idle()
        assert not ended.is_set()
    await ended.wait()
    assert partition.turns == 1


# -- compaction ----------------------------------------------------------------------------------------


def offsets(log):
    """Where the messages of a log are."""
    found, offset = [], 0
    while True:
        frames, offset = log.reader.read_frames(offset, log.next_offset, b"")
        if not frames:
            return found
        while frames:
            length = int.from_bytes(frames[1:5], "big")
            found.append(api_pb2.Message.FromString(frames[5 : 5 + length]).offset)
            frames = frames[5 + length :]


async def test_compacted_stream_keeps_the_last_message_of_each_key(clock, cleaner, open_log):
    compacted, other = Cleaned(open_log(compact=True)), Cleaned(open_log(retention_max_messages=10))
    cleaner.add(compacted)
    cleaner.add(other)
    clock.jump(INTERVAL)
    await spin_until(lambda: compacted.changes)
    # The last sealed one and the one in the active segment, which is not touched.
    assert offsets(compacted.log) == [1, 2]
    assert (offsets(other.log), other.changes) == ([0, 1, 2], 0)
    fill(compacted.log, 2)
    await wait_idle()  # the next job is scheduled after the compaction has been reported
    clock.jump(INTERVAL)
    await spin_until(lambda: compacted.changes == 2)
    assert offsets(compacted.log) == [3, 4]


async def test_compaction_with_too_many_keys_continues_until_complete(clock, cleaner, open_log):
    """Other partitions are cleaned between the runs."""
    large = Cleaned(open_log(compact=True, segment_max_bytes=2000, compact_memory_bytes=1024))
    other = Cleaned(open_log(compact=True))
    for n in [*range(200)] * 2:
        append(large.log, b"%d" % n)
    append(large.log, b"", bytes(2000))
    cleaner.add(large)
    cleaner.add(other)
    clock.jump(INTERVAL + 1)  # between two steps of the interval, so that each further run waits for a jump
    await spin_until(lambda: large.changes and other.changes)
    assert len(offsets(large.log)) > 202
    for _ in range(20):
        await spin_until(lambda: len(cleaner._heap) == 2)  # nothing is at work
        clock.jump(INTERVAL / 100)
        await wait_idle()
    assert len(offsets(large.log)) == 202, "one of each key, and the last one"
    assert other.turns == 1
    assert 10 < large.turns < 20, "it rests when all is clean"


async def test_run_without_removals_notifies_nobody(clock, cleaner, open_log):
    partition = Cleaned(open_log(compact=True))
    cleaner.add(partition)
    clock.jump(INTERVAL)
    await spin_until(lambda: partition.changes and cleaner._heap)
    for turn in (2, 3):
        clock.jump(INTERVAL)
        await spin_until(lambda turn=turn: partition.turns == turn and cleaner._heap)
    assert partition.changes == 1


@pytest.fixture
def stuck():
    """Throttles at which every compaction stands still until `release` is set, or the throttle is stopped."""

    class Stuck(DiskBandwidthThrottle):
        def __init__(self):
            super().__init__(1, wait=self._wait_here)
            self.waiting = 0
            self.most = 0
            self.release = threading.Event()
            self._changed = threading.Lock()

        def _wait_here(self, seconds):
            with self._changed:
                self.waiting += 1
                self.most = max(self.most, self.waiting)
            while not self.release.wait(0.001) and not self._stopped.is_set():
                pass
            with self._changed:
                self.waiting -= 1

    return Stuck()


async def started(nursery, throttle, **limits):
    cleaner = new_cleaner(throttle=throttle, **limits)
    await nursery.start(run_cleaner, cleaner)
    return cleaner


async def test_compactions_do_not_delay_retention(clock, nursery, open_log, stuck):
    cleaner = await started(nursery, stuck, workers=1, compactions=1)
    slow, other = Cleaned(open_log(compact=True)), Cleaned(open_log())
    cleaner.add(slow)
    clock.jump(INTERVAL)
    await spin_until(lambda: stuck.waiting)
    cleaner.add(other)
    clock.jump(INTERVAL)
    await spin_until(lambda: other.turns)
    assert (slow.turns, slow.changes) == (1, 0)
    stuck.release.set()
    await spin_until(lambda: slow.changes)


@pytest.mark.parametrize(
    ("limits", "at_a_time", "most"),
    [
        ({"workers": 3, "compactions": 10}, 10, 3),
        ({"workers": 3, "compactions": 2}, 10, 2),
        ({"workers": 3, "compactions": 10}, 1, 1),
    ],
    ids=["workers", "compactions", "of one stream"],
)
async def test_number_of_concurrent_compactions_is_limited(
    clock, nursery, open_log, stuck, limits, at_a_time, most
):
    cleaner = await started(nursery, stuck, **limits)
    partitions = [Cleaned(open_log(compact=True), at_a_time=at_a_time) for _ in range(4)]
    for partition in partitions:
        cleaner.add(partition)
    clock.jump(INTERVAL)
    await spin_until(lambda: stuck.waiting == most and all(partition.turns for partition in partitions))
    stuck.release.set()
    await spin_until(lambda: all(partition.changes for partition in partitions))
    assert stuck.most == most


async def test_stream_at_its_limit_does_not_delay_another(clock, nursery, open_log, stuck):
    cleaner = await started(nursery, stuck, workers=2, compactions=2)
    first = [Cleaned(open_log(compact=True), at_a_time=1) for _ in range(2)]
    other = Cleaned(open_log(compact=True), stream=1, at_a_time=1)
    for partition in first:
        cleaner.add(partition)
    clock.jump(INTERVAL)
    await spin_until(lambda: all(partition.turns for partition in first))
    cleaner.add(other)
    clock.jump(INTERVAL)
    await spin_until(lambda: stuck.waiting == 2)
    assert other.turns == 1
    stuck.release.set()
    await spin_until(lambda: other.changes and all(partition.changes for partition in first))


async def test_waiting_partition_is_discarded_at_once(clock, nursery, open_log, stuck):
    cleaner = await started(nursery, stuck, workers=1, compactions=1)
    partitions = [Cleaned(open_log(compact=True)) for _ in range(2)]
    for partition in partitions:
        cleaner.add(partition)
    clock.jump(INTERVAL)
    await spin_until(lambda: stuck.waiting and all(partition.turns for partition in partitions))
    (waiting,) = [partition for partition in partitions if cleaner._entries[partition].idle is None]
    cleaner.discard(waiting)
    await cleaner.wait_idle(waiting)
    stuck.release.set()
    (working,) = {*partitions} - {waiting}
    await spin_until(lambda: working.changes)
    assert waiting.changes == 0


async def test_closing_a_log_ends_its_compaction(clock, nursery, open_log, stuck):
    cleaner = await started(nursery, stuck, workers=1, compactions=1)
    partition = Cleaned(open_log(compact=True))
    cleaner.add(partition)
    clock.jump(INTERVAL)
    await spin_until(lambda: stuck.waiting)
    cleaner.discard(partition)
    await trio.to_thread.run_sync(partition.log.close)
    stuck.release.set()
    await cleaner.wait_idle(partition)
    assert (partition.failures, partition.changes) == ([], 0)


async def test_stop_ends_waiting_compactions(clock, nursery, open_log, stuck):
    cleaner = await started(nursery, stuck, workers=1, compactions=1)
    partition = Cleaned(open_log(compact=True))
    cleaner.add(partition)
    clock.jump(INTERVAL)
    await spin_until(lambda: stuck.waiting)
    cleaner.stop()
    await cleaner.wait_idle(partition)
    assert (stuck.waiting, partition.failures, partition.changes) == (0, [], 0)


@pytest.mark.parametrize("outdated", [{"retention_max_messages": 1}, {"compact": True}])
async def test_settings_apply_only_once_the_metadata_is_current(clock, nursery, open_log, outdated):
    current = trio.Event()
    cleaner = new_cleaner(wait_current=current.wait)
    await nursery.start(run_cleaner, cleaner)
    partition = Cleaned(open_log(**outdated))
    size = partition.log.size_bytes
    cleaner.add(partition)
    await jump(clock, 2 * INTERVAL)

    partition.settings.log = LogOptions(segment_max_bytes=1)
    partition.log.configure(partition.settings.log)
    current.set()
    await wait_idle()
    await cleaner.wait_idle(partition)
    assert (partition.turns, partition.log.size_bytes) == (1, size)


async def test_waiting_for_other_replicas_occupies_no_worker(clock, nursery, open_log):
    cleaner = new_cleaner(compactions=1)
    await nursery.start(run_cleaner, cleaner, lambda *_: trio.sleep_forever())
    partitions = [Cleaned(open_log(compact=True)) for _ in range(3)]
    for partition in partitions:
        cleaner.add(partition)
    clock.jump(INTERVAL)
    await spin_until(lambda: all(each.changes for each in partitions))
