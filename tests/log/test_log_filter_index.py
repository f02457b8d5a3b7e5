"""The index of filters agrees with the filters, and the bitmap of newest offsets with the key table."""

import random

import pytest
from keyed_helpers import NOW, append, open_keyed

from liftbridge._log import BatchBuilder, FilterIndex, NewestOffsets, RecordFilter


def random_subject(choices, tokens, longest):
    return b".".join(choices.choices(tokens, k=choices.randint(1, longest)))


def random_filter(choices, longest):
    if choices.random() < 0.3:
        return RecordFilter(keys=[b"k" * choices.randrange(9) for _ in range(2)])
    ends = choices.choices([b"", b".>"], k=2)
    return RecordFilter([random_subject(choices, [b"a", b"b*", b"*"], longest) + end for end in ends])


@pytest.mark.parametrize(("longest", "is_exact"), [(3, True), (8, True), (12, False)])
def test_index_finds_the_filters_that_pass_a_record(tmp_path, longest, is_exact):
    choices, index, filters = random.Random(longest), FilterIndex(), []
    log = open_keyed(tmp_path, keyed=False)
    for step in range(150):
        for only in (random_filter(choices, longest), random_filter(choices, longest), RecordFilter([b">"])):
            filters.append(only)
            index.add(only, only)
        removed = filters.pop(choices.randrange(len(filters)))
        index.remove(removed, removed)
        builder, first = BatchBuilder(), log.next_offset
        for _ in range(choices.randint(1, 3)):
            subject = random_subject(choices, [b"a", b"b*"], longest)
            key = choices.choice([None, b"k" * choices.randrange(9)])
            builder.add_record(value=b"v", timestamp=NOW + step, key=key, subject=subject)
        log.writer.append(builder, 1)
        read = first, log.next_offset, 1 << 20
        found = index.search(log.reader.read_frames(*read)[0])
        passing = {only for only in filters if log.reader.read_frames(*read, only=only)[0]}
        assert found == passing if is_exact else found >= passing
        assert index.timestamp == NOW + step
    assert index.search(b"") == set()
    log.close()


@pytest.mark.parametrize("tombstones", [False, True])
@pytest.mark.parametrize(("window", "span"), [(1, 1), (64, 64), (300, 70), (5000, 2048)])
def test_windows_and_their_parts_have_each_newest_offset_once(tmp_path, window, span, tombstones):
    choices, log = random.Random(1), open_keyed(tmp_path)
    for _ in range(20):
        append(log, [b"%d" % choices.randrange(200) for _ in range(20)], choices.choice([b"v", None]))
        append(log, [b"busy"] * choices.randrange(300))
    found, offset = [], 5
    while offset < log.next_offset:
        newest = NewestOffsets(log.keys, offset, offset + window, tombstones=tombstones)
        while part := newest.part(offset, span):
            assert part[-1] - part[0] < span
            found += part
            offset = part[-1] + 1
        offset = newest.next_offset
    assert found == list(log.keys.offsets(5, log.next_offset, tombstones=tombstones))
    log.close()
