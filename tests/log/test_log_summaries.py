"""Summaries let a search skip what cannot pass, and never hide a message.

test_log_filter.py compares searches with a model, also with summaries.
"""

import random

import pytest
from compaction_helpers import UNTHROTTLED
from log_helpers import PREFIX, SEGMENT_HEADER, STREAM, messages, segments

from liftbridge._log import RecordFilter, admitted_ranges
from liftbridge.log import BatchBuilder, CorruptBatchError, Log, LogOptions, MasterKeyring, summaries
from liftbridge.log.encryption_keys import MasterKey
from liftbridge.log.search import FilteredLogReader

COUNT = 20_000
RARE = (7, 4321, 13_000, COUNT - 1)


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
    """A log of 20 MB has segments with several chunks then, and chunks with several blocks."""
    monkeypatch.setattr(summaries, "CHUNK_BYTES", 1 << 20)


def opened(directory, **options):
    keyring = MasterKeyring(MasterKey.of(b"sixteen bytes ok", "key"))
    chosen = LogOptions(**{"segment_max_bytes": 6 << 20, **options})
    return Log.open(directory, stream_id=STREAM, partition=3, options=chosen, keyring=keyring)


def fill(log, rare=RARE, count=COUNT):
    value = random.Random(1).randbytes
    while log.next_offset < count:
        builder = BatchBuilder()
        for number in range(log.next_offset, log.next_offset + 20):
            kind = b"rare" if number in rare else b"rest"
            subject, key = b"shop.%s.%d" % (kind, number % 500), b"%s-%d" % (kind, number % 5000)
            builder.add_record(value=value(900), timestamp=1000 * (number + 1), subject=subject, key=key)
        log.writer.append(builder)
    log.writer.sync()
    return log


def search(log, only=None, *, reverse=False):
    """The offsets that pass, and how many offsets the reads have checked."""
    only = only or RecordFilter([b"shop.rare.*"])
    reads, found, checked = FilteredLogReader(only), [], 0
    offset, bound = (
        (log.next_offset - 1, log.start_offset) if reverse else (log.start_offset, log.next_offset)
    )
    while log.start_offset <= offset < log.next_offset:
        only.reset()
        frames, offset = reads.read(log.reader, offset, bound, PREFIX, reverse=reverse)
        found += [message.offset for message in messages(frames)]
        checked += 300 if reverse else offset - only.first
        if only.first >= 0 and not log.options.compact:
            assert only.timestamp == 1000 * (offset + 2 if reverse else offset)
    return tuple(sorted(found)), checked


def files(directory):
    return sorted(directory.glob("*.summary"))


@pytest.mark.parametrize("options", [{}, {"compression": "zstd", "encryption": True}], ids=str)
def test_a_search_reads_little_more_than_what_passes(tmp_path, monkeypatch, options):
    log = fill(opened(tmp_path, **options))
    assert files(tmp_path) == [], "appends make no summaries"
    for reverse in (False, True):
        assert search(log, RecordFilter(keys=[b"none"]), reverse=reverse)[0] == ()
    log.close()
    log = opened(tmp_path, **options)
    monkeypatch.setattr(summaries, "summarise", None)  # the files have all that is needed
    for arguments, expected in [
        ({"subjects": [b"shop.rare.*"]}, RARE),
        ({"subjects": [b"*.rare.>", b"none.*"]}, RARE),
        ({"subjects": [b"shop.rare.321"]}, (4321,)),
        ({"keys": [b"rare-3000", b"none"]}, (13_000,)),
        ({"keys": [b""]}, ()),
        ({"keys": [b"rare-7"], "subjects": [b"shop.rest.*"]}, ()),
    ]:
        for reverse in (False, True):
            found, checked = search(log, RecordFilter(**arguments), reverse=reverse)
            assert found == expected
            assert checked < COUNT / 4, arguments
    log.close()


def test_a_search_that_finds_much_makes_no_summaries(tmp_path):
    log = fill(opened(tmp_path))
    assert len(search(log, RecordFilter([b"shop.*.*"]))[0]) == COUNT
    assert files(tmp_path) == []
    log.close()


def test_the_active_segment_has_summaries_while_it_grows(tmp_path):
    log = opened(tmp_path, segment_max_bytes=1 << 30)
    for count in range(2500, COUNT + 1, 2500):
        assert search(fill(log, count=count))[0] == tuple(each for each in RARE if each < count)
    assert search(log)[1] < COUNT / 4
    log.close()


def test_the_event_loop_does_not_wait_for_summaries(tmp_path):
    log = fill(opened(tmp_path, segment_max_bytes=1 << 30))
    reads = FilteredLogReader(RecordFilter(keys=[b"none"]))
    _, offset = reads.read(log.reader, 0, COUNT, PREFIX)
    with pytest.raises(BlockingIOError):
        reads.read(log.reader, offset, COUNT, PREFIX, nowait=True)
    log.close()


def test_summaries_of_an_encrypted_log_tell_nothing_without_its_key(tmp_path):
    """With a Bloom filter, anybody could try subjects and keys."""
    slots = {}
    for encryption in (False, True):
        log = fill(opened(directory := tmp_path / str(encryption), encryption=encryption))
        search(log)
        log.close()
        slots[encryption] = files(directory)[0].read_bytes()[summaries.SLOT_BYTES :]
    pieces = [slots[False][at : at + 12] for at in range(18, 3000, 12)]
    assert not any(piece in slots[True] for piece in pieces if piece.count(0) < 6)
    assert slots[True].startswith(b"LBSUMRY1")


def test_damaged_summaries_are_made_again(tmp_path):
    rng = random.Random(1)
    log = fill(opened(tmp_path))
    search(log)
    whole = [path.read_bytes() for path in files(tmp_path)]
    for harm in (
        lambda content: content[: rng.randrange(len(content))],
        lambda content: content[summaries.SLOT_BYTES :],  # slots of other chunks
        lambda content: content.replace(b"\x01", b"\x00"),
        lambda _: whole[0][:100] + rng.randbytes(1000),
    ):
        for path, content in zip(files(tmp_path), whole, strict=True):
            path.write_bytes(harm(content))
        assert search(log)[0] == search(log, reverse=True)[0] == RARE
    log.close()


def test_any_bytes_are_refused_or_read_as_a_summary():
    rng, refused = random.Random(1), 0
    for _ in range(5000):
        data = bytes(rng.choices(b"\0\0\0\0\0\0\0\1\x08\xff", k=rng.choice([5, 12, 13, 20, 24, 32])))
        try:
            ranges = admitted_ranges(data, 0, RecordFilter([b"a.*", b"b"], [b"k"]))
        except ValueError:
            refused += 1
        else:
            assert all(first <= following for first, following in ranges)
    assert 0 < refused < 5000


@pytest.mark.parametrize("cut", [0, 3000, 12_000])
def test_summaries_that_a_released_version_leaves_behind_do_not_count(tmp_path, cut):
    """It truncates the log, and stores other messages of the same size at the same offsets."""
    log = fill(opened(tmp_path), rare=())
    assert search(log)[0] == ()
    stale = {path: path.read_bytes() for path in files(tmp_path)}
    log.truncation.truncate(cut)
    assert all(int(path.stem) < cut for path in files(tmp_path))
    fill(log).close()
    for path, content in stale.items():
        path.write_bytes(content)
    log = opened(tmp_path)
    assert {path.with_suffix(".log") for path in files(tmp_path)} <= set(segments(tmp_path))
    assert search(log)[0] == tuple(each for each in RARE if each >= cut)
    log.close()


def test_summaries_of_messages_that_a_power_failure_has_taken_do_not_count(tmp_path):
    options = {"segment_max_bytes": 1 << 30}
    log = fill(opened(tmp_path, **options), rare=())
    assert search(log)[0] == ()
    log.close()
    for index in tmp_path.glob("*.index"):
        index.unlink()
    with segments(tmp_path)[0].open("r+b") as file:
        file.truncate(2_500_000)
    log = fill(opened(tmp_path, **options))
    assert len(segments(tmp_path)) == 1
    assert search(log)[0] == RARE[1:]
    log.close()


def test_summaries_go_with_their_segments(tmp_path):
    log = fill(opened(tmp_path, compact=True, compact_min_dirty_ratio=0))
    search(log)
    log.compaction.compact(10**18, log.next_offset, UNTHROTTLED)
    assert [int(path.stem) for path in files(tmp_path)] in ([], [log.segments.active.base_offset])
    assert search(log)[0] == RARE
    assert files(tmp_path)[0].with_suffix(".log") == log.segments.sealed[0].path
    log.retention.drop_before(log.next_offset)
    assert files(tmp_path) == []
    log.close()


def test_a_segment_that_is_removed_during_a_search_leaves_no_summary(tmp_path, monkeypatch):
    log, summarise = fill(opened(tmp_path)), summaries.summarise

    def slowly(*arguments):
        log.retention.drop_before(log.segments.active.base_offset)
        return summarise(*arguments)

    monkeypatch.setattr(summaries, "summarise", slowly)
    reads, offset = FilteredLogReader(RecordFilter(keys=[b"none"])), 0
    while offset < COUNT:
        _, offset = reads.read(log.reader, offset, COUNT, PREFIX)
    assert {path.with_suffix(".log") for path in files(tmp_path)} <= set(segments(tmp_path))
    assert len(segments(tmp_path)) == 1
    log.close()


def test_a_search_works_if_summaries_cannot_be_written(tmp_path):
    log = fill(opened(tmp_path))
    for path in segments(tmp_path):
        path.with_suffix(".summary").symlink_to("/dev/full")
    assert search(log)[0] == RARE
    log.close()


def test_damage_is_reported_by_a_search_that_has_no_summary_of_it(tmp_path):
    log = fill(opened(tmp_path))
    with segments(tmp_path)[1].open("r+b") as file:
        file.seek(SEGMENT_HEADER + 3_000_000)
        file.write(b"damage")
    for reverse in (False, True):
        with pytest.raises(CorruptBatchError):
            search(log, reverse=reverse)
    log.close()
