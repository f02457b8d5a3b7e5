"""A segment from before its compaction is recognized when the log is opened."""

import pytest
from compaction_helpers import UNTHROTTLED, keyed, open_compacted, stored

from liftbridge.log.compaction import DeletionRemoval
from liftbridge.log.files import segment_path


def compact(log, removed_below):
    end = log.next_offset
    log.compaction.compact(1, end, UNTHROTTLED, removal=DeletionRemoval(removed_below), required=end)


def files_before_a_deletion(directory, removed_below):
    """Delete one of two keys, and return the content of the first segment and the state before that."""
    log = open_compacted(directory, tombstones=True)
    keyed(log, (b"ann", b"guest"), (b"ann", b"admin"), (b"bob", b"guest"))
    compact(log, 0)
    before = segment_path(directory, 0).read_bytes(), (directory / "compaction").read_bytes()
    keyed(log, (b"ann", None))
    compact(log, removed_below)
    log.close()
    return before


@pytest.mark.parametrize("removed_below", [0, 4])
def test_old_segment_is_set_aside_only_if_a_deletion_was_removed(tmp_path, removed_below):
    segment, _ = files_before_a_deletion(tmp_path, removed_below)
    segment_path(tmp_path, 0).write_bytes(segment)
    log = open_compacted(tmp_path, tombstones=True)
    if removed_below:
        assert list(log.holes) == [(0, 4)]
        assert len(log.copies.existing()) == 1
    else:
        assert log.reader.has(2)
        assert log.compaction.clean_offset() == 0
    log.close()


def test_segment_of_an_interrupted_compaction_is_kept(tmp_path):
    _, state = files_before_a_deletion(tmp_path, 4)
    (tmp_path / "compaction").write_bytes(state)
    log = open_compacted(tmp_path, tombstones=True)
    assert log.compaction.clean_offset() == 3
    assert list(stored(tmp_path)) == [2]
    log.close()
