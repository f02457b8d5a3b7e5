"""Group commit on real files: number of syncs, callbacks and cancellation."""

import os

import pytest
import trio
import trio.testing
from log_helpers import descriptor_replaced, numbered, open_log

from liftbridge._log import MAX_LOGS
from liftbridge.log import GroupCommitFlusher, LogFailedError
from liftbridge.log import flusher as flusher_module
from liftbridge.log.open_files import OpenLogFileLimiter
from liftbridge.net.poller import POSSIBLE
from liftbridge.net.sockets import ReadCycle


class Waiter:
    """Collects the calls of the flusher's callbacks."""

    def __init__(self):
        self.synced = []
        self.errors = []
        self._seen = 0
        self._changed = trio.Event()

    def done(self, offset):
        self.synced.append(offset)
        self._notify()

    def failed(self, error):
        self.errors.append(error)
        self._notify()

    def _notify(self):
        self._changed.set()
        self._changed = trio.Event()

    async def called(self):
        """Wait for one call more than the calls before this one have seen."""
        self._seen += 1
        while len(self.synced) + len(self.errors) < self._seen:
            await self._changed.wait()


@pytest.fixture
def log(tmp_path):
    with_log = open_log(tmp_path / "log")
    yield with_log
    with_log.close()


async def test_requests_before_a_flush_share_it(nursery, log):
    flusher, waiter = GroupCommitFlusher(), Waiter()
    await nursery.start(flusher.run)
    for n in range(100):
        log.writer.append(numbered(n, 1))
        flusher.request(log.writer, waiter.done, waiter.failed)
    assert log.synced_offset == 0, "a request does not wait"
    await waiter.called()
    assert (waiter.synced, waiter.errors) == ([100], [])
    assert log.synced_offset == 100
    assert sum(flusher.counts) == 1


async def test_request_during_a_flush_joins_the_next_one(nursery, log):
    flusher, waiter = GroupCommitFlusher(), Waiter()
    await nursery.start(flusher.run)
    with log.writer.sync_lock:  # the disk is slow: the first sync has begun and waits
        log.writer.append(numbered(0, 1))
        flusher.request(log.writer, waiter.done, waiter.failed)
        await trio.testing.wait_all_tasks_blocked()
        for _ in range(50):
            flusher.request(log.writer, waiter.done, waiter.failed)
            await trio.lowlevel.checkpoint()
    await waiter.called()
    await waiter.called()
    assert waiter.synced == [1, 1]
    assert sum(flusher.counts) == 2


async def test_waiting_ack_does_not_wait_for_thousands_of_others(nursery, mock_clock):
    """Delayed syncs of thousands of logs are due at the same time."""

    class Counted:
        def begin_sync(self):
            return None

        def sync(self) -> int:
            synced.append(self)
            return len(synced)

    def late_done(offset):
        if not late.synced:  # here, because any number of flushes may end before a task runs
            flusher.request(Counted(), urgent.done, urgent.failed)
        late.done(offset)

    synced: list[Counted] = []
    flusher, late, urgent = GroupCommitFlusher(), Waiter(), Waiter()
    await nursery.start(flusher.run)
    for _ in range(10 * MAX_LOGS):
        flusher.request(Counted(), late_done, late.failed, delay=1)
    mock_clock.jump(1)
    await urgent.called()
    assert urgent.synced[0] <= 2 * MAX_LOGS + 1, "the flush that had begun, and its own"
    await flusher.drain()
    assert len(late.synced) == 10 * MAX_LOGS


async def test_every_requester_is_called_once(nursery, log):
    flusher, first, second = GroupCommitFlusher(), Waiter(), Waiter()
    log.writer.append(numbered(0, 1))
    for waiter in (first, second, first, second):
        flusher.request(log.writer, waiter.done, waiter.failed)
    await flusher.drain()
    assert (first.synced, second.synced) == ([1], [1])


@pytest.mark.skipif(not POSSIBLE, reason="there is no poller, whose thread does it")
async def test_a_single_file_is_synced_without_a_worker(nursery, log, monkeypatch):
    monkeypatch.setattr(flusher_module, "_sync_all", None)
    flusher, waiter = GroupCommitFlusher(), Waiter()
    await nursery.start(flusher.run)
    for n in range(5):
        log.writer.append(numbered(n, 1))
        flusher.request(log.writer, waiter.done, waiter.failed)
        await waiter.called()
    assert (waiter.synced, waiter.errors, log.synced_offset) == ([1, 2, 3, 4, 5], [], 5)
    assert sum(flusher.counts) == 5


async def test_a_single_file_that_cannot_be_synced_fails_its_log(nursery, tmp_path):
    flusher, waiter = GroupCommitFlusher(), Waiter()
    log = open_log(tmp_path / "log")
    await nursery.start(flusher.run)
    log.writer.append(numbered(0, 1))
    with descriptor_replaced(log.segments.active.fileno(), "/dev/null", os.O_RDWR):
        flusher.request(log.writer, waiter.done, waiter.failed)
        await waiter.called()
    assert waiter.synced == [] and isinstance(waiter.errors[0], LogFailedError)
    assert log.synced_offset == 0
    flusher.request(log.writer, waiter.done, waiter.failed)  # another fdatasync would succeed
    await waiter.called()
    assert len(waiter.errors) == 2
    with pytest.raises(LogFailedError):
        log.writer.append(numbered(1, 1))


async def test_log_is_closed_after_its_running_sync(log):
    log.writer.append(numbered(0, 1))
    begun = log.writer.begin_sync()
    assert begun is not None and log.writer.begin_sync() is None
    async with trio.open_nursery() as closing:
        closing.start_soon(trio.to_thread.run_sync, log.close)
        await trio.testing.wait_all_tasks_blocked(0.01)
        assert not log._state.closed
        assert log.writer.end_sync(0) == 1


async def test_failed_sync_affects_only_its_log(nursery, tmp_path):
    flusher, good, bad = GroupCommitFlusher(), Waiter(), Waiter()
    logs = [open_log(tmp_path / str(n)) for n in range(10)]
    for log in logs:
        log.writer.append(numbered(0, 3))
    with descriptor_replaced(logs[4].segments.active.fileno(), "/dev/null", os.O_RDWR):
        for log in logs:
            waiter = bad if log is logs[4] else good
            flusher.request(log.writer, waiter.done, waiter.failed)
        await flusher.drain()
    assert good.synced == [3] * 9
    assert good.errors == bad.synced == []
    assert [type(error) for error in bad.errors] == [LogFailedError]
    for log in logs:
        log.close()


async def test_urgent_request_does_not_wait_for_a_delayed_one(nursery, log, mock_clock):
    flusher, waiter = GroupCommitFlusher(), Waiter()
    await nursery.start(flusher.run)
    log.writer.append(numbered(0, 1))
    flusher.request(log.writer, waiter.done, waiter.failed, delay=0.05)
    mock_clock.jump(0.04)
    await trio.testing.wait_all_tasks_blocked()
    log.writer.append(numbered(1, 1))
    flusher.request(log.writer, waiter.done, waiter.failed, delay=0.05)
    await trio.testing.wait_all_tasks_blocked()
    assert waiter.synced == []
    mock_clock.jump(0.01)
    await waiter.called()
    assert waiter.synced == [2], "a later request does not put off an earlier one"

    log.writer.append(numbered(2, 1))
    flusher.request(log.writer, waiter.done, waiter.failed, delay=0.05)
    flusher.request(log.writer, waiter.done, waiter.failed)
    await waiter.called()
    assert waiter.synced == [2, 3]


async def test_cancellation_completes_running_syncs_and_drain_the_rest(tmp_path):
    flusher, waiter = GroupCommitFlusher(), Waiter()
    logs = [open_log(tmp_path / str(n)) for n in range(2)]
    for log in logs:
        log.writer.append(numbered(0, 2))
    async with trio.open_nursery() as nursery:
        await nursery.start(flusher.run)
        with logs[0].writer.sync_lock:
            flusher.request(logs[0].writer, waiter.done, waiter.failed)
            await trio.testing.wait_all_tasks_blocked()
            flusher.request(logs[1].writer, waiter.done, waiter.failed)
            nursery.cancel_scope.cancel()
            with trio.CancelScope(shield=True):
                await trio.testing.wait_all_tasks_blocked()
            assert nursery.child_tasks, "the flusher has left a sync alone"
        # leaving the nursery waits for the sync that is running
    assert waiter.synced == [2]
    assert (logs[0].synced_offset, logs[1].synced_offset) == (2, 0)
    await flusher.drain()
    assert waiter.synced == [2, 2]
    assert logs[1].synced_offset == 2
    for log in logs:
        log.close()


async def test_cancelled_flush_keeps_its_requests(log):
    flusher, waiter = GroupCommitFlusher(), Waiter()
    log.writer.append(numbered(0, 2))
    flusher.request(log.writer, waiter.done, waiter.failed)
    with trio.CancelScope() as scope:
        scope.cancel()
        await flusher.drain()
    assert waiter.synced == []
    await flusher.drain()
    assert waiter.synced == [2]


async def test_request_without_free_thread_is_kept(log, monkeypatch):
    def no_thread(*_):
        raise RuntimeError("can't start new thread")

    flusher, waiter = GroupCommitFlusher(), Waiter()
    log.writer.append(numbered(0, 2))
    flusher.request(log.writer, waiter.done, waiter.failed)
    with monkeypatch.context() as patch, pytest.raises(RuntimeError, match="new thread"):
        patch.setattr(trio.lowlevel, "start_thread_soon", no_thread)
        await flusher.drain()
    assert waiter.synced == []
    await flusher.drain()
    assert waiter.synced == [2]


async def test_request_while_reading_starts_its_flush_after_the_read(nursery, log):
    """Requests made by its callbacks start the next flush. No task is woken for either."""
    read_cycle = ReadCycle()
    flusher = GroupCommitFlusher(read_cycle)
    sent = []

    def send():
        sent.append(log.synced_offset)

    class Acks(Waiter):
        def done(self, offset):
            assert read_cycle.later(send), "what a callback sends leaves at the end of a turn"
            assert sent == [] if offset == 2 else [2]
            super().done(offset)
            if offset == 2:
                log.writer.append(numbered(2, 1))
                flusher.request(log.writer, self.done, self.failed)

    waiter = Acks()
    await nursery.start(flusher.run)
    await trio.testing.wait_all_tasks_blocked()
    with log.writer.sync_lock:
        with read_cycle:
            log.writer.append(numbered(0, 1))
            flusher.request(log.writer, waiter.done, waiter.failed)
            assert not flusher._running, "not before the turn is over, as others may ask in it"
            log.writer.append(numbered(1, 1))
        assert flusher._running == 1
        assert not flusher._wake.is_set()
    await waiter.called()
    await waiter.called()
    assert waiter.synced == [2, 3]
    assert sent == [2, 3]
    assert not flusher._wake.is_set()


async def test_request_before_the_flusher_runs_waits_for_it(nursery, log):
    read_cycle = ReadCycle()
    flusher, waiter = GroupCommitFlusher(read_cycle), Waiter()
    log.writer.append(numbered(0, 1))
    with read_cycle:
        flusher.request(log.writer, waiter.done, waiter.failed)
    assert not flusher._running
    await nursery.start(flusher.run)
    await waiter.called()
    assert waiter.synced == [1]


async def test_exception_of_a_callback_goes_to_its_own_failure_callback(log):
    flusher = GroupCommitFlusher()
    errors = []
    synced = []
    log.writer.append(numbered(0, 1))
    flusher.request(log.writer, lambda _: 1 / 0, errors.append)
    flusher.request(log.writer, synced.append, pytest.fail)
    await flusher.drain()
    assert [type(each) for each in errors] == [ZeroDivisionError]
    assert synced == [1]


async def test_exception_of_a_failure_callback_ends_the_flusher(log):
    flusher = GroupCommitFlusher()

    def fail(_):
        raise KeyError("a defect")

    log.writer.append(numbered(0, 1))
    flusher.request(log.writer, fail, fail)
    with pytest.RaisesGroup(pytest.RaisesExc(KeyError, match="a defect"), flatten_subgroups=True):
        async with trio.open_nursery() as nursery:
            await nursery.start(flusher.run)


async def test_callback_can_append_and_request_a_sync(nursery, log):
    """This is how a log under load is flushed continuously."""
    flusher = GroupCommitFlusher()
    finished = trio.Event()

    def done(offset):
        assert log.synced_offset >= offset
        if offset < 10:
            log.writer.append(numbered(offset, 1))
            flusher.request(log.writer, done, pytest.fail)
        else:
            finished.set()

    log.writer.append(numbered(0, 1))
    flusher.request(log.writer, done, pytest.fail)
    await nursery.start(flusher.run)
    await finished.wait()
    assert sum(flusher.counts) == 10


@pytest.mark.skipif(not POSSIBLE, reason="there is no poller, whose thread does it")
async def test_flush_of_many_logs_needs_a_worker_only_for_a_new_segment(nursery, tmp_path, monkeypatch):
    flusher, good, bad = GroupCommitFlusher(), Waiter(), Waiter()
    logs = [open_log(tmp_path / str(n)) for n in range(12)]
    await nursery.start(flusher.run)
    for log in logs:
        log.writer.append(numbered(0, 3))
    logs[0].writer.roll(1)
    in_workers, sync_all = [], flusher_module._sync_all
    with (
        monkeypatch.context() as patch,
        descriptor_replaced(logs[4].segments.active.fd, "/dev/null", os.O_RDWR),
    ):
        for log in logs:
            waiter = bad if log is logs[4] else good
            flusher.request(log.writer, waiter.done, waiter.failed)
        patch.setattr(
            flusher_module,
            "_sync_all",
            lambda progress, some: in_workers.extend(some) or sync_all(progress, some),
        )
        await flusher.drain()
    assert in_workers == [logs[0].writer]
    assert (good.synced, good.errors, bad.synced) == ([3] * 11, [], [])
    assert [type(error) for error in bad.errors] == [LogFailedError]
    assert not logs[0].writer.unsynced
    for log in logs:
        log.close()


def test_making_room_does_not_wait_for_a_sync_that_this_thread_has_to_end(log):
    files = OpenLogFileLimiter(capacity=0)
    log.writer.append(numbered(0, 1))
    assert log.writer.begin_sync() is not None
    files.add(log.writer)
    files.make_room()
    assert log.writer.end_sync(0) == 1
