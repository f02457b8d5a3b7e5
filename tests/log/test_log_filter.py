"""Reads with a filter return what a plain model chooses, in short steps."""

import random

import filter_model
import pytest
from compaction_helpers import UNTHROTTLED
from log_helpers import (
    PREFIX,
    SEGMENT_HEADER,
    STREAM,
    encoded_headers,
    messages,
    numbered,
    open_log,
    read_all,
    segments,
)
from rounds import soak

from liftbridge._log import RecordFilter
from liftbridge.log import BatchBuilder, CorruptBatchError, Log, LogOptions, MasterKeyring, summaries
from liftbridge.log.encryption_keys import MasterKey
from liftbridge.log.search import FilteredLogReader

KEYRING = MasterKeyring(MasterKey.of(b"sixteen bytes ok", "key"))
NEVER = 2**62


def compiled(model):
    return RecordFilter(
        [subject.encode() for subject in model.subjects or ()],
        model.keys or (),
        [(name.encode(), value) for name, value in (model.headers or {}).items()],
    )


def reads(log, only, low, high, max_bytes=262144, *, reverse=False):
    """The messages of each read from `low` to `high`, both included."""
    offset, search = high if reverse else low, FilteredLogReader(only)
    while low <= offset <= high:
        only.reset()
        bound = low if reverse else high + 1
        frames, offset = search.read(log.reader, offset, bound, PREFIX, max_bytes, reverse=reverse)
        found = list(messages(frames))
        assert only.passed == len(found)
        yield found


def chosen(log, only, low=0, high=None, max_bytes=262144, *, reverse=False):
    high = log.next_offset - 1 if high is None else high
    return [message for read in reads(log, only, low, high, max_bytes, reverse=reverse) for message in read]


def random_log(directory, rng):
    options = LogOptions(
        segment_max_bytes=rng.choice([3000, 30_000]),
        compression=rng.choice(["none", "lz4", "zstd"]),
        encryption=rng.random() < 0.5,
        compact=rng.random() < 0.5,
        compact_min_dirty_ratio=0,
    )
    log = Log.open(directory, stream_id=STREAM, partition=3, options=options, keyring=KEYRING)
    epoch = rng.choice([0, 10**18])  # the length of a timestamp decides where the subject is
    for _ in range(30):
        builder = BatchBuilder()
        for number in range(log.next_offset, log.next_offset + rng.choice([1, 3, 40])):
            builder.add_record(
                value=rng.choice([None, b"", b"J\x03\n\x01h", rng.randbytes(200)]),
                timestamp=epoch + 1000 * (number + 1),
                subject=filter_model.subject(rng).encode(),
                reply=rng.choice([b"", b"inbox"]),
                key=rng.choice([None, b"%d" % number, *filter_model.KEYS]),
                headers=encoded_headers(filter_model.headers(rng)),
                expiry=rng.choice([0, 0, 1, NEVER]),
                producer=rng.choice([0, 7]),
                number=number,
            )
        log.writer.append(builder)
    if options.compact:
        log.compaction.compact(2 * 10**18, log.next_offset, UNTHROTTLED)
    return log


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(soak(12, 36)))
def test_filters_agree_with_the_model(tmp_path, monkeypatch, seed):
    """Two thirds of these small logs get summaries, of chunks that are small, too."""
    if seed % 3:
        monkeypatch.setattr(summaries, "CHUNK_BYTES", 4096 * (seed % 3))
        monkeypatch.setattr(summaries, "SMALLEST_CHUNK_BYTES", 0)
    rng = random.Random(seed)
    log = random_log(tmp_path, rng)
    everything = read_all(log)
    assert 0 < len(everything) < log.next_offset, "some have expired"
    passed = 0
    for _ in range(25):
        model = filter_model.model(rng)
        low, high = sorted(rng.choices([0, log.next_offset - 1, rng.randrange(log.next_offset)], k=2))
        low = max(low, log.start_offset)
        expected = [each for each in everything if low <= each.offset <= high and model.passes(each)]
        size = rng.choice([1, 500, 262144])
        assert chosen(log, compiled(model), low, high, size) == expected, model
        assert chosen(log, compiled(model), low, high, size, reverse=True) == expected[::-1], model
        passed += len(expected)
    assert passed
    assert any(tmp_path.glob("*.summary")) or not seed % 3
    log.close()


def test_many_keys_and_subjects_are_found(tmp_path):
    log = open_log(tmp_path)
    builder = BatchBuilder()
    for number in range(3000):
        builder.add_record(value=b"", timestamp=1, key=b"%d" % number, subject=b"s.%d" % number)
    log.writer.append(builder)
    for count in (1, 2, 3, 7, 1000):
        numbers = sorted(random.Random(count).sample(range(3000), count))
        by_key = RecordFilter(keys=[b"%d" % number for number in numbers])
        by_subject = RecordFilter([b"s.%d" % number for number in numbers])
        for only in (by_key, by_subject):
            assert [message.offset for message in chosen(log, only)] == numbers
    log.close()


@pytest.mark.parametrize(
    ("stored", "value"),
    [
        (b"J\x06\x12\x01v\n\x01h", b"v"),  # the value first
        (b"J\x03\n\x01h", b""),  # without an empty value
        (b"J\x06\n\x01h\x12\x01xJ\x06\n\x01h\x12\x01v", b"v"),  # twice
    ],
)
def test_headers_are_read_as_protobuf_reads_them(tmp_path, stored, value):
    log = open_log(tmp_path)
    builder = BatchBuilder()
    builder.add_record(value=b"", timestamp=1, headers=stored)
    log.writer.append(builder)
    (message,) = chosen(log, RecordFilter(headers=[(b"h", value)]))
    assert message.headers["h"] == value
    assert chosen(log, RecordFilter(headers=[(b"h", b"x")])) == []
    log.close()


def test_invalid_headers_do_not_pass(tmp_path):
    rng = random.Random(1)
    log = open_log(tmp_path)
    builder = BatchBuilder()
    for _ in range(5000):
        builder.add_record(
            value=b"", timestamp=1, headers=bytes(rng.choices(b"J\n\x12\x01\x03\xff\t\r", k=8))
        )
    log.writer.append(builder)
    assert chosen(log, RecordFilter(headers=[(b"h", None)])) == []
    log.close()


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("compression", ["none", "zstd"])
def test_a_read_that_finds_nothing_is_short(tmp_path, compression, reverse):
    """Compressed, all of this is smaller than one read."""
    log = open_log(tmp_path, compression=compression)
    for first in range(0, 10_000, 100):
        log.writer.append(numbered(first, 100, size=1000))
    only = RecordFilter(headers=[(b"none", None)])
    assert len(list(reads(log, only, 0, 9999, reverse=reverse))) >= 8
    log.close()


@pytest.mark.parametrize("reverse", [False, True])
def test_a_read_tells_the_time_where_it_has_ended(tmp_path, reverse):
    log = open_log(tmp_path)
    for first in range(0, 1000, 100):
        log.writer.append(numbered(first, 100))
    read = log.reader.read_frames_reverse if reverse else log.reader.read_frames
    for only in (RecordFilter(keys=[b"none"]), RecordFilter([b"orders"])):
        _, following = read(550, 0 if reverse else 1000, PREFIX, 100, only=only)
        assert only.timestamp == 1000 * (following + 1 if reverse else following - 1)
    log.close()


def test_damage_is_reported_although_nothing_passes_beside_it(tmp_path):
    log = open_log(tmp_path, segment_max_bytes=100_000)
    for first in range(0, 3000, 10):
        log.writer.append(numbered(first, 10))
    log.close()
    with segments(tmp_path)[0].open("r+b") as file:
        file.seek(SEGMENT_HEADER + 20_000)
        file.write(b"damage")
    log = open_log(tmp_path, segment_max_bytes=100_000)
    for reverse in (False, True):
        with pytest.raises(CorruptBatchError) as caught:
            chosen(log, RecordFilter(keys=[b"none"]), reverse=reverse)
    # Everything behind the damage is checked, not only the part of one read.
    behind = caught.value.next_offset
    builder = RecordFilter(headers=[(b"reply", b"")])
    assert len(chosen(log, builder, behind, reverse=True)) == 3000 - behind
    log.close()


def test_a_reverse_read_continues_over_left_out_records_in_a_damaged_segment(tmp_path):
    log = open_log(tmp_path, segment_max_bytes=100_000)
    for number in range(3000):
        builder = BatchBuilder()
        builder.add_record(value=b"x" * 20, timestamp=1, key=b"this" if number == 100 else b"other")
        log.writer.append(builder)
    log.close()
    with segments(tmp_path)[0].open("r+b") as file:
        file.seek(SEGMENT_HEADER + 1000)
        file.write(b"damage")
    log = open_log(tmp_path, segment_max_bytes=100_000)
    with pytest.raises(CorruptBatchError):
        read_all(log)
    assert [message.offset for message in chosen(log, RecordFilter(keys=[b"this"]), 50, reverse=True)] == [
        100
    ]
    log.close()
