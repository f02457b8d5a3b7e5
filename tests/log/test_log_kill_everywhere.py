"""A log survives a kill before, after or during every call that changes a file.

The page cache outlives the process, so everything that an append returned for is there. Recovery is killed
the same way.
"""

import shutil
import signal

import pytest
from disk.history import History, HoleError, judge_log
from disk.machine import CHANGES, KILLS, Action, plan
from disk.torture import ROUNDS, SEED, case, print_seed
from disk.workload import EVERYTHING, random_script
from rounds import calls_of, soak

pytestmark = [pytest.mark.slow, pytest.mark.soak]

AGAIN = [("open", 0), ("append", 14), ("sync", 0), ("append", 1), ("retain", 0), ("open", 0)]


def scripts():
    """A script with every operation, and random ones."""
    return [EVERYTHING] + [random_script(f"{SEED} {number}", 40) for number in range(1, ROUNDS)]


def killed(machine, root, history, script, at, action, **arguments):
    """Run a script until the kill; bring the history up to it. Returns whether the kill came."""
    ended = machine.run("script", root, plan(CHANGES, at, action), script=script, **arguments)
    for event in ended.events:
        history.apply(event)
    assert ended.code in (0, -signal.SIGKILL)
    return ended.code != 0


def kill_at_every_call(machine, scratch, script, action, **arguments):
    """Run the script until the first call, the second, and so on; returns roughly how many calls it has."""
    for at in calls_of(action, KILLS):
        root = scratch / "root"
        root.mkdir()
        history = History()
        with case(f"call {at}"):
            came = killed(machine, root, history, script, at, action, **arguments)
            judge_log(root, history)
        if not came:
            break
    return at - 1


@pytest.mark.timeout(60 + 60 * ROUNDS)
@pytest.mark.parametrize("action", KILLS, ids=lambda action: action.name)
def test_log_survives_a_kill_at_every_call(machine, scratch, action):
    print_seed()
    kills = 0
    for number, script in enumerate(scripts()):
        with case(f"script {number}"):
            kills += kill_at_every_call(machine, scratch, script, action)
    assert kills > 60 * ROUNDS


@pytest.mark.timeout(120 * ROUNDS)
@pytest.mark.parametrize("action", KILLS, ids=lambda action: action.name)
def test_recovery_survives_a_kill_at_every_call(machine, scratch, action):
    """A first kill leaves work for the recovery, which is then killed at each of its steps.

    Each further round adds one script with at most three first kills, at other calls than before.
    """
    print_seed()
    kills = 0
    for number, script in enumerate(scripts()):
        step = 67 if number else soak(80, 20)
        for first in range(1 + (6 + 7 * number) % step, 201, step):
            root = scratch / "root"
            root.mkdir()
            history = History()
            if not killed(machine, root, history, script, first, Action.KILL_TORN):
                shutil.rmtree(root)
                break
            for at in calls_of(action, KILLS):
                copy, told = scratch / "copy", history.copy()
                shutil.copytree(root, copy)
                with case(f"script {number}, calls {first} and {at}"):
                    came = killed(machine, copy, told, AGAIN, at, action, attempt=1000)
                    judge_log(copy, told)
                if not came:
                    break
                kills += 1
            shutil.rmtree(root)
    assert kills > soak(20, 60 * ROUNDS)


@pytest.mark.parametrize(
    ("mutant", "step"),
    [("removed before it is noted", "retain"), ("truncated before it is noted", "truncate")],
)
def test_removal_before_lowering_the_manifest_is_detected(machine, scratch, mutant, step):
    script = [("open", 0), *[("append", 14)] * 4, ("sync", 0), ("commit", 0), ("flush", 0), (step, 20)]
    with pytest.raises(HoleError, match="missing"):
        kill_at_every_call(machine, scratch, script, Action.KILL_AFTER, mutant=mutant)


@pytest.mark.parametrize("action", KILLS, ids=lambda action: action.name)
def test_truncation_of_everything_survives_a_kill(machine, scratch, action):
    """The log continues at the offset of the truncation, and not at 0."""
    script = [
        ("open", 0),
        *[("append", 14)] * 6,
        ("sync", 0),
        ("commit", 0),
        ("retain", 0),
        ("truncate", 1000),
        ("append", 3),
    ]
    kill_at_every_call(machine, scratch, script, action)
