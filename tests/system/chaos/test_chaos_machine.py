"""A process sees the simulated disk and clock of its machine."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from chaos.machine import Machine, build

PROBE = """
import os, sys, time
file = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT)
for _ in sys.stdin:
    found = []
    for call in (lambda: os.pwrite(file, b"x", 0), lambda: os.fdatasync(file)):
        try:
            call()
            found.append("0")
        except OSError as error:
            found.append(str(error.errno))
    print(*found, int(time.time()), flush=True)
"""


@pytest.fixture
def library():
    found = build()
    if found is None:
        pytest.skip("needs Linux and a C compiler")
    return found


def test_machine_simulates_full_and_broken_disks(tmp_path, library):
    root = tmp_path / "disk"
    root.mkdir()
    machine = Machine(library, tmp_path / "faults", root)
    outside = tmp_path / "outside"
    with (
        open_probe(machine, root / "file") as inside,
        open_probe(machine, outside) as elsewhere,
    ):
        now = ask(inside)[2]
        assert ask(inside)[:2] == [0, 0]
        machine.full()
        assert ask(inside)[:2] == [28, 0]
        machine.broken()
        assert ask(inside)[:2] == [0, 5]
        assert ask(elsewhere)[:2] == [0, 0]
        machine.clock(100_000)
        assert ask(inside)[:2] == [0, 5]
        machine.well()
        assert ask(inside)[:2] == [0, 0]
        assert ask(inside)[2] >= now + 100_000


def open_probe(machine, path):
    return subprocess.Popen(
        [sys.executable, "-c", PROBE, str(path)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        env={**os.environ, **machine.environment},
    )


def ask(probe):
    probe.stdin.write("\n")
    probe.stdin.flush()
    return [int(word) for word in probe.stdout.readline().split()]
