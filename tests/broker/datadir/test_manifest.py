"""Which manifest a starting server trusts, and how it takes over the files of earlier releases."""

import os
import shutil
import uuid
from types import SimpleNamespace

import pytest
from log_helpers import KEY, STREAM, numbered, open_log, segments, write_old_note

from liftbridge.broker.datadir.boot_marker import remember_boot
from liftbridge.broker.datadir.manifest import load_manifest, store_manifest
from liftbridge.broker.datadir.revision import DataDirRevisionStore
from liftbridge.broker.offline.promises import promise_of
from liftbridge.log.manifest import UNKNOWN_START, Manifest, ManifestEntry

ENTRY = ManifestEntry(90, 50, 7, 10, True, ((1, 10), (2, 40), (3, 50), (4, 90)))
DOUBTED = ENTRY._replace(start=UNKNOWN_START, trusted=False)
OTHER = uuid.UUID(int=9)


def stream(stream_id, *replicas):
    return SimpleNamespace(stream_id=stream_id, partitions=[SimpleNamespace(id=3, replicas=replicas)])


def start(data, streams=()):
    """Do with the manifest what a starting server does."""
    manifest = load_manifest(data)
    store_manifest(manifest, "a", streams)
    DataDirRevisionStore(data, "a", manifest).rise()
    remember_boot(data)
    return manifest


@pytest.fixture
def data(tmp_path):
    manifest = start(tmp_path)
    manifest.put(KEY, ENTRY)
    manifest.flush()
    return tmp_path


def loaded(data):
    manifest = load_manifest(data)
    return manifest.is_intact, manifest.get(KEY)


def directory(data):
    return data / "streams" / str(STREAM) / "3"


def write_old_log(data):
    log = open_log(directory(data), segment_max_bytes=1)
    for base in range(0, 10, 2):
        log.writer.append(numbered(base, 2), 1)
    log.close()
    write_old_note(directory(data), "start", 0)
    (data / "replicas").write_text(f"{STREAM} 3 3\n")


def test_entries_survive_a_restart(data):
    assert loaded(data) == (True, ENTRY)
    assert promise_of(directory(data)) == ENTRY
    start(data)
    assert loaded(data) == (True, ENTRY)


def test_only_synced_offsets_are_promised_after_a_power_loss(data):
    (data / "boot").write_text("another boot")
    assert loaded(data) == (True, ENTRY._replace(committed=50, epochs=((1, 10), (2, 40))))


@pytest.mark.parametrize("power_lost", [False, True])
def test_only_a_power_loss_explains_a_torn_frame(data, power_lost):
    with (data / "manifest").open("ab") as file:
        file.write(b"torn")
    if power_lost:
        (data / "boot").unlink()
    is_intact, entry = loaded(data)
    assert is_intact == entry.trusted == power_lost


def test_outdated_copy_keeps_its_promises_and_stays_untrusted(data):
    copy = (data / "manifest").read_bytes()
    start(data)
    (data / "manifest").write_bytes(copy)
    assert loaded(data) == (False, DOUBTED)
    start(data)
    assert loaded(data) == (True, DOUBTED)


@pytest.mark.parametrize("damage", [os.unlink, lambda path: os.truncate(path, 12)], ids=["deleted", "cut"])
def test_logs_of_a_lost_manifest_do_not_look_new_afterwards(data, damage, caplog):
    damage(data / "manifest")
    directory(data).mkdir(parents=True)
    start(data, [stream(STREAM, "a"), stream(OTHER, "a", "b"), stream(uuid.UUID(int=10), "b", "c")])
    assert "is missing, damaged or outdated" in caplog.text
    manifest = load_manifest(data)
    untrusted = ManifestEntry(trusted=False)
    assert {key: manifest.get(key) for key in manifest.logs()} == {KEY: untrusted, (OTHER, 3): untrusted}


@pytest.mark.parametrize(
    ("loss", "holes"), [("none", ()), ("first segment", ((0, 2),)), ("end", ((10, 14),)), ("directory", ())]
)
def test_migration_keeps_a_present_loss_visible(tmp_path, loss, holes):
    write_old_log(tmp_path)
    if loss == "first segment":
        segments(directory(tmp_path))[0].unlink()
    elif loss == "end":
        write_old_note(directory(tmp_path), "incomplete", 13)
    elif loss == "directory":
        shutil.rmtree(directory(tmp_path))
    for _ in range(2):
        manifest = start(tmp_path)
        assert not (tmp_path / "replicas").exists()
        log = open_log(directory(tmp_path), manifest=manifest, replicated=True)
        assert (log.holes, log.doubtful_end, log.promised.trusted) == (holes, 0, loss != "directory")
        log.close()
        manifest.flush()


@pytest.mark.parametrize("loss", ["files", "segments", "replaced", "cannot be listed"])
def test_migration_distrusts_a_listed_replica_only_if_its_files_are_gone(tmp_path, loss):
    (tmp_path / "replicas").write_text(f"{STREAM} 3 3\n")
    path = directory(tmp_path)
    path.parent.mkdir(parents=True)
    if loss == "replaced":
        path.write_text("no directory")
    elif loss == "cannot be listed":
        path.symlink_to(path.name)
    else:
        path.mkdir()
    if loss == "segments":
        (path / "compaction").touch()
    manifest = start(tmp_path, [stream(STREAM, "a", "b"), stream(OTHER, "a", "b")])
    assert manifest.get(KEY).trusted == (loss == "cannot be listed")
    assert manifest.get((OTHER, 3)) is None, "it has never had files"


def test_damaged_inventory_leaves_no_log_trusted(tmp_path):
    write_old_log(tmp_path)
    (tmp_path / "replicas").write_bytes(b"\xff garbage")
    manifest = start(tmp_path, [stream(OTHER, "a", "b")])
    assert not manifest.get(KEY).trusted
    assert not manifest.get((OTHER, 3)).trusted, "the metadata shows that it may have had files"


@pytest.mark.parametrize("lists_replicas", [True, False])
def test_second_upgrade_accepts_what_the_earlier_release_has_removed(tmp_path, lists_replicas):
    """Such a release writes no `replicas` if every stream is replicated. Its new revision shows then."""
    write_old_log(tmp_path)
    (tmp_path / "format").write_text("6\n0.5.0\n")
    manifest = start(tmp_path)
    log = open_log(directory(tmp_path), manifest=manifest, replicated=True)
    log.record_commit(10, trusted=True)
    log.retention.drop_before(2)
    log.close()

    DataDirRevisionStore(tmp_path, "a", Manifest()).rise()
    write_old_note(directory(tmp_path), "start", 6)
    for path in segments(directory(tmp_path))[:2]:
        path.unlink()
    if lists_replicas:
        (tmp_path / "replicas").write_text(f"{STREAM} 3 3\n")

    log = open_log(directory(tmp_path), manifest=start(tmp_path), replicated=True)
    assert (log.damage, log.start_offset, log.next_offset) == ((), 6, 10)
    assert log.promised.trusted
    log.close()
