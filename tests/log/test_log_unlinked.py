"""A log restores the open segments whose files another program has removed or replaced."""

import shutil
from concurrent.futures import ThreadPoolExecutor

import pytest
from log_helpers import SHARED, numbered, open_log, read_all, segments

from liftbridge.log import MasterKeyring
from liftbridge.log.encryption_keys import MasterKey


@pytest.fixture
def log(tmp_path):
    """A log with the offsets 0 to 2."""
    opened = open_log(tmp_path / "data/streams/id/3", segment_max_bytes=100_000)
    opened.writer.append(numbered(0, 3))
    opened.writer.sync()
    yield opened
    opened.close()


def assert_survives(log, count, **options):
    log.close()
    reopened = open_log(log.directory, **options)
    assert [each.offset for each in read_all(reopened)] == list(range(count))
    assert not reopened.damage
    reopened.close()


def replace(path):
    path.unlink()
    path.write_bytes(b"another file")


REMOVALS = {
    "unlinked": lambda path: path.unlink(),
    "renamed": lambda path: path.rename(path.parents[3] / "rotated"),
    "replaced": replace,
    "directory": lambda path: shutil.rmtree(path.parent),
    "all-streams": lambda path: shutil.rmtree(path.parents[2]),
}


@pytest.mark.parametrize("at_close", [False, True])
@pytest.mark.parametrize("removal", REMOVALS)
def test_active_segment_is_restored(log, caplog, removal, at_close):
    REMOVALS[removal](log.segments.active.path)
    assert not log.writer.release_descriptor()
    log.writer.append(numbered(3, 1))
    if not at_close:
        assert log.repair.restore_unlinked() == []
        assert b"3:xxx" in log.segments.active.path.read_bytes()
    log.writer.append(numbered(4, 1))
    assert_survives(log, 5)
    assert caplog.text.count("has been restored") == 1
    kept = [each.read_bytes() for each in log.directory.glob("*.truncated/*")]
    assert kept == [b"another file"] * (removal == "replaced")


@pytest.mark.parametrize("removal", REMOVALS)
def test_encrypted_segment_is_restored_with_its_key(tmp_path, removal):
    options = {"keyring": MasterKeyring(MasterKey.of(b"sixteen bytes ok", "test")), "encryption": True}
    log = open_log(tmp_path / "data/streams/id/3", **options)
    log.writer.append(numbered(0, 3))
    REMOVALS[removal](log.segments.active.path)
    assert log.repair.restore_unlinked() == []
    log.writer.append(numbered(3, 1))
    assert b":xxx" not in log.segments.active.path.read_bytes()
    assert_survives(log, 4, **options)


@pytest.mark.parametrize("synced", [False, True])
def test_segment_that_was_sealed_before_the_check_is_restored(log, synced):
    log.segments.active.path.unlink()
    log.writer.append(numbered(3, 1, 100_000))
    if synced:
        log.writer.sync()
    SHARED.open_segments.forget(log.segments.sealed[0])
    assert_survives(log, 4)


def test_sealed_segments_are_restored_if_open_and_reported_otherwise(log):
    for offset in (3, 4):
        log.writer.append(numbered(offset, 1, 100_000))
    log.writer.sync()
    SHARED.open_segments.forget(log.segments.sealed[1])
    shutil.rmtree(log.directory)
    assert log.repair.restore_unlinked() == [3]
    assert [int(each.stem) for each in segments(log.directory)] == [0, 4]


def test_what_the_log_has_removed_stays_removed(log):
    log.segments.active.path.unlink()
    log.retention.drop_before(3)
    log.close()
    assert [int(each.stem) for each in segments(log.directory)] == [3]
    shutil.rmtree(log.directory)
    log.repair.restore_unlinked()
    assert not log.directory.exists()


def test_appends_are_refused_until_the_file_can_be_restored(log, tmp_path, caplog):
    shutil.rmtree(tmp_path / "data")
    for _ in range(2):
        log.repair.restore_unlinked()
        with pytest.raises(OSError, match="cannot be restored"):
            log.writer.append(numbered(3, 1))
    assert (len(read_all(log)), caplog.text.count("cannot be restored")) == (3, 1)
    (tmp_path / "data").mkdir()
    log.repair.restore_unlinked()
    log.writer.append(numbered(3, 1))
    assert_survives(log, 4)


def test_appends_continue_during_the_copy(log):
    with ThreadPoolExecutor(1) as pool:
        for _ in range(10):
            log.segments.active.path.unlink()
            restored = pool.submit(log.repair.restore_unlinked)
            for _ in range(300):
                log.writer.append(numbered(log.next_offset, 1))
            assert restored.result() == []
    assert_survives(log, 3003)
