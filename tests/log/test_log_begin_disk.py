"""Restarting a log at a new offset survives crashes at every moment.

It is the log as it was, or its beginning, or one without records that begins at the old or the new place;
and none of these has damage.
"""

import itertools
import shutil

import pytest
from disk.machine import CALLS, CHANGES, KILLS, plan
from disk.powerloss import Disk, Order, materialise
from disk.torture import ROUNDS, SEED, case, print_seed
from log_helpers import numbered, numbers, open_log, open_recorded, read_all
from rounds import soak

from liftbridge.log.manifest import MANIFEST_FILE, Manifest

pytestmark = [pytest.mark.slow, pytest.mark.soak]

RECORDS = 60
OPTIONS = {"segment_max_bytes": 700, "retention_max_messages": 40}
PLACES = [0, 25, RECORDS, 5000]


def code(offset):
    """Python that has the log begin at an offset."""
    return (
        "from log_helpers import open_recorded\n"
        f"log = open_recorded(Path('log').absolute(), True, **{OPTIONS!r})\n"
        f"log.truncation.begin_at({offset})\n"
        f"assert (log.start_offset, log.next_offset) == ({offset}, {offset})\n"
    )


@pytest.fixture
def before(scratch):
    """A directory with a log that has several segments and has lost its first ones, all of it on disk."""
    root = scratch / "before"
    manifest = Manifest(root / MANIFEST_FILE)
    log = open_log(root / "log", manifest=manifest, **OPTIONS)
    for first in range(0, RECORDS, 5):
        log.writer.append(numbered(first, 5), max(3, log.last_epoch))
        if first == 30:
            log.writer.begin_epoch(5)
    log.writer.sync()
    log.record_commit(RECORDS, trusted=True)
    log.retention.retain(0, RECORDS)
    assert 0 < log.start_offset < RECORDS
    log.close()
    return root


def check(root, before, offset):
    """Check the log after a start, and return its kind."""
    original = open_log(before / "log", **OPTIONS)
    log = open_recorded(root / "log", True, **OPTIONS)
    assert log.damage == ()
    found = numbers(read_all(log))
    if found:
        assert found == list(range(original.start_offset, log.next_offset))
        kind = "whole" if log.next_offset == RECORDS else "cut"
    else:
        assert log.start_offset == log.next_offset
        assert log.next_offset in (offset, original.start_offset)
        kind = "cut" if log.next_offset == original.start_offset else "anew"
    log.writer.append(numbered(log.next_offset, 5), 9)
    log.close()
    original.close()
    return kind


def places_with(faults):
    """Each place with one of the faults in turn, and at full length with each."""
    pairs = soak(zip(PLACES, itertools.cycle(faults)), itertools.product(PLACES, faults))
    return [pytest.param(offset, fault, id=f"{offset}-{fault.name}") for offset, fault in pairs]


@pytest.mark.parametrize(("offset", "action"), places_with(KILLS))
def test_new_start_survives_a_kill_at_every_call(machine, scratch, before, offset, action):
    seen = set()
    for at in range(1, 1000):
        root = scratch / "root"
        shutil.copytree(before, root)
        with case(f"call {at}"):
            ended = machine.run("code", root, plan(CHANGES, at, action), code=code(offset))
            seen.add(check(root, before, offset))
        shutil.rmtree(root)
        if ended.code == 0:
            break
    assert at > 10
    assert seen == {"whole", "cut", "anew"}


@pytest.mark.timeout(100 * ROUNDS + 20)
@pytest.mark.parametrize(("offset", "order"), places_with(Order))
def test_new_start_survives_power_loss_at_every_moment(machine, scratch, before, offset, order):
    print_seed()
    root = scratch / "root"
    shutil.copytree(before, root)
    disk = Disk(root)
    ended = machine.run("code", root, plan(CALLS), code=code(offset))
    assert ended.code == 0
    for number, event in enumerate(ended.events):
        disk.apply(event)
        for again in range(ROUNDS):
            with case(f"event {number}, {again}"):
                materialise(disk.lose_power(f"{SEED} {number} {again}", order), scratch / "left")
                check(scratch / "left", before, offset)
                shutil.rmtree(scratch / "left")
    assert len(ended.events) > 20
