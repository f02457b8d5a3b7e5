"""A disk error at every call, once or permanently.

Each call that a log makes on its files fails in its turn, reads included. What comes up is an OSError or a
LogFailedError, never anything else; what was acked stays; a failed sync is final; and the log can be opened
again once the disk is good.
"""

import errno
import itertools
import random
import shutil

import pytest
from disk.history import History, judge_log
from disk.machine import CALLS, Action, plan
from disk.powerloss import Disk, Kind, Order
from disk.torture import ROUNDS, SEED, case, print_seed
from disk.workload import EVERYTHING, random_script
from rounds import calls_of, soak

pytestmark = pytest.mark.slow

WRITING = (Kind.CREATE, Kind.WRITE, Kind.RESIZE, Kind.ALLOCATE, Kind.RENAME, Kind.MKDIR, Kind.LINK, Kind.SYNC)
FAILURES = {
    "full, once": (WRITING, Action.FAIL, errno.ENOSPC, False),
    "full inside a write": (WRITING, Action.SHORT, errno.ENOSPC, False),
    "full from then on": (WRITING, Action.FAIL, errno.ENOSPC, True),
    "broken, once": (CALLS, Action.FAIL, errno.EIO, False),
    "broken from then on": (CALLS, Action.FAIL, errno.EIO, True),
}


def scripts():
    """A script with every operation, and random ones."""
    return [EVERYTHING] + [random_script(f"{SEED} {number}", 40) for number in range(1, ROUNDS)]


def fail_at_every_call(machine, scratch, script, failure, **arguments):
    """Run the script with an error at the first call, the second, and so on.

    Returns how many calls had their turn, and after how many the log had something to say.
    """
    kinds, action, error, onwards = FAILURES[failure]
    surfaced = tried = 0
    # One failure for each kind of call happens at all of them. In the short form, the others take turns
    # at every second call.
    in_turns = [each for each in FAILURES if each not in ("full, once", "broken, once")]
    if failure == "broken, once" and "mutant" not in arguments:  # "full, once" has the other kinds
        kinds = soak([kind for kind in kinds if kind not in WRITING], kinds)
    turns = [slot for each in in_turns for slot in (each, None)]
    for at in calls_of(failure, turns) if failure in in_turns else itertools.count(1):
        root = scratch / "root"
        root.mkdir()
        history = History()
        with case(f"call {at}"):
            how = plan(kinds, at, action, error, onwards)
            ended = machine.run("script", root, how, script=script, tolerant=True, **arguments)
            for event in ended.events:
                history.apply(event)
            judge_log(root, history)
        surfaced += bool(ended.answer["errors"])
        if ended.answer["calls"] < at:
            break
        tried += 1
    return tried, surfaced


@pytest.mark.soak
@pytest.mark.timeout(60 + 60 * ROUNDS)
@pytest.mark.parametrize("failure", FAILURES)
def test_log_survives_an_error_at_every_call(machine, scratch, failure):
    print_seed()
    for number, script in enumerate(scripts()):
        with case(f"script {number}"):
            calls, surfaced = fail_at_every_call(machine, scratch, script, failure)
        assert calls > soak(13, 40) and surfaced > calls / 3


def test_search_after_a_failed_truncation_is_exact_or_fails(machine, scratch):
    script = [("open", 0), *[("append", 3)] * 8, ("sync", 0), ("truncate", 7)]
    script += [("search", part) for part in range(40, 101, 10)]
    _, surfaced = fail_at_every_call(machine, scratch, script, "full, once")
    assert surfaced


RECORDED = [("open", 0), *[("append", 14)] * 6, ("sync", 0), ("commit", 0), ("flush", 0)]


@pytest.mark.parametrize(
    "steps",
    [
        [("truncate", 20), ("commit", 0), ("flush", 0)],
        [("truncate", 20), ("open", 0), ("truncate", 20)],
        [("retain", 0), ("open", 0)],
    ],
    ids=["commit after truncation", "repeated truncation", "recovery after retention"],
)
def test_failed_removal_leaves_no_promise_that_the_log_cannot_keep(machine, scratch, steps):
    """The failure may have left the entry lowered in memory only, or some files deleted."""
    (scratch / "sound").mkdir()
    before = machine.run("script", scratch / "sound", plan(WRITING), script=RECORDED).answer["calls"]
    for at in itertools.count(before + 1):
        (root := scratch / "root").mkdir()
        disk, history = Disk(root), History()
        how = plan(WRITING, at, Action.FAIL, errno.EIO)
        ended = machine.run("script", root, how, script=RECORDED + steps, tolerant=True)
        for event in ended.events:
            disk.apply(event)
            history.apply(event)
        with case(f"call {at}"):
            judge_log(root, history)
            history.lose_power()
            judge_log(scratch / "left", history, tree=disk.synced())
        if ended.answer["calls"] < at:
            break
    assert at > before + 1


@pytest.mark.parametrize("order", Order, ids=lambda order: order.value)
def test_retention_goes_on_with_a_full_disk(machine, scratch, order):
    (scratch / "sound").mkdir()
    before = machine.run("script", scratch / "sound", plan(WRITING), script=RECORDED).answer["calls"]
    (root := scratch / "root").mkdir()
    disk, history = Disk(root), History()
    full = plan(WRITING, before + 1, Action.FAIL, errno.ENOSPC, onwards=True)
    script = [*RECORDED, ("retain", 0)]
    ended = machine.run("script", root, full, script=script, tolerant=True)
    assert not ended.answer["errors"]
    for number, event in enumerate(ended.events):
        disk.apply(event)
        history.apply(event)
        if history.start_limit:
            after = history.copy()
            after.lose_power()
            judge_log(scratch / "left", after, tree=disk.lose_power(number, order))
    assert history.start == 56
    judge_log(root, history)


@pytest.mark.parametrize(
    ("mutant", "failure"), [("errors swallowed", "full, once"), ("failures forgotten", "broken, once")]
)
def test_ignored_error_is_detected(machine, scratch, mutant, failure):
    with pytest.raises(AssertionError):
        fail_at_every_call(machine, scratch, EVERYTHING, failure, mutant=mutant)


@pytest.mark.timeout(60 + 60 * ROUNDS)
@pytest.mark.parametrize("order", Order, ids=lambda order: order.value)
def test_failed_sync_followed_by_power_loss_loses_no_acked_data(machine, scratch, order):
    """Data dropped by a failed sync was never acked."""
    print_seed()
    for number in range(4 * ROUNDS):
        name = f"{SEED} {number}"
        chance = random.Random(name)
        steps = random_script(name, 30, without=("open", "truncate", "set aside"))[1:]
        script = [("open", 0), *[each for step in steps for each in (step, ("sync", 0))]]
        root = scratch / "root"
        root.mkdir()
        disk, history = Disk(root), History()
        how = plan([Kind.SYNC], chance.randint(3, 12), Action.FAIL, errno.EIO)
        ended = machine.run(
            "script", root, how, script=script, options={"segment_max_bytes": 1 << 20}, tolerant=True
        )
        # The log reports every failed sync except those of an index, which it can rebuild.
        (failed,) = (event.name for event in ended.events if event.error)
        assert ended.answer["errors"] or failed.endswith(".index.tmp")
        for event in ended.events:
            disk.apply(event)
            history.apply(event)
        history.lose_power()
        for seed in range(10):
            with case(f"round {number}, seed {seed}"):
                judge_log(scratch / "left", history, tree=disk.lose_power(f"{name} {seed}", order))
        shutil.rmtree(root)
