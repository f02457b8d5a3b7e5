"""Reading of BoltDB files and the Raft log in them, intact and damaged."""

from __future__ import annotations

import random

import pytest
from original_files import PAGE, bolt_file, creation, stream, write_directory

from liftbridge.importing.bolt import BoltDatabaseReader, BoltError
from liftbridge.importing.errors import DataImportError
from liftbridge.importing.raft_files import _crc64, read_metadata

ENTRIES = [(index, b"entry %d " % index * (index * 40)) for index in range(1, 30)]


def items(content):
    return list(BoltDatabaseReader(memoryview(content)).items(b"logs"))


def test_items_come_in_order_from_all_pages():
    assert items(bolt_file(ENTRIES)) == [(index.to_bytes(8, "big"), data) for index, data in ENTRIES]


def test_older_meta_page_serves_when_the_newer_is_damaged():
    content = bytearray(bolt_file(ENTRIES))
    content[:PAGE] = content[PAGE : 2 * PAGE]  # both name the right root now
    content[PAGE + 20] ^= 1
    assert len(items(content)) == len(ENTRIES)


def test_other_buckets_and_files_are_errors():
    with pytest.raises(BoltError, match="no bucket 'other'"):
        list(BoltDatabaseReader(memoryview(bolt_file(ENTRIES))).items(b"other"))
    with pytest.raises(BoltError, match="no valid meta page"):
        items(b"no database " * 1000)


def test_any_damage_ends_in_items_or_an_error():
    rng = random.Random(29)
    whole = bolt_file(ENTRIES)
    refused = 0
    for _ in range(1500):
        content = bytearray(whole[: rng.choice((len(whole), rng.randrange(len(whole))))])
        for _ in range(rng.randrange(1, 4)):
            # Structure is at the beginning of pages.
            at = rng.randrange(len(whole) // PAGE) * PAGE + rng.randrange(100)
            if at < len(content):
                content[at] = rng.randrange(256)
        try:
            items(content)
        except BoltError:
            refused += 1
    assert refused > 100


def test_crc64_equals_that_of_xz():
    assert _crc64(b"123456789") == 0x995DC9BBDF1939FA


def test_metadata_needs_all_entries(tmp_path):
    write_directory(tmp_path / "whole", [creation(stream("a")), creation(stream("b"))])
    found = read_metadata(tmp_path / "whole" / "raft")
    assert found.last == (2, 3)
    assert len(found.operations) == 2

    write_directory(tmp_path / "cut", [creation(stream("a"))], after=7)
    with pytest.raises(DataImportError, match="lacks the entries 1 to 7"):
        read_metadata(tmp_path / "cut" / "raft")


def test_damaged_snapshot_does_not_count(tmp_path):
    data = write_directory(tmp_path / "data", [creation(stream("b"))], after=7, snapshot=[stream("a")])
    assert read_metadata(data / "raft").snapshot is not None
    (state,) = data.glob("raft/snapshots/*/state.bin")
    state.write_bytes(state.read_bytes()[:-1] + b"?")
    with pytest.raises(DataImportError, match="lacks the entries 1 to 7"):
        read_metadata(data / "raft")
