"""After a crash at any moment of a shift, the log is whole, and has its old start or the new one."""

import shutil

import pytest
from disk.machine import CALLS, CHANGES, KILLS, plan
from disk.powerloss import Disk, Order, materialise
from disk.torture import ROUNDS, SEED, case, print_seed
from log_helpers import numbered, numbers, open_log, open_recorded, read_all

from liftbridge.log.manifest import MANIFEST_FILE, Manifest

pytestmark = [pytest.mark.slow, pytest.mark.soak]

RECORDS, START = 100, 28  # the shift needs three steps
SHORTEN = f"""
import errno
from log_helpers import open_recorded
from liftbridge.log import shortening

def copy_end(*_):
    raise OSError(errno.ENOSPC, "No space left on device")

shortening.copy_end = copy_end
log = open_recorded(Path("log").absolute(), True, retention_max_messages=96)
log.retention.retain(0, {RECORDS})
assert log.start_offset == {START}
"""


@pytest.fixture
def before(scratch):
    root = scratch / "before"
    manifest = Manifest(root / MANIFEST_FILE)
    log = open_log(root / "log", manifest=manifest)
    for first in range(0, RECORDS, 2):
        log.writer.append(numbered(first, 2, 1000))
    log.close()
    log.record_commit(RECORDS, trusted=True)
    manifest.flush()
    return root


def start_after_recovery(root):
    log = open_recorded(root / "log", True)
    assert log.damage == ()
    assert numbers(read_all(log)) == list(range(log.start_offset, RECORDS))
    log.close()
    assert not list(root.glob("log/*.shift*"))
    shutil.rmtree(root)
    return log.start_offset


@pytest.mark.parametrize("action", KILLS, ids=lambda each: each.name)
def test_shift_survives_a_kill_at_every_call(machine, scratch, before, action):
    starts = set()
    for at in range(1, 1000):
        root = shutil.copytree(before, scratch / "root")
        with case(f"call {at}"):
            ended = machine.run("code", root, plan(CHANGES, at, action), code=SHORTEN)
            starts.add(start_after_recovery(root))
        if ended.code == 0:
            break
    assert ended.code == 0 and starts == {0, START}


@pytest.mark.timeout(100 * ROUNDS + 20)
@pytest.mark.parametrize("order", Order, ids=lambda each: each.name)
def test_shift_survives_power_loss_at_every_moment(machine, scratch, before, order):
    print_seed()
    root = shutil.copytree(before, scratch / "root")
    disk = Disk(root)
    ended = machine.run("code", root, plan(CALLS), code=SHORTEN)
    assert ended.code == 0
    starts = set()
    for number, event in enumerate(ended.events):
        disk.apply(event)
        for again in range(ROUNDS):
            with case(f"event {number}, {again}"):
                materialise(disk.lose_power(f"{SEED} {number} {again}", order), scratch / "left")
                starts.add(start_after_recovery(scratch / "left"))
    assert starts == {0, START}
