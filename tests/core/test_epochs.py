"""Leader epochs in the log, and truncation where logs diverge."""

import os
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st
from log_helpers import SEGMENT_HEADER, indexes, numbered, numbers, open_log, read_all, segments

from liftbridge.core.epochs import agreed_end, end_of_epoch, ends_of, epochs_of, with_holes


def build(directory, **options):
    """Epoch 2 has offsets 0 to 4, epoch 5 none, epoch 6 has 5 to 9, and epoch 9 the rest."""
    log = open_log(directory, **options)
    log.writer.begin_epoch(2)
    log.writer.append(numbered(0, 5), 2)
    log.writer.begin_epoch(5)
    log.writer.begin_epoch(6)
    log.writer.append(numbered(5, 3), 6)
    log.writer.append(numbered(8, 2), 6)
    log.writer.begin_epoch(9)
    return log


def test_epoch_starts_use_no_offset(tmp_path):
    log = build(tmp_path)
    assert log.epochs == ((2, 0), (5, 5), (6, 5), (9, 10))
    assert (log.next_offset, log.last_epoch) == (10, 9)
    assert numbers(read_all(log)) == list(range(10))
    assert log.reader.offset_at_or_after(5000) == 5
    with pytest.raises(ValueError, match="cannot begin"):
        log.writer.begin_epoch(9)
    with pytest.raises(ValueError, match="older"):
        log.writer.append(numbered(10, 1), 8)
    assert log.writer.sync() == 10
    log.close()


@pytest.mark.parametrize("clean", [True, False])
@pytest.mark.parametrize("size", [100, 10_000])
def test_epochs_are_recovered_from_the_log(tmp_path, clean, size):
    log = build(tmp_path, segment_max_bytes=size)
    known = log.epochs
    log.writer.sync()
    if clean:
        log.close()
    else:
        for path in indexes(tmp_path):
            path.unlink()
    log = open_log(tmp_path, segment_max_bytes=size)
    assert (log.epochs, log.last_epoch) == (known, 9)
    log.close()


def test_control_batch_requires_a_sync(tmp_path):
    log = open_log(tmp_path)
    log.writer.append(numbered(0, 1))
    log.writer.sync()
    log.writer.begin_epoch(1)
    assert log.writer.unsynced_bytes == 80
    assert log.writer.sync() == 1
    assert log.writer.unsynced_bytes == 0
    log.close()


def test_epoch_of_the_log_start_is_kept_by_retention(tmp_path):
    log = build(tmp_path, segment_max_bytes=100, retention_max_messages=3)
    assert log.retention.retain(0, 10) > 0
    start = log.start_offset
    assert 5 <= start < 10
    assert log.epochs == ((6, start), (9, 10))
    log.close()
    log = open_log(tmp_path, segment_max_bytes=100)
    assert log.epochs == ((6, start), (9, 10))
    log.close()


def test_end_of_epoch_is_the_start_of_the_next():
    epochs = ((2, 0), (5, 5), (6, 5), (9, 10))
    assert [end_of_epoch(epochs, epoch, 12) for epoch in (2, 3, 5, 6, 8, 9, 99)] == [
        (2, 5),
        (2, 5),
        (5, 5),
        (6, 10),
        (6, 10),
        (9, 12),
        (9, 12),
    ]
    assert end_of_epoch(epochs, 1, 12) == (-1, 0)
    assert end_of_epoch((), 1, 12) == (-1, 12)


@given(
    st.lists(st.lists(st.tuples(st.integers(1, 9), st.integers(0, 20)), max_size=4), max_size=4),
    st.integers(0, 20),
)
def test_joined_epochs_ascend(pieces, start):
    joined = epochs_of([tuple(piece) for piece in pieces], start)
    assert all(before[0] < after[0] for before, after in pairwise(joined))
    assert all(begin >= start for _, begin in joined)


# -- truncation ------------------------------------------------------------------------------------------


@pytest.mark.parametrize("size", [100, 10_000])
@pytest.mark.parametrize(
    ("offset", "end", "epochs"),
    [
        (11, 10, ((2, 0), (5, 5), (6, 5), (9, 10))),
        (10, 10, ((2, 0), (5, 5), (6, 5))),
        (9, 8, ((2, 0), (5, 5), (6, 5))),
        (8, 8, ((2, 0), (5, 5), (6, 5))),
        (6, 5, ((2, 0),)),
        (5, 5, ((2, 0),)),
        (3, 0, ()),
        (0, 0, ()),
        (-5, 0, ()),
    ],
)
def test_truncation_removes_whole_batches(tmp_path, size, offset, end, epochs):
    log = build(tmp_path, segment_max_bytes=size)
    log.writer.sync()
    assert log.truncation.truncate(offset) == end
    for _ in range(2):
        assert (log.start_offset, log.next_offset, log.synced_offset) == (0, end, end)
        assert log.epochs == epochs
        assert numbers(read_all(log)) == list(range(end))
        log.writer.begin_epoch(log.last_epoch + 11)
        epochs = (*epochs, (log.last_epoch, end))
        log.close()
        log = open_log(tmp_path, segment_max_bytes=size)
    assert log.writer.append(numbered(end, 4), log.last_epoch) == end
    assert numbers(read_all(log)) == list(range(end + 4))
    assert not log.damage
    log.close()


def test_truncated_records_do_not_return(tmp_path):
    """This holds even if the process dies right after the truncation."""
    log = build(tmp_path, segment_max_bytes=100)
    log.close()
    log = open_log(tmp_path, segment_max_bytes=100)
    log.truncation.truncate(5)
    recovered = open_log(tmp_path, segment_max_bytes=100)
    assert (recovered.next_offset, recovered.epochs) == (5, ((2, 0),))
    assert not recovered.damage
    recovered.close()


def test_readers_beyond_a_truncation_get_nothing(tmp_path):
    log = build(tmp_path)
    log.truncation.truncate(5)
    assert log.reader.read_frames(7, 10, b"") == (b"", 7)
    assert log.reader.read_frames_reverse(9, 0, b"")[1] == -1
    log.close()


# -- where recovery begins ---------------------------------------------------------------------------------


def test_recovery_starts_at_the_last_checkpoint(tmp_path, monkeypatch):
    monkeypatch.setattr("liftbridge.log.writer.CHECKPOINT_BYTES", 1000)
    log = open_log(tmp_path)
    for n in range(0, 300, 3):
        log.writer.append(numbered(n, 3))
        log.writer.sync()
    end = log.segments.active.end
    log.writer.append(numbered(300, 3))
    log = open_log(tmp_path)
    assert 0 < log.scanned_bytes < 1500
    assert numbers(read_all(log)) == list(range(303))
    assert log.segments.active.end > end
    # A checkpoint that cannot be believed costs a scan, and nothing else.
    path = indexes(tmp_path)[0]
    content = bytearray(path.read_bytes())
    content[-1] ^= 1
    path.write_bytes(content)
    log = open_log(tmp_path)
    assert log.scanned_bytes == os.stat(segments(tmp_path)[0]).st_size - SEGMENT_HEADER
    assert numbers(read_all(log)) == list(range(303))
    log.close()


def test_preallocated_space_is_limited(tmp_path):
    log = open_log(tmp_path, segment_max_bytes=3000, preallocate_bytes=1000)
    sizes = set()
    for n in range(0, 90, 3):
        log.writer.append(numbered(n, 3))
        room = segments(tmp_path)[-1].stat().st_size - log.segments.active.end
        assert 0 <= room <= 1000
        sizes.add(room)
    assert max(sizes) > 0
    log.writer.sync()
    for path in segments(tmp_path)[:-1]:
        assert path.stat().st_size < 3000 + SEGMENT_HEADER, "a sealed segment has none"
    recovered = open_log(tmp_path, segment_max_bytes=3000)
    assert (recovered.next_offset, recovered.truncated_bytes, recovered.damage) == (90, 0, ())
    recovered.close()
    log = open_log(tmp_path, segment_max_bytes=3000, preallocate_bytes=1000)
    log.writer.append(numbered(90, 3))
    log.close()
    assert segments(tmp_path)[-1].stat().st_size == log.segments.active.end


@pytest.mark.parametrize(("synced", "ahead"), [(True, True), (False, False)])
def test_many_small_synced_writes_get_space_ahead_without_a_setting(tmp_path, unsynced, synced, ahead):
    log = open_log(tmp_path, segment_max_bytes=1 << 20)
    for n in range(300):
        log.writer.append(numbered(n, 1))
        if synced:
            log.writer.sync()
    (path,) = segments(tmp_path)
    assert (path.stat().st_size > log.segments.active.end) == ahead
    recovered = open_log(tmp_path, segment_max_bytes=1 << 20)
    assert (recovered.next_offset, recovered.truncated_bytes, recovered.damage) == (300, 0, ())
    recovered.close()
    log.close()
    assert path.stat().st_size == log.segments.active.end


@pytest.mark.parametrize(
    ("hidden", "unrecorded", "epochs"),
    [
        (((2, 10), (3, 15)), (), ((1, 0), (2, 10), (3, 15))),
        (((3, 25),), (), ((1, 0), (3, 20))),
        ((), ((10, 20),), ((1, 0), (3, 10))),
        (((2, 5),), ((10, 20),), ((1, 0), (2, 5), (3, 10))),
    ],
)
def test_no_epoch_of_a_log_with_holes_ends_later_than_it_did(hidden, unrecorded, epochs):
    assert with_holes(((1, 0), (3, 20)), hidden, unrecorded, 0) == epochs


def test_logs_agree_up_to_the_lower_end_of_their_last_common_epoch():
    ends = ends_of(((1, 0), (3, 20), (4, 30)), 50)
    assert ends == ((1, 20), (3, 30), (4, 50))
    assert agreed_end(ends, ((1, 20), (3, 35), (5, 60))) == 30
    assert agreed_end(ends, ((2, 40),)) == 0
