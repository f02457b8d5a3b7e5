"""A short run of `disk_faults.py`, and the damage that it causes."""

from __future__ import annotations

import random

import pytest
from rounds import soak

from chaos.damaged_liftbridge import Liftbridge
from chaos.disk_faults import DiskFaults
from chaos.file_damage import KINDS, damage

FAULTS = soak(12, 24)
MESSAGES = soak(200, 500)


@pytest.mark.exhaustive
@pytest.mark.soak
@pytest.mark.timeout(300)
@pytest.mark.long
def test_damage_on_a_minority_of_servers_loses_nothing(tmp_path):
    with Liftbridge(tmp_path, seed=1, pause=soak(0.25, 0.02)) as system:
        run = DiskFaults(system, seed=1, patience=100, copies=tmp_path / "copies")
        run.run(FAULTS, messages=MESSAGES)
    assert not run.findings, "\n".join(run.findings[:20])
    assert run.faults.total() == FAULTS
    assert run.counts["acked"] > 500
    assert run.counts["read"] > MESSAGES


def some_files(directory):
    """A server's directory with two files, and an earlier copy of it."""
    root, earlier = directory / "now", directory / "earlier"
    for each, byte in ((root, b"x"), (earlier, b"y")):
        each.mkdir(parents=True)
        (each / "a.log").write_bytes(byte * 10_000)
        (each / "b.log").write_bytes(byte * 20_000)
    return root, earlier


def content(root):
    """All of its files."""
    return {path.name: path.read_bytes() for path in root.iterdir()}


def test_disk_fault_changes_data_reproducibly(tmp_path):
    files = dict.fromkeys(["segment", "index", "note", "journal", "snapshot", "partition"], ("*.log",))
    kinds = set()
    for seed in range(60):
        results = []
        for attempt in range(2):
            root, earlier = some_files(tmp_path / f"{seed}-{attempt}")
            before = content(root)
            done = damage(random.Random(seed), root, earlier, files, running=True)
            after = content(root)
            assert {name for name in before if after.get(name) != before[name]} == {done.path.name}
            results.append((done, after))
        assert results[0] == results[1]
        kinds.add(results[0][0].kind)
    assert kinds == set(KINDS)
