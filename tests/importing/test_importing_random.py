"""Log files with random bytes are imported without a crash."""

from __future__ import annotations

import random

import pytest
from imported_partitions import copied, records
from original_files import Message, write_segment


@pytest.fixture(autouse=True)
def _unsynced(unsynced):
    """Nothing here is about a loss of power."""


@pytest.mark.parametrize("seed", range(60))
def test_damaged_segments_yield_only_intact_messages(tmp_path, seed):
    rng = random.Random(seed)
    path = write_segment(
        tmp_path / "old", 0, [Message(b"%d" % number, b"key", {"h": b"x"}) for number in range(40)]
    )
    content = bytearray(path.read_bytes())
    for _ in range(rng.randrange(1, 20)):
        content[rng.randrange(len(content))] = rng.choice((0, 0xFF, rng.randrange(256)))
    path.write_bytes(content[: rng.choice((len(content), rng.randrange(len(content))))])
    copy, reports, _ = copied(tmp_path / "old", tmp_path / "new")
    found = records(tmp_path / "new")
    assert len(found) == copy.count < 41
    assert all(record.value.isdigit() and record.key == b"key" for record in found)
    assert copy.damaged == len(reports)
