"""The records of an erased key are hidden at once, and removed from the files later."""

import pytest
from compaction_helpers import UNTHROTTLED, keyed, open_compacted, stored
from log_helpers import read_all, read_all_reverse

from liftbridge._log import ErasedKeys, hashes_of_key
from liftbridge.core.metadata.erasures import WHOLE_KEY


@pytest.fixture
def log(tmp_path):
    log = open_compacted(tmp_path, segment_max_bytes=1, keyed=True)
    for _ in range(3):
        keyed(log, (b"ann", b"secret"), (b"bob", b"public"))
    yield log
    log.close()


@pytest.mark.parametrize(("last", "left", "newest"), [(2, [1, 3, 4, 5], 4), (4, [1, 3, 5], -1)])
def test_key_is_erased_up_to_an_offset(log, last, left, newest):
    log.hide((), keys=[(last, *hashes_of_key(b"ann"))])
    assert [each.offset for each in read_all(log)] == left
    assert [each.offset for each in read_all_reverse(log, 5)] == left[::-1]
    assert log.keys.newest(b"ann") == newest
    log.erasure.erase([last], UNTHROTTLED)
    assert list(stored(log.directory)) == left
    log.keys.hide(0, ())
    assert log.keys.newest(b"ann") == newest


def test_records_of_the_metadata_become_a_sorted_set():
    entries = [(9, 2**64 - 1, 1), (4, 7, 8), (-1, 5, 5), (2, 7, 8), (4, 7, 8)]
    keys = ErasedKeys(b"".join(WHOLE_KEY.pack(*entry, time) for time, entry in enumerate(entries)))
    assert keys.entries == ErasedKeys(entries).entries == ((2, 7, 8), (4, 7, 8), (9, 2**64 - 1, 1))
    assert [(len(each), each.last) for each in map(keys.below, (2, 9, 10))] == [(0, -1), (2, 4), (3, 9)]
    assert ErasedKeys().entries == ErasedKeys(b"").entries == ()


def test_key_with_the_same_stored_hash_is_kept(log):
    log.hide((), keys=[(5, hashes_of_key(b"ann")[0], 1)])
    assert not log.erasure.erase([], UNTHROTTLED).removed
    assert len(read_all(log)) == 6


def test_log_is_searched_again_when_it_gets_the_records_anew(log):
    log.hide((), keys=[(4, *hashes_of_key(b"ann"))])
    assert log.erasure.erase([], UNTHROTTLED).removed == [0, 2, 4]
    log.truncation.truncate(4)
    keyed(log, (b"ann", b"secret"))
    assert log.erasure.erase([], UNTHROTTLED).removed == [4]


def test_truncated_record_of_an_erased_key_does_not_make_the_next_one_at_its_offset_current(log):
    log.hide((), keys=[(9, *hashes_of_key(b"ann"))])
    log.truncation.truncate(4)
    keyed(log, (b"eve", b"deleted"), (b"eve", None))
    assert 4 not in log.keys.offsets(0, 6, tombstones=False)


@pytest.mark.parametrize("split", range(6))
def test_union_is_the_set_of_all_entries(split):
    entries = [(9, 2**64 - 1, 1), (4, 7, 8), (3, 5, 5), (2, 7, 8), (4, 7, 8)]
    both = ErasedKeys(entries[:split]).union(ErasedKeys(entries[split:]))
    assert (both.entries, both.last) == (ErasedKeys(entries).entries, 9)
