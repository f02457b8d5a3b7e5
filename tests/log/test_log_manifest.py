"""The file of the manifest yields an earlier state or none, whatever has happened to it."""

import errno
import os
import random
import struct
import uuid

import pytest

from liftbridge._log import crc32c
from liftbridge.log import manifest as module
from liftbridge.log.manifest import JournalEnd, Manifest, ManifestContent, ManifestEntry, read_manifest

A, B = (uuid.UUID(int=1), 0), (uuid.UUID(int=2), 7)
FULL = ManifestEntry(90, 80, 10**18, 5, False, ((1, 5), (4, 60)), ((10, 20),))
STATES = [
    {A: FULL},
    {A: FULL._replace(committed=95, timestamp=10**18 + 1), B: ManifestEntry()},
    {B: ManifestEntry(3, 3, 9, 0, True, ((2, 0),))},
]


@pytest.fixture
def path(tmp_path):
    return tmp_path / "manifest"


def write_states(path):
    """Write a frame for each state. Returns the manifest, and where each frame ends."""
    manifest, ends = Manifest(path), []
    for revision, state in enumerate(STATES, 1):
        manifest.remove(set(manifest.logs()) - set(state))
        for key, entry in state.items():
            manifest.put(key, entry)
        manifest.flush(revision)
        assert read_manifest(path) == ManifestContent(state, revision)
        ends.append(path.stat().st_size)
    return manifest, ends


def test_position_of_the_copies_lasts_until_it_is_changed_or_its_log_is_removed(path):
    manifest = Manifest(path, {A: FULL, B: FULL})
    manifest.record_copied(A, 30)
    manifest.record_copied(B, 40)
    manifest.flush()
    manifest.put(A, FULL._replace(committed=95))
    manifest.flush()
    assert read_manifest(path).copied == {A: 30, B: 40}
    manifest.record_copied(A, 95)
    manifest.remove([B])
    manifest.record_copied(B, 50)
    manifest.flush()
    assert read_manifest(path) == ManifestContent({A: FULL._replace(committed=95)})


def framed(body):
    return struct.pack("<II", len(body), crc32c(body)) + body


def test_file_has_the_documented_bytes(path):
    manifest = Manifest(path, {B: FULL})
    manifest.flush(6)
    manifest.put(B, FULL._replace(committed=91))
    manifest.flush()
    manifest.remove([B])
    manifest.flush()
    head = struct.Struct("<QB16sIqqq")
    details = struct.pack("<qBII6q", 5, 0, 2, 1, 1, 5, 4, 60, 10, 20)
    assert path.read_bytes() == (
        struct.pack("<8s24xI", b"LBMANIF1", crc32c(bytes(24)))
        + framed(head.pack(6, 2, B[0].bytes, 7, 90, 80, 10**18) + details)
        + framed(head.pack(6, 1, B[0].bytes, 7, 91, 80, 10**18))
        + framed(head.pack(6, 0, B[0].bytes, 7, 0, 0, 0))
    )


def test_end_of_the_journal_is_in_the_file_without_a_flush(path):
    manifest = Manifest(path, {B: FULL})
    manifest.flush()
    for end in JournalEnd(2**64 - 1, 0, 5), JournalEnd(2**64 - 1, 6, 1), JournalEnd():
        manifest.record_journal(end)
        assert not manifest.needs_flush
        assert read_manifest(path) == ManifestContent({B: FULL}, journal=end)


def test_end_of_the_journal_is_kept_while_the_file_is_replaced(path, monkeypatch):
    manifest = Manifest(path)
    monkeypatch.setattr(module, "sync_data", lambda _: manifest.record_journal(JournalEnd(1, 2, 3)))
    manifest.flush()
    assert read_manifest(path).journal == (1, 2, 3)


def test_flush_without_a_change_writes_nothing(path):
    manifest, ends = write_states(path)
    manifest.put(B, STATES[-1][B])
    manifest.remove([A])
    assert not manifest.needs_flush
    manifest.flush()
    assert path.stat().st_size == ends[-1]


def test_cut_file_yields_its_whole_frames(path):
    _, ends = write_states(path)
    for size in reversed(range(ends[-1])):
        os.truncate(path, size)
        whole = sum(end <= size for end in ends)
        torn = ManifestContent(STATES[whole - 1], whole, is_torn=size not in ends)
        assert read_manifest(path) == (torn if whole else ManifestContent(is_damaged=True)), size
    path.unlink()
    assert read_manifest(path) == ManifestContent(is_damaged=True)


@pytest.mark.parametrize("zeros", [slice(0, 8), slice(20, 40), slice(0, None)])
def test_last_frame_that_reached_the_disk_in_part_is_torn(path, zeros):
    _, ends = write_states(path)
    data = path.read_bytes()
    last = bytearray(data[ends[1] :])
    last[zeros] = bytes(len(last[zeros]))
    path.write_bytes(data[: ends[1]] + last)
    assert read_manifest(path) == ManifestContent(STATES[1], 2, is_torn=True)


@pytest.mark.slow
def test_flipped_bit_before_the_last_frame_is_damage(path):
    _, ends = write_states(path)
    data = path.read_bytes()
    for at in range(len(data)):
        for bit in (0, 7):
            path.write_bytes(data[:at] + bytes([data[at] ^ 1 << bit]) + data[at + 1 :])
            found, whole = read_manifest(path), sum(end <= at for end in ends)
            assert (found.entries, found.revision) == (STATES[whole - 1] if whole else {}, whole)
            assert found.is_damaged or (found.is_torn and at >= ends[1]), (at, bit)


@pytest.mark.slow
def test_arbitrary_bytes_never_raise(path):
    _, ends = write_states(path)
    data, chance = path.read_bytes(), random.Random(85)
    for _ in range(1000):
        body = bytearray(data[44 : ends[0]])
        at = chance.randrange(len(body))
        body[at : at + chance.randrange(9)] = chance.randbytes(chance.randrange(9))
        rest = chance.choice([framed(bytes(body)), framed(bytes(body[:at])), chance.randbytes(at)])
        path.write_bytes(data[: chance.choice([36, *ends])] + rest)
        Manifest(path, read_manifest(path).entries).flush()


@pytest.mark.parametrize("change", [os.unlink, lambda path: os.truncate(path, 30)], ids=["deleted", "cut"])
def test_file_that_changes_while_the_server_runs_is_replaced(path, change):
    manifest, _ = write_states(path)
    change(path)
    manifest.put(A, FULL)
    manifest.flush()
    assert read_manifest(path) == ManifestContent({**STATES[-1], A: FULL}, 3)


def test_file_is_replaced_when_it_has_grown(path, monkeypatch):
    monkeypatch.setattr(module, "MAX_APPENDED_BYTES", 500)
    manifest, sizes = Manifest(path, {B: FULL}), []
    for committed in range(50):
        manifest.put(A, ManifestEntry(committed))
        manifest.flush()
        assert read_manifest(path).entries == {A: ManifestEntry(committed), B: FULL}
        sizes.append(path.stat().st_size)
    assert sizes[0] + 500 < max(sizes) < sizes[0] + 600


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EDQUOT, errno.EIO])
def test_only_a_full_disk_deletes_the_file_and_no_change_is_lost(path, monkeypatch, code):
    def fail(_):
        raise OSError(code, os.strerror(code))

    manifest, _ = write_states(path)
    manifest.put(A, FULL)
    with monkeypatch.context() as patch:
        patch.setattr(module, "sync_data", fail)
        if code == errno.EIO:
            with pytest.raises(OSError, match="Input/output"):
                manifest.flush_before_deletion()
        else:
            manifest.flush_before_deletion()
    assert path.exists() == (code == errno.EIO)
    manifest.flush()
    assert read_manifest(path) == ManifestContent({**STATES[-1], A: FULL}, 3)
