"""Replacing segments after compaction: crashes at every step, disk errors and readers."""

import errno
import os
import shutil
import threading
import uuid
from functools import partial

import pytest
from compaction_helpers import HOUR, UNTHROTTLED, Entry, compact, entries, keyed, open_compacted, stored
from log_helpers import PREFIX, SHARED, STREAM, messages, read_all, read_all_reverse, segments
from rounds import soak

import liftbridge.log.maintenance as maintenance_module
from liftbridge._log import scan_batches
from liftbridge.log import (
    DiskBandwidthThrottle,
    LogClosedError,
    LogDamagedError,
    LogFailedError,
    LogIdentityMismatchError,
    LogOptions,
)
from liftbridge.log import files as files_module
from liftbridge.log.compaction_state import STATE_NAME
from liftbridge.log.files import index_path
from liftbridge.log.header import SegmentHeader
from liftbridge.log.manifest import Manifest
from liftbridge.log.recovery import recover
from liftbridge.log.segment_swap import CLEANED_SUFFIX, SWAP_SUFFIX, finish_swaps, swap_steps
from liftbridge.log.segments import PassThroughCodecFactory

OPTIONS = {"segment_max_bytes": 600}


class CrashError(BaseException):
    """The process ends here."""


def build(directory, batches=30, **options):
    log = open_compacted(directory, **{**OPTIONS, **options})
    for n in range(batches):
        keyed(
            log, (b"a", b"%d" % n), (b"b%d" % (n % 5), b"x" * 30), (None, b"") if n % 10 == 0 else (b"c", b"")
        )
    log.writer.sync()
    return log


def names(directory):
    return {path.name for path in directory.iterdir()}


def crashing(monkeypatch, after):
    """Let the process end behind so many of all steps of all swaps of a run."""
    left = [after]

    def steps(segment, end_offset):
        for step in swap_steps(segment, end_offset):
            yield lambda step=step: take(step)

    def take(step):
        if left[0] == 0:
            raise CrashError
        left[0] -= 1
        step()

    monkeypatch.setattr(maintenance_module, "swap_steps", steps)


def check_recovered(directory, before, end):
    """All keys have their last records, nothing was changed, no file is left over."""
    log = open_compacted(directory, **OPTIONS)
    assert log.damage == ()
    found = stored(directory)
    assert found.items() <= before.items()
    latest = {m.key: m.offset for m in read_all(log)}
    assert latest == end
    assert sorted(found) == [m.offset for m in read_all(log)]
    assert {path.suffix for path in directory.iterdir()} <= {".log", ".index", "", ".copy"}
    return log


def test_swap_survives_a_crash_after_every_step(scratch, monkeypatch):
    origin = scratch / "origin"
    log = build(origin)
    before = stored(origin)
    end = {m.key: m.offset for m in read_all(log)}
    log.close()
    steps = 0
    finals = []
    while True:
        directory = scratch / f"crash-{steps}"
        shutil.copytree(origin, directory)
        log = open_compacted(directory, **OPTIONS)
        with monkeypatch.context() as patch:
            crashing(patch, steps)
            try:
                compact(log)
                break
            except CrashError:
                pass
        left = names(directory)
        log = check_recovered(directory, before, end)
        # And the run that is made up for ends as if nothing had been.
        compact(log)
        final = stored(directory)
        log.close()
        check_recovered(directory, before, end).close()
        finals.append(final)
        steps += 1
    assert all(final == finals[0] for final in finals)
    assert steps >= 2 * len(swap_steps(segments(origin)[0], 1)), "several swaps were interrupted"
    assert not any(name.endswith(CLEANED_SUFFIX) for name in left)


def test_swap_survives_a_crash_while_removing_old_files(scratch, monkeypatch):
    """Any subset of the old files may remain, and the recovery may be interrupted as well."""
    log = build(scratch / "origin", segment_max_bytes=600)
    log.configure(LogOptions(compact=True, segment_max_bytes=10**6))  # all become one
    before = stored(log.directory)
    end = {m.key: m.offset for m in read_all(log)}
    with monkeypatch.context() as patch:
        crashing(patch, 2)  # the .swap is durable, nothing was removed
        with pytest.raises(CrashError):
            compact(log)
    olds = [path for path in log.directory.iterdir() if path.suffix in (".log", ".index")]
    olds.remove(segments(log.directory)[-1])
    for number in range(len(olds)):
        directory = scratch / f"crash-{number}"
        shutil.copytree(log.directory, directory)
        for path in olds[:number]:
            (directory / path.name).unlink()
        for after in range(4):
            again = scratch / f"crash-{number}-{after}"
            shutil.copytree(directory, again)
            synced = []
            with monkeypatch.context() as patch:
                patch.setattr(
                    "liftbridge.log.segment_swap.sync_directory",
                    lambda path, synced=synced, after=after: crash_at(synced, after),
                )
                if after < 2:
                    with pytest.raises(CrashError):
                        finish_swaps(again, STREAM, 3)
                else:
                    finish_swaps(again, STREAM, 3)
            check_recovered(again, before, end)
            shutil.rmtree(again)
        shutil.rmtree(directory)
    assert len(olds) > 5
    log.close()


def crash_at(synced, after):
    if len(synced) == after:
        raise CrashError
    synced.append(1)


def test_crash_before_writing_the_index_leaves_no_old_index(tmp_path, monkeypatch):
    log = build(tmp_path)
    before = stored(tmp_path)
    end = {m.key: m.offset for m in read_all(log)}

    def crash(segment, *_):
        assert segment.path.exists()
        assert not index_path(segment.path).exists()
        raise CrashError

    with monkeypatch.context() as patch:
        patch.setattr("liftbridge.log.state.try_write_index", crash)
        with pytest.raises(CrashError):
            compact(log)
    check_recovered(tmp_path, before, end).close()


def test_incomplete_swap_file_is_deleted(tmp_path):
    log = build(tmp_path)
    log.close()
    before = stored(tmp_path)
    (tmp_path / f"{0:020d}.log{CLEANED_SUFFIX}").write_bytes(b"half of it")
    log = open_compacted(tmp_path, **OPTIONS)
    assert stored(tmp_path) == before
    assert not list(tmp_path.glob(f"*{CLEANED_SUFFIX}"))
    log.close()


@pytest.mark.parametrize("content", [b"", b"x" * 5000, None])
def test_invalid_swap_is_rejected(tmp_path, content):
    log = build(tmp_path)
    log.close()
    before = names(tmp_path)
    swap = tmp_path / f"{0:020d}.log{SWAP_SUFFIX}"
    swap.write_bytes(segments(tmp_path)[0].read_bytes() if content is None else content)
    with pytest.raises(LogDamagedError):
        recover(tmp_path, log._state.stream_id, 3, PassThroughCodecFactory(), Manifest())
    assert names(tmp_path) == {*before, swap.name}, "nothing was removed for it"


def test_swap_of_another_log_is_rejected(tmp_path):
    log = build(tmp_path)
    log.close()
    before = names(tmp_path)
    swap = tmp_path / f"{0:020d}.log{SWAP_SUFFIX}"
    swap.write_bytes(SegmentHeader(uuid.uuid4(), 3, 0, 0, end_offset=10).encode(b""))
    with pytest.raises(LogIdentityMismatchError, match="not to stream"):
        recover(tmp_path, log._state.stream_id, 3, PassThroughCodecFactory(), Manifest())
    assert names(tmp_path) == {*before, swap.name}, "nothing was removed for it"


# ---- a disk that fails ----


def test_full_disk_leaves_the_log_unchanged(tmp_path, monkeypatch):
    log = build(tmp_path)
    before, there = stored(tmp_path), names(tmp_path)

    def full(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as patch:
        patch.setattr("liftbridge.log.compaction.sync_data", full)
        with pytest.raises(OSError, match="space"):
            compact(log)
    assert log.failed is None
    assert (stored(tmp_path), names(tmp_path)) == (before, there | {"producers"})
    keyed(log, (b"a", b"still usable"))
    compact(log)
    assert len(stored(tmp_path)) < len(before)
    log.close()


def test_failed_swap_fails_the_log_and_is_completed_by_recovery(tmp_path, monkeypatch):
    log = build(tmp_path)
    before = stored(tmp_path)
    end = {m.key: m.offset for m in read_all(log)}
    calls = []

    def failing(directory):
        calls.append(directory)
        if len(calls) == 2:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        files_module.sync_directory(directory)

    with monkeypatch.context() as patch:
        patch.setattr("liftbridge.log.segment_swap.sync_directory", failing)
        with pytest.raises(LogFailedError):
            compact(log)
    with pytest.raises(LogFailedError):
        keyed(log, (b"a", b""))
    check_recovered(tmp_path, before, end).close()


def test_compacted_segment_with_read_errors_is_not_used(tmp_path, monkeypatch):
    log = build(tmp_path)
    before, there = stored(tmp_path), names(tmp_path)

    def damage_and_scan(segment, size):
        os.pwrite(segment.fd, b"\xff", 4096 + 40)
        return scan_batches(segment, size)

    with monkeypatch.context() as patch:
        patch.setattr("liftbridge.log.compaction.scan_batches", damage_and_scan)
        with pytest.raises(OSError, match="does not read back"):
            compact(log)
    assert (stored(tmp_path), names(tmp_path)) == (before, there | {"producers"})
    log.close()


# ---- readers ----


def test_reader_keeps_its_open_segment_during_a_swap(tmp_path):
    log = build(tmp_path)
    everything = [m.offset for m in read_all(log)]
    view = log.segments
    held = [SHARED.open_segments.get(sealed) for sealed in view.sealed]
    compact(log)
    found = []
    for segment in held:
        frames, _ = segment.read_frames(segment.base_offset, segment.next_offset, PREFIX)
        found += [m.offset for m in messages(frames)]
    assert found == everything[: len(found)], "an old view shows what was there"
    assert len(found) > len(read_all(log))
    log.close()


def test_reader_with_an_outdated_view_restarts_on_the_new_one(tmp_path):
    log = build(tmp_path)
    view = log.segments
    compact(log)
    assert len(log.segments.sealed) < len(view.sealed)
    for sealed in view.sealed:
        assert log.reader._open_segment_at(view, sealed.base_offset, nowait=False) is None
        with pytest.raises(BlockingIOError):
            log.reader._open_segment_at(view, sealed.base_offset, nowait=True)
    log.close()


def test_reader_does_not_open_a_replaced_file(tmp_path, monkeypatch):
    """Opening a file waits while files are replaced and the view is not updated."""
    log = build(tmp_path)
    view = log.segments
    opened = []
    readers = []

    def steps(segment, end_offset):
        yield from swap_steps(segment, end_offset)
        for sealed in view.sealed:
            SHARED.open_segments.forget(sealed)
        read = partial(log.reader._open_segment_at, view, 0, nowait=False)
        reader = threading.Thread(target=lambda: opened.append(read()))
        reader.start()
        readers.append(reader)

    monkeypatch.setattr(maintenance_module, "swap_steps", steps)
    compact(log)
    for reader in readers:
        reader.join()
    assert opened == [None] * len(readers)
    assert readers
    log.close()


@pytest.mark.slow
def test_closing_during_a_compaction_ends_it(scratch):
    """After closing, the compaction changes no file of the log."""
    log = build(scratch / "origin")
    before = stored(log.directory)
    end = {m.key: m.offset for m in read_all(log)}
    log.close()

    class Closing(DiskBandwidthThrottle):
        left = 0

        def take(self, count):
            if self.left == 0:
                log.close()
            self.left -= 1

    for pieces in range(1000):
        directory = scratch / str(pieces)
        shutil.copytree(scratch / "origin", directory)
        log = open_compacted(directory, **OPTIONS)
        throttle = Closing()
        throttle.left = pieces
        try:
            log.compaction.compact(HOUR, log.next_offset, throttle)
        except LogClosedError:
            check_recovered(directory, before, end).close()
            continue
        log.close()
        break
    assert pieces > 20


def test_closing_waits_until_files_are_in_their_places(tmp_path, monkeypatch):
    log = build(tmp_path)
    closing = threading.Thread(target=log.close)
    closed_meanwhile = []

    def steps(segment, end_offset):
        closing.start()
        for step in swap_steps(segment, end_offset):
            yield step
            closed_meanwhile.append(log._state.closed)

    monkeypatch.setattr(maintenance_module, "swap_steps", steps)
    log.configure(LogOptions(compact=True, segment_max_bytes=10**6))  # one swap
    compact(log)
    closing.join()
    assert closed_meanwhile == [False] * len(closed_meanwhile)
    assert log._state.closed
    assert closed_meanwhile


@pytest.mark.slow
@pytest.mark.soak
def test_append_read_search_retain_and_compact_work_concurrently(tmp_path):
    """Each later read returns the same records of a key or fewer, but at least one."""
    log = open_compacted(
        tmp_path, segment_max_bytes=4000, compact_min_dirty_ratio=0, retention_max_bytes=40_000
    )
    done, cleaned = threading.Event(), threading.Event()
    errors = []
    runs = []

    def guarded(work):
        def run():
            try:
                # Without a pause, the readers hold the GIL, and each system call of the others waits for it.
                while not done.wait(0.002):
                    work()
            except BaseException as error:
                errors.append(error)
                done.set()
                cleaned.set()

        return threading.Thread(target=run)

    def check(found):
        offsets = [m.offset for m in found]
        assert offsets == sorted(set(offsets))
        for message in found:
            assert message.value == b"%d" % message.offset
            assert message.key == b"key-%d" % (message.offset % 50)

    def read():
        check(read_all(log))

    def read_back():
        check(read_all_reverse(log, log.next_offset - 1)[::-1])

    def search():
        wanted = max(log.next_offset - 100, 0) // 5 * 5  # the first record of a batch
        found = log.reader.offset_at_or_after(1000 * (wanted + 1))
        assert found >= wanted
        # Compaction and retention only remove records, so one that the search has passed cannot remain.
        assert not [m.offset for m in read_all(log) if wanted <= m.offset < found]

    def clean():
        log.writer.sync()
        runs.append(compact(log, now_ns=HOUR))
        log.retention.retain(HOUR, log.synced_offset)
        cleaned.set()

    threads = [guarded(work) for work in (read, read_back, search, clean)]
    for thread in threads:
        thread.start()
    for n in range(0, soak(3000, 6000), 5):
        if n % 300 == 0:
            cleaned.clear()
            if not done.is_set():
                cleaned.wait()  # so that the log is not ahead of its cleaning by hundreds of files
        if done.is_set():
            break
        batch = [Entry(b"key-%d" % (o % 50), b"%d" % o) for o in range(n, n + 5)]
        assert log.writer.append(entries(batch, 1000 * (n + 1))) == n
    done.set()
    for thread in threads:
        thread.join()
    if errors:
        raise errors[0]
    assert sum(run.records_removed for run in runs) > 1000
    log.writer.sync()
    (tmp_path / STATE_NAME).unlink()
    log.compaction.compact(HOUR, log.next_offset, UNTHROTTLED)
    keys = [m.key for m in read_all(log) if m.offset < log.segments.active.base_offset]
    assert len(keys) == len(set(keys))
    log.close()
    log = open_compacted(tmp_path)
    assert log.damage == ()
    assert {m.key for m in read_all(log)} == {b"key-%d" % n for n in range(50)}
    log.close()
