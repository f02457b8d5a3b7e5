"""Expired records are hidden from readers, and segments with only expired ones are removed."""

import time

from log_helpers import PREFIX, Record, batch, messages, open_log, read_all, read_all_reverse, segments

from liftbridge._log import read_frames_backwards
from liftbridge.log import BatchBuilder

FAR = time.time_ns() + 10**18


def expiring(log, *expiries):
    """Append one batch. An expiry of 0 means never. The values contain the offsets."""
    builder = BatchBuilder()
    for n, expiry in enumerate(expiries, log.next_offset):
        builder.add_record(value=b"%d" % n, timestamp=1000 * n, expiry=expiry)
    log.writer.append(builder)


def values(log, now):
    active = log.segments.active
    forward, _ = active.read_frames(0, log.next_offset, PREFIX, now=now)
    backward, _ = read_frames_backwards(active, log.next_offset - 1, 0, PREFIX, now=now)
    found = [int(message.value) for message in messages(forward)]
    assert [int(message.value) for message in messages(backward)] == found[::-1]
    return found


def test_readers_stop_seeing_a_record_when_it_expires(tmp_path):
    log = open_log(tmp_path)
    expiring(log, 0, 100, 200, 0)
    expiring(log, 150)
    assert values(log, 99) == [0, 1, 2, 3, 4]
    assert values(log, 100) == [0, 2, 3, 4]
    assert values(log, 150) == [0, 2, 3]
    assert values(log, 10**18) == [0, 3]
    assert log.reader.read_frames(4, 5, PREFIX) == (b"", 5), "a read without records moves on"
    log.close()


def test_many_expired_records_are_skipped_in_steps(tmp_path):
    """A read on the event loop examines a limited number of bytes."""
    log = open_log(tmp_path)
    for _ in range(100):
        expiring(log, *[1] * 100)
    expiring(log, 0)
    steps, offset = 0, 0
    while True:
        frames, following = log.reader.read_frames(offset, log.next_offset, PREFIX, 500)
        assert following > offset
        offset = following
        if frames:
            break
        steps += 1
    assert [int(message.value) for message in messages(frames)] == [10_000]
    assert steps > 5
    assert len(read_all(log)) == len(read_all_reverse(log, log.next_offset - 1)) == 1
    log.close()


def test_segments_with_only_expired_records_are_removed(tmp_path):
    log = open_log(tmp_path, segment_max_bytes=100)
    expiring(log, 100, 50)
    expiring(log, 100, 300)
    expiring(log, 100, 0)
    expiring(log, 100)
    assert len(segments(tmp_path)) == 4
    assert log.retention.retain(99, 10) == 0
    assert log.retention.retain(100, 10) == 1
    assert log.retention.retain(299, 10) == 0
    assert log.retention.retain(300, 3) == 0, "nothing above the limit goes"
    assert log.retention.retain(300, 10) == 1
    assert log.retention.retain(10**18, 10) == 0, "one record that stays keeps its segment"
    assert log.start_offset == 4
    log.close()
    log = open_log(tmp_path, segment_max_bytes=100)
    assert log.retention.retain(10**18, 10) == 0
    log.close()


def test_log_reports_whether_records_may_expire(tmp_path):
    log = open_log(tmp_path, segment_max_bytes=100)
    expiring(log, 0)
    assert not log.may_expire
    expiring(log, 100)
    assert log.may_expire
    expiring(log, 0, 0, 0)
    expiring(log, 0, 0, 0)
    assert log.may_expire
    log.close()
    log = open_log(tmp_path, segment_max_bytes=100)
    assert log.may_expire
    log.close()


def test_records_without_ttl_are_not_read_by_retention(tmp_path):
    log = open_log(tmp_path, segment_max_bytes=100)
    for n in range(3):
        log.writer.append(batch([Record(b"x", n)]))
    log.writer.sync()
    for path in segments(tmp_path)[:2]:
        path.write_bytes(b"")  # nobody would notice but a reader
    assert log.retention.retain(FAR, 10) == 0
    log.close()
