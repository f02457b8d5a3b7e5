"""Compaction by key: remaining records, schedule, limits and state."""

import struct

import pytest
from compaction_helpers import (
    CONTROL,
    HOUR,
    UNTHROTTLED,
    Entry,
    compact,
    entries,
    keyed,
    open_compacted,
    stored,
    stored_segments,
)
from log_helpers import BATCH_HEADER, SEGMENT_HEADER, STREAM, open_log, read_all, segments

from liftbridge._log import CompactionKeyMap, crc32c, siphash13
from liftbridge.log import (
    CleaningStoppedError,
    DiskBandwidthThrottle,
    Log,
    LogOptions,
    MasterKeyring,
    compaction,
)
from liftbridge.log.compaction_state import (
    STATE_NAME,
    CompactionState,
    read_state,
    truncate_state,
    write_state,
)
from liftbridge.log.encryption_keys import MasterKey

DAY = 24 * HOUR


def one_a_segment(directory, *records, **options):
    """A log with every record in a segment of its own, the last one active."""
    log = open_compacted(directory, segment_max_bytes=1, **options)
    for record in records:
        log.writer.append(entries([record], log.last_timestamp + 1))
    log.writer.sync()
    return log


def offsets(log):
    return sorted(stored(log.directory))


# ---- what remains ----


def test_last_record_of_every_key_remains(tmp_path):
    log = open_compacted(tmp_path, segment_max_bytes=400)
    for n in range(30):
        keyed(log, (b"a", b"%d" % n), (b"b%d" % (n % 3), b""), (None, b"plain"), (b"", b"empty key"))
    before = stored(tmp_path)
    last_sealed = log.segments.active.base_offset
    did = compact(log)
    after = stored(tmp_path)
    assert after.items() <= before.items(), "a record was changed"
    kept = [o for o in after if o < last_sealed]
    assert [o for o in kept if o % 4 == 0] == [last_sealed - 4], "of key a the last one"
    assert [o for o in kept if o % 4 == 1] == [last_sealed - 11, last_sealed - 7, last_sealed - 3]
    assert [o for o in kept if o % 4 > 1] == [o for o in range(last_sealed) if o % 4 > 1], "keyless ones stay"
    assert [m.offset for m in read_all(log)] == sorted(after)
    assert did.records_removed == len(before) - len(after)
    assert did.clean_offset == last_sealed
    log.close()


def test_compaction_is_off_by_default(tmp_path):
    log = open_log(tmp_path, segment_max_bytes=1)
    for _ in range(5):
        keyed(log, (b"a", b""))
    assert compact(log).bytes_read == 0
    assert offsets(log) == list(range(5))
    log.close()


@pytest.mark.parametrize("limit", range(7))
def test_records_from_the_limit_on_remain(tmp_path, limit):
    log = one_a_segment(tmp_path, *[Entry(b"a", b"")] * 6, compact_min_dirty_ratio=0)
    compact(log, limit_offset=limit)
    # The last record below the limit is that of its key there; offset 5 is in the active segment.
    assert offsets(log) == list(range(max(min(limit, 5) - 1, 0), 6))
    log.close()


def test_limit_inside_a_batch_is_respected(tmp_path):
    log = open_compacted(tmp_path, segment_max_bytes=1)
    keyed(log, *[(b"a", b"%d" % n) for n in range(10)])
    keyed(log, (None, b""))
    before = stored(tmp_path)
    assert compact(log, limit_offset=5).clean_offset == 5
    assert offsets(log) == [4, 5, 6, 7, 8, 9, 10]
    assert stored(tmp_path).items() <= before.items()
    only = stored_segments(tmp_path)[0].batches[0]
    assert (only.base_offset, only.last_delta, only.count) == (0, 9, 6), "the batch keeps its offsets"
    log.close()


def test_tombstone_is_removed_only_once_that_is_agreed(tmp_path):
    options = {"compact_min_dirty_ratio": 0}
    log = one_a_segment(tmp_path, Entry(b"a", b"1"), Entry(b"a", None), Entry(None, b""), **options)
    compact(log, now_ns=10 * DAY)
    assert offsets(log) == [1, 2]
    assert compact(log, now_ns=99 * DAY, removable=1).deletions_end == 2
    assert offsets(log) == [1, 2]
    log.close()
    log = open_compacted(tmp_path, segment_max_bytes=1, **options)
    did = compact(log, now_ns=11 * DAY, removable=2)
    assert did.records_removed == 1, "the agreement alone makes a run due"
    assert offsets(log) == [2]
    assert compact(log, now_ns=20 * DAY).bytes_read == 0, "nothing is left to wait for"
    log.close()


def test_empty_value_is_kept_if_tombstones_are_off(tmp_path):
    """Most clients cannot distinguish an empty value from a missing one."""
    options = {"compact_min_dirty_ratio": 0}
    entries = [Entry(b"a", b"1"), Entry(b"b", None), Entry(b"a", None), Entry(b"b", None), Entry(None, b"")]
    log = one_a_segment(tmp_path, *entries, **options, tombstones=False)
    for days in (10, 12, 1000):
        compact(log, now_ns=days * DAY, removable=4)
        assert offsets(log) == [2, 3, 4]
        log.close()
        log = open_compacted(tmp_path, segment_max_bytes=1, **options, tombstones=False)
    log.close()
    log = open_compacted(tmp_path, segment_max_bytes=1, **options)
    compact(log, now_ns=1000 * DAY, removable=4)
    assert offsets(log) == [4], "who opts in later has them deleted"
    log.close()


def test_expiry_in_the_clean_part_makes_one_run_due(tmp_path):
    log = one_a_segment(tmp_path, Entry(b"a", b"1", expiry=DAY), Entry(None, b""))
    assert compact(log).deletions_end == 0
    assert compact(log, now_ns=DAY - 1).bytes_read == 0
    assert compact(log, now_ns=DAY).deletions_end == 1
    assert compact(log, now_ns=2 * DAY).bytes_read == 0
    assert log.retention.retain(2 * DAY, 2) == 0, "retention leaves a deletion to compaction"
    assert compact(log, now_ns=2 * DAY, removable=1).records_removed == 1
    log.close()


def test_required_offsets_are_compacted_in_the_active_segment(tmp_path):
    log = open_compacted(tmp_path)
    keyed(log, (b"a", b"1"), (b"a", None))
    assert log.compaction.compact(HOUR, 2, UNTHROTTLED, required=2).records_removed == 1
    assert log.compaction.clean_offset() == 2
    log.close()


def test_a_tombstone_does_not_outlive_a_newer_record(tmp_path):
    log = one_a_segment(tmp_path, Entry(b"a", b"1"), Entry(b"a", None), Entry(b"a", b"2"), Entry(None, b""))
    compact(log)
    assert offsets(log) == [2, 3]
    log.close()


def test_record_without_key_and_value_is_not_a_tombstone(tmp_path):
    nothing = [Entry(None, None), Entry(b"", None)]
    log = one_a_segment(tmp_path, *nothing, Entry(b"a", None), *nothing)
    compact(log)
    compact(log, now_ns=2 * HOUR, removable=4)
    assert offsets(log) == [0, 1, 3, 4]
    log.close()


def test_expired_record_removes_older_ones_of_its_key(tmp_path):
    log = one_a_segment(
        tmp_path,
        Entry(b"a", b"old"),
        Entry(b"a", b"new", expiry=HOUR),
        Entry(b"b", b"", expiry=HOUR + 1),
        Entry(None, b"", expiry=HOUR),
        Entry(b"c", b"", expiry=HOUR),
    )
    compact(log, now_ns=HOUR)
    assert offsets(log) == [1, 2, 3, 4]
    compact(log, now_ns=HOUR, removable=5)
    assert offsets(log) == [2, 4], "offset 4 is in the active segment"
    log.close()


def test_crash_does_not_restore_records_older_than_an_expired_one(tmp_path, monkeypatch):
    """Segments are replaced from the oldest to the newest."""
    records = [Entry(b"a", b"old"), Entry(b"a", b"new", expiry=HOUR), Entry(None, b"")]
    log = open_compacted(tmp_path, segment_max_bytes=1)
    for record in records:
        log.writer.append(entries([record, Entry(None, b"x" * 2000)], log.last_timestamp + 1))
    log.configure(LogOptions(compact=True, segment_max_bytes=2500))  # so that they are not merged
    seen = []
    install = compaction.install_segments

    def spy(*arguments):
        install(*arguments)
        seen.append(offsets(log))

    monkeypatch.setattr(compaction, "install_segments", spy)
    compact(log, removable=6)
    assert seen == [[1, 2, 3, 4, 5], [1, 3, 4, 5]]
    log.close()


def test_epochs_are_kept_when_all_records_are_removed(tmp_path):
    log = open_compacted(tmp_path, segment_max_bytes=1)
    keyed(log, (b"a", b"0"), epoch=1)
    log.writer.begin_epoch(3)
    keyed(log, (b"a", b"1"), epoch=3)
    keyed(log, (b"a", b"2"), (b"a", b"3"), epoch=4)  # no control batch tells of it, nor of the next
    keyed(log, (b"a", b"4"), epoch=5)
    keyed(log, (None, b""), epoch=5)
    epochs = ((1, 0), (3, 1), (4, 2), (5, 4))
    assert log.epochs == epochs
    compact(log)
    assert offsets(log) == [4, 5]
    assert log.epochs == epochs
    controls = [b for s in stored_segments(tmp_path) for b in s.batches if b.attributes & CONTROL]
    assert [(b.epoch, b.base_offset) for b in controls] == [(1, 0), (3, 1), (4, 2)]
    log.close()
    log = open_compacted(tmp_path, segment_max_bytes=1)
    assert log.epochs == epochs
    log.close()


def test_second_compaction_changes_nothing(tmp_path):
    log = open_compacted(tmp_path, segment_max_bytes=500, compact_min_dirty_ratio=0)
    for n in range(40):
        keyed(log, (b"k%d" % (n % 6), b"x" * 50))
    compact(log)
    files = {path: path.read_bytes() for path in tmp_path.iterdir()}
    for _ in range(2):
        did = compact(log)
        assert (did.bytes_written, did.records_removed) == (0, 0)
    (tmp_path / STATE_NAME).unlink()
    did = compact(log)
    assert did.bytes_read > 0
    assert (did.bytes_written, did.records_removed) == (0, 0)
    assert {path: path.read_bytes() for path in tmp_path.iterdir()} == files
    log.close()


# ---- keys ----


@pytest.mark.parametrize(
    ("data", "known"),
    [
        (b"a", 0x407448D2B89B1813),
        (b"1234567", 0xA33D651594FDAE81),
        (b"12345678", 0x3489982430560A87),
        (b"123456789", 0x0FBC0F0007965FCF),
        (bytes(range(64)), 0x75E05FD5BBC870C6),
    ],
)
def test_siphash_equals_reference(data, known):
    """The values are those of Python's hash() since 3.11, with PYTHONHASHSEED=0."""
    assert siphash13(data, 0, 0) == known
    assert siphash13(data, 1, 0) != known != siphash13(data, 0, 1)


def forge(path, **fields):
    """Change fields of the only batch of a file, each given as format, value and position in the batch."""
    content = bytearray(path.read_bytes())
    for kind, value, at in fields.values():
        struct.pack_into(kind, content, SEGMENT_HEADER + at, value)
    struct.pack_into("<I", content, SEGMENT_HEADER + 72, 0)  # whatever batch was in front of it
    struct.pack_into("<I", content, SEGMENT_HEADER + 8, crc32c(content[SEGMENT_HEADER + 12 :]))
    path.write_bytes(content)


def test_colliding_keys_are_different_keys(tmp_path):
    log = one_a_segment(tmp_path, Entry(b"mine", b""), Entry(b"theirs", b""), Entry(None, b""))
    log.close()
    for path in segments(tmp_path)[:2]:
        forge(path, stored_hash=("<Q", 12345, BATCH_HEADER + 16))
    forge(segments(tmp_path)[2])
    for path in tmp_path.glob("*.index"):
        path.unlink()
    log = open_compacted(tmp_path, segment_max_bytes=1)
    compact(log)
    assert [m.key for m in read_all(log)] == [b"mine", b"theirs", b""]
    log.close()


def test_keys_of_a_malformed_batch_remove_nothing(tmp_path):
    log = one_a_segment(tmp_path, Entry(b"a", b"1"), compact_min_dirty_ratio=0)
    keyed(log, *[(b"a", b"2")] * 100)
    keyed(log, (None, b""))
    log.close()
    path = segments(tmp_path)[1]
    content = path.read_bytes()
    (size,) = struct.unpack_from("<I", content, SEGMENT_HEADER + BATCH_HEADER)
    assert len(content) == SEGMENT_HEADER + BATCH_HEADER + 100 * size
    forge(path, last_record=("<I", 1 << 30, len(content) - SEGMENT_HEADER - size))
    forge(segments(tmp_path)[2])
    for index in tmp_path.glob("*.index"):
        index.unlink()
    log = open_compacted(tmp_path, segment_max_bytes=1, compact_min_dirty_ratio=0)
    did = compact(log)
    assert (did.clean_offset, did.records_removed) == (1, 0)
    log.close()


def test_small_key_map_requires_several_runs(tmp_path):
    log = open_compacted(
        tmp_path, segment_max_bytes=3000, compact_memory_bytes=1024, compact_min_dirty_ratio=0
    )
    for _ in range(2):
        for n in range(200):
            keyed(log, (b"key-%d" % n, b"x" * 20))
    keyed(log, (None, b"x" * 3000))
    most = 1024 // 24 // 4 * 3
    cleaned = [0]
    while True:
        did = compact(log)
        if did.clean_offset == cleaned[-1]:
            break
        assert did.clean_offset - cleaned[-1] >= min(most, 400 - cleaned[-1])
        cleaned.append(did.clean_offset)
    assert len(cleaned) > 400 // most
    assert offsets(log) == list(range(200, 401))
    log.close()


def test_incomplete_run_reports_remaining_work(tmp_path):
    """The remaining part may be too small to cause another run."""
    log = open_compacted(tmp_path, segment_max_bytes=3000, compact_memory_bytes=4096)
    for _ in range(2):
        for n in range(200):
            keyed(log, (b"key-%d" % n, b"x" * 20))
    keyed(log, (None, b"x" * 3000))
    did = compact(log)
    while did.unfinished:
        assert offsets(log) != list(range(200, 401))
        before, did = (
            did,
            log.compaction.compact(
                HOUR, log.next_offset, UNTHROTTLED, required=log.segments.active.base_offset
            ),
        )
        assert did.clean_offset > before.clean_offset
    assert offsets(log) == list(range(200, 401))
    log.close()


def test_key_map_below_minimum_size_is_rejected():
    with pytest.raises(ValueError, match="too few"):
        CompactionKeyMap(40, 10, bytes(16))
    with pytest.raises(ValueError, match="16 bytes"):
        CompactionKeyMap(1000, 10, bytes(15))


# ---- when ----


def test_small_dirty_part_is_not_compacted(tmp_path):
    log = one_a_segment(tmp_path, *[Entry(b"%d" % n, b"") for n in range(10)], compact_min_dirty_ratio=0.5)
    assert compact(log).clean_offset == 9
    while log.next_offset < 18:
        log.writer.append(entries([Entry(b"a", b"")], log.last_timestamp + 1))
        assert compact(log).bytes_read == 0, "the dirty part is smaller than the clean one"
    log.writer.append(entries([Entry(b"a", b"")], log.last_timestamp + 1))
    assert compact(log).clean_offset == 18
    log.close()


def test_small_dirty_part_is_compacted_after_max_lag(tmp_path):
    log = one_a_segment(tmp_path, *[Entry(b"%d" % n, b"") for n in range(10)], compact_max_lag_ns=HOUR)
    compact(log)
    log.writer.append(entries([Entry(b"a", b"")], 10 * HOUR))
    log.writer.append(entries([Entry(b"a", b"")], 20 * HOUR))
    assert log.next_offset == 12
    log.configure(LogOptions(compact=True, compact_max_lag_ns=2 * HOUR, compact_min_dirty_ratio=1))
    (tmp_path / STATE_NAME).unlink()
    write_state(tmp_path, CompactionState(10))
    assert compact(log, now_ns=12 * HOUR - 1).bytes_read == 0
    assert compact(log, now_ns=12 * HOUR).clean_offset == 11
    log.close()


def test_records_below_min_lag_are_not_compacted(tmp_path):
    log = one_a_segment(
        tmp_path, *[Entry(b"a", b"")] * 5, compact_min_lag_ns=100, compact_min_dirty_ratio=0
    )  # at 1, 2, ... 5 ns
    assert compact(log, now_ns=100).bytes_read == 0
    assert compact(log, now_ns=103).clean_offset == 2, "the third segment was sealed at 4 ns"
    assert compact(log, now_ns=104).clean_offset == 3
    assert offsets(log) == [2, 3, 4]
    log.close()


def test_compaction_continues_after_retention_passed_the_clean_offset(tmp_path):
    log = one_a_segment(tmp_path, *[Entry(b"%d" % n, b"") for n in range(10)])
    write_state(tmp_path, CompactionState(2))
    log.configure(LogOptions(compact=True, segment_max_bytes=1, retention_max_messages=4))
    log.retention.retain(HOUR, 10)
    assert log.start_offset == 6
    assert compact(log).clean_offset == 9
    log.close()


# ---- segments ----


def test_small_neighbouring_segments_are_merged(tmp_path):
    log = one_a_segment(tmp_path, *[Entry(b"%d" % n, b"") for n in range(20)])
    size = stored_segments(tmp_path)[0]
    log.configure(LogOptions(compact=True, segment_max_bytes=10**6))
    did = compact(log)
    assert (did.segments_before, did.segments_after, did.records_removed) == (19, 1, 0)
    assert [path.stem for path in segments(tmp_path)] == [f"{0:020d}", f"{19:020d}"]
    found = stored_segments(tmp_path)[0]
    assert (size.end_offset, found.end_offset) == (-1, 19)
    assert [m.offset for m in read_all(log)] == list(range(20))
    log.close()


def test_merged_segments_keep_within_the_limit(tmp_path):
    log = one_a_segment(tmp_path, *[Entry(b"%d" % n, b"x" * 100) for n in range(50)])
    log.configure(LogOptions(compact=True, segment_max_bytes=1500))
    compact(log)
    sizes = [path.stat().st_size - SEGMENT_HEADER for path in segments(tmp_path)[:-1]]
    assert len(sizes) > 3
    assert max(sizes) <= 1500
    assert all(size + sizes[0] // 4 > 1500 for size in sizes[:-1]), "no room was left for another one"
    log.close()


def test_full_segment_without_removed_records_is_not_rewritten(tmp_path):
    log = open_compacted(tmp_path, segment_max_bytes=2000, compact_min_dirty_ratio=0)
    for n in range(8):
        keyed(log, *[(b"%d-%d" % (n, i), b"x" * 100) for i in range(10)])
    first = segments(tmp_path)[0]
    before = first.stat()
    did = compact(log)
    assert (did.records_removed, did.bytes_written) == (0, 0)
    assert did.clean_offset == log.segments.active.base_offset
    assert (first.stat().st_ino, first.stat().st_mtime_ns) == (before.st_ino, before.st_mtime_ns)
    log.close()


def test_segments_without_remaining_records_are_removed(tmp_path):
    log = one_a_segment(tmp_path, *[Entry(b"a", b"", expiry=1)] * 10)
    assert compact(log, removable=9).records_removed == 9
    assert offsets(log) == [9]
    assert read_all(log) == []
    assert (log.start_offset, log.next_offset) == (0, 10)
    assert log.reader.offset_at_or_after(0) == 9
    log.close()
    log = open_compacted(tmp_path, segment_max_bytes=1)
    assert log.damage == ()
    keyed(log, (b"a", b""))
    assert [m.offset for m in read_all(log)] == [10]
    log.close()


# ---- bodies that are compressed or encrypted ----


@pytest.mark.parametrize(("compression", "encryption"), [("lz4", False), ("none", True), ("zstd", True)])
def test_compressed_and_encrypted_batches_are_compacted(tmp_path, compression, encryption):
    options = LogOptions(compact=True, segment_max_bytes=300, compression=compression, encryption=encryption)
    keyring = MasterKeyring(MasterKey.of(b"0123456789abcdef", "test")) if encryption else None

    def reopen():
        return Log.open(tmp_path, stream_id=STREAM, partition=3, options=options, keyring=keyring)

    log = reopen()
    for n in range(40):
        keyed(log, (b"a", b"marker" * 90 + b"%d" % n), (b"b%d" % (n % 4), b"%d" % n), (None, b""))
    wanted = {m.offset: m for m in read_all(log)}
    end = log.segments.active.base_offset
    did = compact(log)
    assert did.segments_after < did.segments_before
    found = {m.offset: m for m in read_all(log)}
    assert found.items() <= wanted.items()
    assert [o for o in found if o % 3 == 0 and o < end] == [end - 3]
    assert [o for o in found if o % 3 == 1 and o < end] == [end - 11, end - 8, end - 5, end - 2]
    log.close()
    log = reopen()
    assert {m.offset: m for m in read_all(log)} == found
    log.close()
    for path in tmp_path.iterdir():
        assert (b"marker" * 90) not in path.read_bytes()


# ---- damage ----


def damage(path, at=SEGMENT_HEADER + BATCH_HEADER + 20):
    with path.open("r+b") as file:
        file.seek(at)
        byte = file.read(1)
        file.seek(at)
        file.write(bytes([byte[0] ^ 1]))


def test_run_ends_before_damage_in_the_dirty_part(tmp_path):
    log = one_a_segment(tmp_path, *[Entry(b"a", b"")] * 6, compact_min_dirty_ratio=0)
    damage(segments(tmp_path)[3])
    assert compact(log).clean_offset == 3
    assert [path.stem for path in segments(tmp_path)] == [f"{n:020d}" for n in (0, 2, 3, 4, 5)]
    assert compact(log).clean_offset == 3
    log.close()


def test_records_that_may_depend_on_damage_remain(tmp_path):
    """The damaged part may contain an older record, which the tombstone still has to hide."""
    records = [Entry(b"a", b"1"), Entry(b"a", None), Entry(b"b", b"", expiry=2 * HOUR), Entry(None, b"")]
    log = one_a_segment(tmp_path, *records, Entry(None, b""), compact_min_dirty_ratio=0)
    write_state(tmp_path, CompactionState(2, 2))
    damage(segments(tmp_path)[0])
    did = compact(log, now_ns=3 * HOUR, removable=4)
    assert did.records_removed == 0
    assert did.clean_offset == 4
    log.close()


# ---- the state file ----


def test_compaction_state_survives_restart(tmp_path):
    assert read_state(tmp_path) == CompactionState()
    state = CompactionState(7, 6, 5, 4, 3)
    write_state(tmp_path, state)
    assert read_state(tmp_path) == state


def test_damaged_compaction_state_is_ignored(tmp_path):
    state = CompactionState(7, 6)
    write_state(tmp_path, state)
    content = (tmp_path / STATE_NAME).read_bytes()
    for n in range(len(content)):
        (tmp_path / STATE_NAME).write_bytes(content[:n])
        assert read_state(tmp_path) == CompactionState()
        spoilt = bytearray(content)
        spoilt[n] ^= 1
        (tmp_path / STATE_NAME).write_bytes(spoilt)
        assert read_state(tmp_path) == CompactionState()


def test_truncation_lowers_the_clean_offset(tmp_path):
    write_state(tmp_path, CompactionState(9, 8))
    truncate_state(tmp_path, 9)
    assert read_state(tmp_path).offset == 9
    truncate_state(tmp_path, 6)
    assert read_state(tmp_path) == CompactionState(6, 6)


def test_truncated_log_is_compacted_again(tmp_path):
    log = one_a_segment(tmp_path, *[Entry(b"%d" % n, b"") for n in range(10)], compact_min_dirty_ratio=0)
    compact(log)
    log.truncation.truncate(4)
    start = log.next_offset
    assert start <= 4
    while log.next_offset < 10:
        log.writer.append(entries([Entry(b"a", b"")], log.last_timestamp + 1))
    compact(log)
    assert offsets(log) == [*range(start), 8, 9]
    log.close()


# ---- being stopped ----


def test_stopped_run_leaves_no_files(tmp_path):
    log = one_a_segment(tmp_path, *[Entry(b"a", b"")] * 20)
    names = {path.name for path in tmp_path.iterdir()}

    class Stopping(DiskBandwidthThrottle):
        left = 0

        def take(self, count):
            self.left -= 1
            if self.left < 0:
                self.stop()
            super().take(count)

    before = stored(tmp_path)
    pieces = 0
    while stored(tmp_path) == before:
        throttle = Stopping()
        throttle.left = pieces
        pieces += 1
        try:
            log.compaction.compact(HOUR, 20, throttle)
        except CleaningStoppedError:
            assert {path.name for path in tmp_path.iterdir()} - {"producers"} == names
    assert pieces > 40, "it was stopped at every piece of the work"
    assert offsets(log) == [18, 19]
    log.close()


@pytest.mark.parametrize(
    ("option", "value"),
    [
        ("compact_min_dirty_ratio", 1.01),
        ("compact_min_dirty_ratio", -0.1),
        ("compact_memory_bytes", 1023),
        ("tombstone_retention_ns", -1),
    ],
)
def test_compaction_options_out_of_range_are_rejected(option, value):
    with pytest.raises(ValueError, match=option):
        LogOptions(**{option: value})


def test_a_closed_log_is_not_compacted(tmp_path):
    log = one_a_segment(tmp_path, *[Entry(b"a", b"")] * 3)
    log.close()
    from liftbridge.log import LogClosedError

    with pytest.raises(LogClosedError):
        log.compaction.compact(HOUR, 3, UNTHROTTLED)
