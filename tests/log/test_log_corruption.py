"""Damage in any file is detected, reported with its place, and loses nothing else."""

import os
import random
import shutil
import uuid

import pytest
from keyed_helpers import KEYRING
from log_helpers import (
    BATCH_HEADER,
    PREFIX,
    SEGMENT_HEADER,
    STREAM,
    Record,
    batch,
    check_past_damage,
    indexes,
    messages,
    numbered,
    numbers,
    open_log,
    read_all,
    segments,
)

from liftbridge._log import (
    LogSegment,
    crc32c,
    first_offset_since,
    read_frames_backwards,
    scan_batches,
    truncation_boundary,
)
from liftbridge.log import CorruptBatchError, Log, LogDamagedError, LogIdentityMismatchError, LogOptions
from liftbridge.log.index import load_index, read_summary
from liftbridge.log.inspect import InspectionFinding, LogInspector

SEGMENT_MAX = 700  # two batches of three records


def build(directory, batches=3, close=False, **options):
    """A log of batches of three numbered records; returns the position of each batch in the last file."""
    log = open_log(directory, **options)
    positions = []
    for n in range(batches):
        log.writer.append(numbered(3 * n, 3))
        positions.append(log.segments.active.last_position)
    log.writer.sync()
    if close:
        log.close()
    return positions


def copies(tmp_path, original, count):
    for n in range(count):
        directory = tmp_path / f"copy{n}"
        shutil.copytree(original, directory)
        yield directory
        shutil.rmtree(directory)


def flip(path, position, mask=0x41):
    with path.open("r+b") as file:
        file.seek(position)
        byte = file.read(1)[0]
        file.seek(position)
        file.write(bytes([byte ^ mask]))


@pytest.mark.slow
def test_flipped_byte_in_an_uncleanly_closed_segment_is_detected(scratch):
    """Only damage in the last batch cannot be distinguished from a torn write."""
    positions = build(scratch / "log")
    size = segments(scratch / "log")[0].stat().st_size
    for index in indexes(scratch / "log"):
        index.unlink()
    places = [*range(0, 68, 3), 67, 100, 1023, *range(SEGMENT_HEADER, size, 3)]
    for place, directory in zip(places, copies(scratch, scratch / "log", len(places)), strict=True):
        flip(segments(directory)[0], place)
        if place >= positions[-1]:
            log = open_log(directory)
            assert (log.next_offset, log.truncated_bytes) == (6, size - positions[-1])
            assert numbers(read_all(log)) == [0, 1, 2, 3, 4, 5]
            continue
        for _ in range(2):
            log = open_log(directory)
            damaged = (
                [n for n, p in enumerate(positions) if p <= place][-1] if place >= SEGMENT_HEADER else None
            )
            position = positions[damaged] if damaged is not None else 0
            assert [(each.path, each.position) for each in log.damage] == [(segments(directory)[0], position)]
            lost = check_past_damage(log, 9)
            assert lost == (set() if damaged is None else set(range(3 * damaged, 3 * damaged + 3))), place
            assert segments(directory)[0].stat().st_size == size, "damage must not cost anything more"
            assert (log.next_offset, log.truncated_bytes) == (9, 0)
            log.close()


@pytest.mark.slow
def test_flipped_byte_in_a_cleanly_closed_segment_is_detected(scratch):
    """The index contains the synced length, so even the last batch is not taken for a torn write."""
    positions = build(scratch / "log", close=True)
    size = segments(scratch / "log")[0].stat().st_size
    places = range(SEGMENT_HEADER, size, 3)
    for place, directory in zip(places, copies(scratch, scratch / "log", len(places)), strict=True):
        flip(segments(directory)[0], place)
        log = open_log(directory)
        damaged = [n for n, p in enumerate(positions) if p <= place][-1]
        # Only the last batch is looked at when a log is opened that was closed well.
        assert [each.position for each in log.damage] == ([positions[-1]] if damaged == 2 else [])
        assert check_past_damage(log, 9) == set(range(3 * damaged, 3 * damaged + 3))
        with pytest.raises(CorruptBatchError) as caught:
            log.reader.read_frames(3 * damaged, 9, PREFIX)
        assert caught.value.position == positions[damaged]
        assert log.writer.append(numbered(9, 1)) == 9
        assert log.reader.offset_at_or_after(9000) == 9
        log.close()


def test_flipped_byte_in_a_segment_without_index_is_detected(scratch):
    build(scratch / "log", batches=5, segment_max_bytes=SEGMENT_MAX)
    first = segments(scratch / "log")[0]
    size = first.stat().st_size
    for index in indexes(scratch / "log"):
        index.unlink()
    places = [0, 20, 33, 67, *range(SEGMENT_HEADER, size, 3)]
    for place, directory in zip(places, copies(scratch, scratch / "log", len(places)), strict=True):
        flip(segments(directory)[0], place)
        log = open_log(directory, segment_max_bytes=SEGMENT_MAX)
        assert [each.path for each in log.damage] == [segments(directory)[0]]
        lost = check_past_damage(log, 15)
        assert len(lost) == (3 if place >= SEGMENT_HEADER else 0)
        log.close()


def test_flipped_byte_in_an_index_loses_nothing(scratch):
    build(scratch / "log", batches=5, segment_max_bytes=SEGMENT_MAX)
    size = indexes(scratch / "log")[0].stat().st_size
    for place, directory in zip(range(size), copies(scratch, scratch / "log", size), strict=True):
        flip(indexes(directory)[0], place)
        log = open_log(directory, segment_max_bytes=SEGMENT_MAX)
        assert numbers(read_all(log)) == list(range(15))
        assert log.reader.offset_at_or_after(4000) == 4
        log.close()


@pytest.mark.slow
def test_flipped_byte_in_an_index_is_detected(tmp_path):
    log = open_log(tmp_path)
    for n in range(0, 300, 10):
        log.writer.append(numbered(n, 10, size=300))
    log.close()
    (path,), (index,) = segments(tmp_path), indexes(tmp_path)
    summary = read_summary(index, STREAM, 3, 0)
    original = index.read_bytes()
    assert load_index(LogSegment(-1, path, 0), summary)
    for place in range(len(original)):
        flip(index, place, 1 << place % 8)
        assert not load_index(LogSegment(-1, path, 0), summary)
        index.write_bytes(original)
    for length in range(len(original)):
        index.write_bytes(original[:length])
        assert not load_index(LogSegment(-1, path, 0), summary)


@pytest.mark.parametrize("seed", range(40))
def test_random_damage_is_detected(tmp_path, seed):
    """Data is truncated, zeroed, repeated or randomized. Readers get no wrong record."""
    chance = random.Random(seed)
    build(
        tmp_path,
        batches=8,
        close=chance.random() < 0.5,
        segment_max_bytes=chance.choice([SEGMENT_MAX, 100_000]),
    )
    for _ in range(chance.randint(1, 3)):
        path = chance.choice(segments(tmp_path) + indexes(tmp_path))
        content = bytearray(path.read_bytes())
        start = chance.randrange(len(content))
        stop = min(len(content), start + chance.choice([1, 16, 500, 5000]))
        match chance.randrange(4):
            case 0:
                del content[start:stop]
            case 1:
                content[start:stop] = bytes(stop - start)
            case 2:
                content[start:start] = content[start:stop]
            case 3:
                content[start:stop] = chance.randbytes(stop - start)
        path.write_bytes(content)
    try:
        log = open_log(tmp_path, segment_max_bytes=SEGMENT_MAX)
    except LogDamagedError as error:
        assert str(tmp_path) in str(error)
        return
    check_past_damage(log, log.next_offset)
    log.writer.append(numbered(log.next_offset, 2))
    check_past_damage(log, log.next_offset)
    log.close()
    log = open_log(tmp_path, segment_max_bytes=SEGMENT_MAX)
    check_past_damage(log, log.next_offset)
    log.close()


def test_misplaced_valid_batch_is_detected(tmp_path):
    """A repeated batch has a valid checksum, but wrong offsets."""
    positions = build(tmp_path, batches=3)
    path = segments(tmp_path)[0]
    content = path.read_bytes()
    path.write_bytes(content[: positions[1]] + content[positions[0] : positions[1]] + content[positions[1] :])
    log = open_log(tmp_path)
    (damage,) = log.damage
    assert (damage.position, damage.first_offset, damage.next_offset) == (positions[1], 3, 3)
    assert "base offset" in damage.reason
    assert "no offset is lost" in str(damage)
    assert check_past_damage(log, 9) == set()
    log.close()


@pytest.mark.parametrize(("change", "lost"), [("swapped", {3, 4, 5}), ("doubled", {6, 7, 8})])
def test_swapped_batches_in_an_indexed_segment_are_detected(tmp_path, change, lost):
    """Size and checksums are valid, and the segment is not scanned, so the read has to detect it."""
    _, *positions = build(tmp_path, batches=4, close=True)
    path = segments(tmp_path)[0]
    content = path.read_bytes()
    first, second = content[positions[0] : positions[1]], content[positions[1] : positions[2]]
    assert len(first) == len(second)
    replaced = second + first if change == "swapped" else first + first
    path.write_bytes(content[: positions[0]] + replaced + content[positions[2] :])
    log = open_log(tmp_path)
    assert log.scanned_bytes == 0, "there is nothing to test when it was scanned"
    assert log.reader.offset_at_or_after(1000 * min(lost)) == max(lost) + 1
    assert check_past_damage(log, 12) == lost
    with pytest.raises(CorruptBatchError, match="base offset"):
        truncation_boundary(log.segments.active, max(lost))
    assert log.truncation.truncate(max(lost)) == max(lost)
    assert check_past_damage(log, max(lost)) == lost - {max(lost)}
    log.close()


@pytest.mark.parametrize("synced", [True, False])
def test_batches_prove_what_was_synced_before_power_loss(tmp_path, synced):
    """Damage in synced data is a hole. Damage in unsynced data is the end of the log."""
    log = open_log(tmp_path)
    for n in range(0, 10, 2):
        log.writer.append(numbered(n, 2))
        if synced:
            log.writer.sync()
        if n == 2:
            damaged = log.segments.active.last_position
    flip(segments(tmp_path)[0], damaged + BATCH_HEADER)
    log = open_log(tmp_path, power_lost=True)
    if synced:
        assert (log.next_offset, log.truncated_bytes) == (10, 0)
        assert [(each.first_offset, each.next_offset) for each in log.damage] == [(2, 4)]
        assert check_past_damage(log, 10) == {2, 3}
    else:
        assert (log.next_offset, log.damage) == (2, ())
        assert log.truncated_bytes > 0
        assert numbers(read_all(log)) == [0, 1]
    log.close()


def test_batch_of_another_history_is_detected_by_the_checksum_chain(tmp_path):
    """Its checksum and offsets are valid, but it followed another batch."""
    positions = build(tmp_path / "a", batches=3)
    other = open_log(tmp_path / "b")
    other.writer.append(batch(Record(b"%d:" % n + b"y" * 20, 1000 * n) for n in range(3)))
    other.writer.append(numbered(3, 3))
    other.close()
    path = segments(tmp_path / "a")[0]
    foreign = segments(tmp_path / "b")[0].read_bytes()
    content = path.read_bytes()
    assert len(foreign) == positions[2]
    path.write_bytes(content[: positions[1]] + foreign[positions[1] :] + content[positions[2] :])
    log = open_log(tmp_path / "a")
    assert [each.reason for each in log.damage] == [
        "it was written after a different batch than the one that precedes it"
    ] * 2
    assert check_past_damage(log, 9) == set()
    log.close()


def rewritten(path, position, change):
    """Change a batch and update its checksum, as only a faulty writer would."""
    content = bytearray(path.read_bytes())
    length = int.from_bytes(content[position + 4 : position + 8], "little")
    change(memoryview(content)[position : position + length])
    checksum = crc32c(bytes(content[position + 12 : position + length]))
    content[position + 8 : position + 12] = checksum.to_bytes(4, "little")
    path.write_bytes(content)


@pytest.mark.parametrize(
    ("field", "value", "reason"),
    [
        (slice(14, 16), b"\x02\0", "version"),
        (slice(12, 14), b"\0\x02", "attributes"),
        (slice(12, 14), b"\x03\0", "attributes"),
        (slice(12, 14), b"\x10\0", "do not match"),
        (slice(16, 24), b"\xff" * 8, "impossible"),
        (slice(24, 28), b"\x01\0\0\0", "do not match"),
        (slice(28, 32), bytes(4), "do not match"),
        (slice(28, 32), b"\xff" * 4, "do not match"),
        (slice(48, 56), bytes(8), "timestamps"),
        (slice(76, 80), bytes(4), "do not match"),
    ],
)
def test_impossible_header_with_valid_checksum_is_detected(tmp_path, field, value, reason):
    positions = build(tmp_path)
    rewritten(segments(tmp_path)[0], positions[1], lambda batch: batch.__setitem__(field, value))
    log = open_log(tmp_path)
    (damage,) = log.damage
    assert (damage.position, damage.first_offset, damage.next_offset) == (positions[1], 3, 6)
    assert reason in damage.reason
    assert check_past_damage(log, 9) == {3, 4, 5}
    log.close()


def test_record_beyond_the_end_of_its_batch_is_detected(tmp_path):
    """A search by time must not return an incomplete record."""
    (position,) = build(tmp_path, batches=1)
    path = segments(tmp_path)[0]
    rewritten(
        path, position, lambda batch: batch.__setitem__(slice(BATCH_HEADER, BATCH_HEADER + 4), b"\0\0\1\0")
    )
    log = open_log(tmp_path)
    for read in (
        lambda: log.reader.offset_at_or_after(0),
        lambda: log.reader.read_frames(0, 3, PREFIX),
        lambda: log.reader.read_frames_reverse(2, 0, PREFIX),
    ):
        with pytest.raises(CorruptBatchError, match="malformed"):
            read()
    log.close()


def test_log_opens_although_the_ids_of_its_messages_cannot_be_read(tmp_path):
    (position,) = build(tmp_path, batches=1)

    def change(batch):
        batch[12:14] = b"\x80\0"  # says that messages have ids
        batch[BATCH_HEADER : BATCH_HEADER + 4] = b"\0\0\1\0"  # a record beyond the end

    rewritten(segments(tmp_path)[0], position, change)
    log = open_log(tmp_path, dedup_window_ns=10**18)
    assert (log.next_offset, len(log.deduplication)) == (3, 0)
    log.close()


@pytest.mark.slow
def test_changed_records_with_valid_checksum_are_handled(tmp_path):
    """Readers get complete messages or an error."""
    (position,) = build(tmp_path, batches=1)
    path = segments(tmp_path)[0]
    original = path.read_bytes()
    refused = 0
    for place in range(BATCH_HEADER, len(original) - position):
        for value in (0x00, 0x7F, 0xFF):
            path.write_bytes(original)
            rewritten(path, position, lambda batch, n=place, v=value: batch.__setitem__(n, v))
            segment = LogSegment(os.open(path, os.O_RDONLY), path, 0)
            assert scan_batches(segment, len(original)) == ""
            try:
                for frames in (
                    segment.read_frames(0, 3, b"")[0],
                    read_frames_backwards(segment, 2, 0, b"")[0],
                ):
                    assert len(list(split_frames(frames))) == 3
                assert -1 <= first_offset_since(segment, 1) < 3
            except CorruptBatchError as error:
                assert error.position == position
                refused += 1
    assert refused > 100


def split_frames(frames):
    while frames:
        length = int.from_bytes(frames[1:5], "big")
        assert len(frames) >= 5 + length
        yield frames[5 : 5 + length]
        frames = frames[5 + length :]


def test_a_missing_segment_is_named(tmp_path):
    build(tmp_path, batches=6, segment_max_bytes=SEGMENT_MAX)
    _, missing, last, *_ = segments(tmp_path)
    first_lost, behind = int(missing.stem), int(last.stem)
    missing.unlink()
    log = open_log(tmp_path, segment_max_bytes=SEGMENT_MAX)
    (damage,) = log.damage
    assert (damage.path, damage.first_offset, damage.next_offset) == (
        segments(tmp_path)[0],
        first_lost,
        behind,
    )
    assert "missing" in damage.reason
    assert check_past_damage(log, 18) == set(range(first_lost, behind))
    log.close()


@pytest.mark.parametrize("missing", [1, 2])
def test_missing_last_segments_are_named(tmp_path, missing):
    """Their index files remain. Without a report, the offsets would be used again."""
    build(tmp_path, batches=6, close=True, segment_max_bytes=SEGMENT_MAX)
    lost = segments(tmp_path)[-missing:]
    first_lost = int(lost[0].stem)
    for path in lost:
        path.unlink()
    for _ in range(2):
        log = open_log(tmp_path, segment_max_bytes=SEGMENT_MAX)
        (damage,) = log.damage
        assert (damage.first_offset, damage.next_offset) == (first_lost, 18)
        assert "missing" in damage.reason
        assert check_past_damage(log, 18) == set(range(first_lost, 18))
        assert log.next_offset == 18, "an offset that was given once is not given again"
        log.close()


@pytest.mark.parametrize("segment_max", [SEGMENT_MAX, 1 << 20], ids=["several segments", "one segment"])
def test_log_without_segments_is_one_hole(tmp_path, segment_max):
    """If the log began after the loss, readers would skip it and other replicas would remove the messages."""
    build(tmp_path, batches=6, close=True, segment_max_bytes=segment_max)
    for path in segments(tmp_path):
        path.unlink()
    for _ in range(2):
        log = open_log(tmp_path)
        assert (log.damage[0].first_offset, log.damage[-1].next_offset) == (0, 18)
        assert (log.start_offset, log.next_offset) == (0, 18)
        assert check_past_damage(log, 18) == set(range(18))
        log.close()


@pytest.mark.parametrize("size", [0, 100, 4095])
def test_last_segment_truncated_below_its_header_is_damage(tmp_path, size):
    """It looks like a new file, but its index lists its content."""
    build(tmp_path, batches=6, close=True, segment_max_bytes=SEGMENT_MAX)
    path = segments(tmp_path)[-1]
    os.truncate(path, size)
    log = open_log(tmp_path, segment_max_bytes=SEGMENT_MAX)
    assert check_past_damage(log, 18) == set(range(int(path.stem), 18))
    assert log.next_offset == 18
    log.close()


def test_segment_shorter_than_its_synced_length_is_damage(tmp_path):
    build(tmp_path, close=True)
    path = segments(tmp_path)[0]
    os.truncate(path, path.stat().st_size - 10)
    for _ in range(2):
        log = open_log(tmp_path)
        (damage,) = log.damage
        assert (damage.first_offset, damage.next_offset) == (6, 9)
        assert check_past_damage(log, 9) == {6, 7, 8}
        assert log.next_offset == 9, "an offset that was given once is not given again"
        log.close()


@pytest.mark.parametrize(("change", "lost"), [(-10, {6, 7, 8}), (1, set()), (500, set())])
def test_sealed_segment_with_wrong_length_is_damage(tmp_path, change, lost):
    log = open_log(tmp_path, segment_max_bytes=SEGMENT_MAX)
    for n in range(0, 15, 3):
        log.writer.append(numbered(n, 3))
    log.close()
    path = segments(tmp_path)[0]
    size = path.stat().st_size
    os.truncate(path, size + change)
    log = open_log(tmp_path, segment_max_bytes=SEGMENT_MAX)
    assert [each.path for each in log.damage] == ([path] if lost else [])
    assert check_past_damage(log, 15) == lost
    assert path.stat().st_size == (size + change if lost else size), "zeros behind the data are no damage"
    log.close()


@pytest.mark.parametrize(("stream_id", "partition"), [(uuid.uuid4(), 3), (STREAM, 4)])
def test_files_of_another_stream_are_not_adopted(tmp_path, stream_id, partition):
    build(tmp_path, close=True)
    with pytest.raises(LogIdentityMismatchError, match=str(STREAM)):
        Log.open(tmp_path, stream_id=stream_id, partition=partition, options=LogOptions())


def test_newer_format_is_rejected_and_kept(tmp_path):
    open_log(tmp_path).close()
    path = segments(tmp_path)[0]
    content = bytearray(path.read_bytes())
    content[8] = 4
    content[64:68] = crc32c(bytes(content[:64])).to_bytes(4, "little")
    path.write_bytes(content)
    with pytest.raises(LogDamagedError, match="format"):
        open_log(tmp_path)
    assert path.exists()


def test_search_after_damage_skips_values_that_look_like_headers(tmp_path):
    """Payloads can contain the magic number of a header."""
    log = open_log(tmp_path)
    header = segments(tmp_path)[0].read_bytes()
    log.writer.append(numbered(0, 1))
    magic = segments(tmp_path)[0].read_bytes()[len(header) : len(header) + 8]
    log.writer.append(batch([Record(b"1:" + (magic + b"xyz") * 300, 1000)]))
    bad = log.segments.active.last_position
    log.writer.append(numbered(2, 1))
    log.writer.sync()
    flip(segments(tmp_path)[0], bad + 5)  # its length, so where it ends is unknown
    log = open_log(tmp_path)
    assert [each.position for each in log.damage] == [bad]
    assert check_past_damage(log, 3) == {1}
    log.close()


@pytest.mark.parametrize("close", [False, True], ids=["killed", "closed"])
@pytest.mark.parametrize("encryption", [False, True], ids=["clear", "encrypted"])
@pytest.mark.parametrize("compression", ["none", "lz4"])
def test_damaged_length_costs_only_its_batch(scratch, compression, encryption, close):
    """No checksum covers the length, so a larger one must not hide the batches that follow."""
    options = {"compression": compression, "encryption": encryption, "keyring": KEYRING}
    positions = build(scratch / "log", batches=5, close=close, **options)
    for bit, directory in enumerate(copies(scratch, scratch / "log", 32)):
        flip(segments(directory)[0], positions[1] + 4 + bit // 8, 1 << bit % 8)
        findings = [each for each in LogInspector(directory).items() if isinstance(each, InspectionFinding)]
        log = open_log(directory, **options)
        assert (log.next_offset, log.truncated_bytes) == (15, 0), bit
        assert check_past_damage(log, 15) == {3, 4, 5}, bit
        assert [(each.first_offset, each.next_offset) for each in findings if each.kind == "hole"] == [(3, 6)]
        log.close()


@pytest.mark.parametrize("options", [{"compression": "lz4"}, {"encryption": True, "keyring": KEYRING}])
def test_impossible_length_is_ignored_although_the_checksum_is_damaged_too(tmp_path, options):
    positions = build(tmp_path, batches=5, **options)
    for byte in (6, 8):
        flip(segments(tmp_path)[0], positions[1] + byte)
    log = open_log(tmp_path, **options)
    assert check_past_damage(log, 15) == {3, 4, 5}
    log.close()


@pytest.mark.parametrize("other", ["header", "batch"])
def test_bad_last_batch_is_reported_beside_other_damage(tmp_path, other):
    positions = build(tmp_path, batches=5)
    (path,) = segments(tmp_path)
    last_length = path.stat().st_size - positions[-1]
    flip(path, 20 if other == "header" else positions[1] + BATCH_HEADER)
    flip(path, positions[-1] + BATCH_HEADER)
    for truncated in (last_length, 0):
        log = open_log(tmp_path)
        assert (log.next_offset, log.truncated_bytes) == (12, truncated)
        assert check_past_damage(log, 12) == (set() if other == "header" else {3, 4, 5})
        log.close()


def test_reverse_read_returns_records_after_an_undecodable_batch(tmp_path):
    """The batch has a valid checksum, but cannot be decompressed."""
    positions = build(tmp_path, compression="lz4")
    (path,) = segments(tmp_path)
    content = bytearray(path.read_bytes())
    first, second = positions[1], positions[2]
    content[first + BATCH_HEADER : second] = b"\xff" * (second - first - BATCH_HEADER)
    content[first + 8 : first + 12] = crc32c(bytes(content[first + 12 : second])).to_bytes(4, "little")
    path.write_bytes(content)
    log = open_log(tmp_path)
    frames, following = log.reader.read_frames_reverse(8, 0, PREFIX)
    assert (numbers(messages(frames)), following) == ([8, 7, 6], 5)
    with pytest.raises(CorruptBatchError) as damage:
        log.reader.read_frames_reverse(5, 0, PREFIX)
    assert (damage.value.first_offset, damage.value.next_offset) == (3, 6)
    assert check_past_damage(log, 9) == {3, 4, 5}
