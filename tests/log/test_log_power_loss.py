"""Synced records survive power loss at any moment, also during recovery.

A log runs on the simulated disk; after each event of its journal the disk may have lost what no sync covers,
in every order that file systems allow (`disk/powerloss.py`). What is left is opened with the real log.
"""

import errno
import itertools
import random
import shutil

import pytest
from disk.history import History, HoleError, judge_log
from disk.machine import CALLS, CHANGES, KILLS, Action, plan
from disk.powerloss import Disk, Kind, Order, materialise
from disk.torture import ROUNDS, SEED, case, print_seed
from disk.workload import OPTIONS, random_script
from rounds import soak

pytestmark = pytest.mark.slow


def each_synced(script):
    """Every batch synced before the next one comes."""
    return [step for each in script for step in ([each, ("sync", 0)] if each[0] == "append" else [each])]


ONE_SEGMENT = {**OPTIONS, "segment_max_bytes": 1 << 20}
AHEAD = {**ONE_SEGMENT, "preallocate_bytes": 20_000}
# How the log is used, and with which options: the more is written between syncs, the more can be mixed up.
PROFILES = {
    "a batch in a segment": (each_synced, ONE_SEGMENT),
    "a batch in a preallocated segment": (each_synced, AHEAD),
    "a batch and a roll": (each_synced, OPTIONS),
    "batches in a segment": (list, ONE_SEGMENT),
    "batches and rolls": (list, OPTIONS),
}
ORDERS = list(Order)
CASES = [
    pytest.param(profile, order, id=f"{profile}, {order.value}") for profile in PROFILES for order in Order
]


class Run:
    """A log on a simulated disk, with the reported offsets. Several runs can share a disk."""

    def __init__(self, machine, root, options):
        self.machine = machine
        self.root = root
        self.options = options
        self.disk = Disk(root)
        self.history = History()
        self.attempt = 0

    def go(self, script, how=None, **arguments):
        """Run a script; yields after each event, with disk and history as they were then."""
        ended = self.machine.run(
            "script",
            self.root,
            how or plan(CALLS),
            script=script,
            options=self.options,
            attempt=self.attempt,
            **arguments,
        )
        self.attempt += 1000
        for number, event in enumerate(ended.events):
            self.disk.apply(event)
            self.history.apply(event)
            yield number

    def after_power_loss(self, seed, order, root):
        """Return a run on the files in `root` that remain after a power loss now."""
        materialise(self.disk.lose_power(seed, order), root)
        after = Run(self.machine, root, self.options)
        after.history = self.history_after_power_loss()
        after.attempt = self.attempt
        return after

    def history_after_power_loss(self):
        history = self.history.copy()
        history.lose_power()
        return history

    def lose_power(self, seed, order, root):
        """Check the files that remain after a power loss now. They are written to `root`."""
        tree = self.disk.lose_power(seed, order)
        judge_log(root, self.history_after_power_loss(), self.options, tree)


def empty(directory):
    directory.mkdir()
    return directory


def new_run(machine, directory, options):
    return Run(machine, empty(directory), options)


def moments(chance, share):
    """Whether to act at an event, again and again: at about this share of them."""
    while True:
        yield chance.random() < share


@pytest.mark.soak
@pytest.mark.timeout(100 * ROUNDS + 20)
@pytest.mark.parametrize(("profile", "order"), CASES)
def test_synced_records_survive_power_loss(machine, scratch, profile, order):
    """The power fails after every event. In the short form, the orders take turns."""
    print_seed()
    arrange, options = PROFILES[profile]
    cuts = 0
    for number in range(ROUNDS):
        name = f"{SEED} {number} {profile}"
        script = arrange(random_script(name, 40))
        run = new_run(machine, scratch / f"run{number}", options)
        for event in run.go(script):
            if order not in soak([ORDERS[event % len(ORDERS)]], ORDERS):
                continue
            with case(f"round {number}, event {event}"):
                run.lose_power(f"{name} {event}", order, scratch / "left")
            cuts += 1
        shutil.rmtree(run.root)
    assert cuts > soak(16, 50 * ROUNDS)


@pytest.mark.parametrize("order", ORDERS, ids=lambda order: order.value)
def test_synced_records_survive_power_loss_among_zeros_written_ahead(machine, scratch, order):
    """After 32 small synced appends, the segment is extended with zeros, which later appends overwrite."""
    script = each_synced([("open", 0), *[("append", 1)] * 34, *[("append", 14)] * 6])
    run, cuts_among_zeros = new_run(machine, scratch / "run", ONE_SEGMENT), 0
    for event in run.go(script):
        tree = run.disk.lose_power(f"{SEED} {event}", order)
        if any(isinstance(data, bytes) and data[4096:].endswith(bytes(1024)) for data in tree.values()):
            with case(f"event {event}"):
                run.lose_power(f"{SEED} {event}", order, scratch / "left")
            cuts_among_zeros += 1
    assert cuts_among_zeros > 10


AGAIN = [("open", 0), ("append", 3), ("append", 9), ("append", 2), ("open", 0), ("append", 5)]
# Each profile and each order at least once. The test above has all combinations.
SOME_CASES = [
    pytest.param(profile, order, id=f"{profile}, {order.value}")
    for profile, order in zip(PROFILES, itertools.cycle(Order), strict=False)
]


@pytest.mark.soak
@pytest.mark.timeout(100 * ROUNDS + 20)
@pytest.mark.parametrize(("profile", "order"), soak(SOME_CASES, CASES))
def test_synced_records_survive_power_loss_during_recovery(machine, scratch, profile, order):
    """The power fails a second time while the log is opened and used."""
    print_seed()
    arrange, options = PROFILES[profile]
    cuts = 0
    for number in range(ROUNDS):
        name = f"{SEED} {number} {profile} twice"
        chance = random.Random(name)
        run = new_run(machine, scratch / f"run{number}", options)
        act = moments(chance, 0.07)
        for event in run.go(arrange(random_script(name, 40))):
            if not next(act):
                continue
            second = run.after_power_loss(f"{name} {event}", order, scratch / "second")
            again = moments(chance, soak(0.15, 0.5))
            with case(f"round {number}, event {event}"):
                for later in second.go(arrange(AGAIN)):
                    if next(again):
                        with case(f"event {later}"):
                            second.lose_power(f"{name} {later}", order, scratch / "left")
                        cuts += 1
            shutil.rmtree(second.root)
            if soak(cuts > 30, False):
                break
        shutil.rmtree(run.root)
    assert cuts > 15 * ROUNDS


@pytest.mark.soak
@pytest.mark.timeout(100 * ROUNDS + 20)
@pytest.mark.parametrize(("profile", "order"), soak(SOME_CASES, CASES))
def test_synced_records_survive_power_loss_after_a_kill(machine, scratch, profile, order):
    """Data that a killed process left in the page cache is synced before the next one relies on it."""
    print_seed()
    cuts = power_loss_after_kill(machine, scratch, profile, order, 8 * ROUNDS)
    assert sum(1 for _ in itertools.islice(cuts, soak(31, None))) > 30 * ROUNDS


def power_loss_after_kill(machine, scratch, profile, order, runs):
    arrange, options = PROFILES[profile]
    for number in range(runs):
        name = f"{SEED} {number} {profile} kill"
        chance = random.Random(name)
        run = new_run(machine, scratch / f"run{number}", options)
        action = chance.choice(KILLS)
        how = plan(CHANGES, chance.randint(1, 120), action)
        for _ in run.go(arrange(random_script(name, 40)), how):
            pass
        act = moments(chance, 0.2)
        for event in run.go(arrange(AGAIN)):
            if next(act):
                with case(f"round {number}, event {event}"):
                    run.lose_power(f"{name} {event}", order, scratch / "left")
                yield event
        shutil.rmtree(run.root)


def test_truncation_syncs_the_remaining_records(machine, scratch):
    """This includes sealed segments that were never synced."""
    run = new_run(machine, scratch / "run", OPTIONS)
    for _ in run.go([("open", 0), ("append", 14), ("append", 14), ("append", 14), ("truncate", 1)]):
        pass
    assert run.history.synced == 28
    for seed in range(20):
        run.lose_power(seed, Order.ORDERED, scratch / "left")


@pytest.mark.parametrize("order", Order, ids=lambda order: order.value)
def test_truncation_is_durable_before_the_next_append(machine, scratch, order):
    """Otherwise truncated records could return beside new ones with the same offsets."""
    run = new_run(machine, scratch / "run", ONE_SEGMENT)
    script = [
        ("open", 0),
        ("append", 3),
        ("append", 3),
        ("sync", 0),
        ("truncate", 3),
        ("append", 3),
        ("sync", 0),
    ]
    for event in run.go(script):
        run.lose_power(event, order, scratch / "left")
    for seed in range(20):
        run.lose_power(seed, order, scratch / "left")


@pytest.mark.parametrize("order", Order, ids=lambda order: order.value)
def test_remaining_records_are_durable_before_the_next_segment(machine, scratch, order):
    """The name of the new segment claims that all earlier records exist."""
    run = new_run(machine, scratch / "run", ONE_SEGMENT)
    script = [("open", 0), ("append", 3), ("sync", 0), *[("append", 9)] * 6, ("truncate", 20)]
    for event in run.go(script):
        for seed in range(4):
            run.lose_power(f"{event} {seed}", order, scratch / "left")


@pytest.mark.parametrize("order", Order, ids=lambda order: order.value)
def test_records_are_set_aside_durably_before_they_are_truncated(machine, scratch, order):
    """They are committed and in the manifest, but were never synced."""
    run = new_run(machine, scratch / "run", OPTIONS)
    script = [("open", 0), *[("append", 9)] * 6, ("commit", 0), ("flush", 0), ("set aside", 40)]
    for event in run.go(script):
        run.lose_power(event, order, scratch / "left")
    ((name, owed),) = run.history.kept
    assert len(owed) == 45 and len(list((run.root / "log" / name).iterdir())) > 1


@pytest.mark.soak
@pytest.mark.parametrize("order", Order, ids=lambda order: order.value)
@pytest.mark.parametrize(
    ("step", "options"),
    [(("truncate", 20), ONE_SEGMENT), (("retain", 0), OPTIONS)],
    ids=["truncation", "retention"],
)
def test_interrupted_removal_is_completed_durably(machine, scratch, order, step, options):
    """Removed segments do not return after the next start, and no others are lost."""
    script = [("open", 0), *[("append", 9)] * 6, ("open", 0), ("commit", 0), ("flush", 0), step]
    calls = [
        machine.run("script", empty(scratch / name), plan(CHANGES), script=part, options=options).answer[
            "calls"
        ]
        for name, part in (("before", script[:-1]), ("all", script))
    ]
    assert calls[1] > calls[0]
    for at in range(calls[0] + 1, calls[1] + 1):
        run = new_run(machine, scratch / f"run{at}", options)
        for _ in run.go(script, plan(CHANGES, at, Action.KILL_AFTER)):
            pass
        for event in run.go([("open", 0)]):
            for seed in range(soak(3, 16)):
                with case(f"call {at}, event {event}, seed {seed}"):
                    run.lose_power(f"{at} {event} {seed}", order, scratch / "left")


@pytest.mark.soak
@pytest.mark.parametrize("order", Order, ids=lambda order: order.value)
def test_recovery_writes_no_index_after_unconfirmed_damage(machine, scratch, order):
    """An index file claims that everything before it was synced."""
    run = new_run(machine, scratch / "run", OPTIONS)
    for _ in run.go([("open", 0), ("append", 3), ("sync", 0), *[("append", 14)] * 6]):
        pass
    for seed in range(soak(4, 10)):
        second = run.after_power_loss(seed, order, scratch / "second")
        for event in second.go([("open", 0)]):
            second.lose_power(f"{seed} {event}", order, scratch / "left")
        shutil.rmtree(second.root)


@pytest.mark.parametrize("mutant", ["", "no directory sync"])
def test_sync_does_not_depend_on_an_index(machine, scratch, mutant):
    """A sync cannot rely on the directory sync of an index for the names of segments."""
    script = [("open", 0), ("append", 14), ("append", 14), ("append", 14)]
    sound = machine.run("script", empty(scratch / "sound"), plan([Kind.CREATE]), script=script)
    run = new_run(machine, scratch / "run", OPTIONS)
    full = plan([Kind.CREATE], sound.answer["calls"] + 1, Action.FAIL, errno.ENOSPC, onwards=True)
    for _ in run.go([*script, ("sync", 0)], full, mutant=mutant):
        pass
    assert run.history.synced == 42
    assert not list(run.root.glob("log/*.index"))

    def play():
        for seed in range(20):
            run.lose_power(seed, Order.PREFIX, scratch / "left")

    if mutant:
        with pytest.raises(AssertionError, match="was told to be there"):
            play()
    else:
        play()


def test_synced_records_survive_restart_after_a_failed_sync(machine, scratch):
    """What a failed sync has dropped is in the page cache still, but clean: no sync writes it any more.

    The next process finds it there and must not take it for durable, unless it has written it anew; and what
    was durable before stays so meanwhile.
    """
    run = new_run(machine, scratch / "run", ONE_SEGMENT)
    script = [("open", 0), ("append", 3), ("sync", 0), ("append", 3), ("sync", 0)]
    for _ in run.go(script, failing_second_sync(machine, scratch, script), tolerant=True):
        pass
    assert run.history.synced == 3
    for event in run.go([("open", 0), ("sync", 0)]):
        for seed in range(3):
            run.lose_power(f"{event} {seed}", Order.PREFIX, scratch / "left")
    for seed in range(20):
        run.lose_power(seed, Order.PREFIX, scratch / "left")


def failing_second_sync(machine, scratch, script):
    """A plan by which the second sync of a log fails; the script begins with the first."""
    sound = machine.run("script", empty(scratch / "sound"), plan([Kind.SYNC]), script=script[:3])
    return plan([Kind.SYNC], sound.answer["calls"] + 1, Action.FAIL, errno.EIO)


@pytest.mark.parametrize("made", [1, 2, 3])
def test_directories_of_a_killed_process_become_durable(machine, scratch, made):
    """The killed process had not synced the name of the last directory."""
    root = empty(scratch / "root")
    disk = Disk(root)
    code = "from liftbridge.util import durable_files; durable_files.make_directory(Path('a/b/c').absolute())"
    for how in (plan([Kind.MKDIR], made, Action.KILL_AFTER), plan(CALLS)):
        for event in machine.run("code", root, how, code=code).events:
            disk.apply(event)
    for seed in range(20):
        assert disk.lose_power(seed, Order.PREFIX) == {"a": None, "a/b": None, "a/b/c": None}


# ---- what the tests would notice ----


@pytest.mark.parametrize("mutant", ["no data sync", "synced before it is"])
def test_missing_sync_is_detected(machine, scratch, mutant):
    arrange, options = PROFILES["a batch and a roll"]
    run = new_run(machine, scratch / "run", options)
    with pytest.raises((AssertionError, HoleError)):
        for event in run.go(arrange(random_script(1, 40)), mutant=mutant):
            run.lose_power(event, Order.PREFIX, scratch / "left")


@pytest.mark.parametrize("mutant", ["", "no sync in recovery"])
def test_missing_sync_in_recovery_is_detected(machine, scratch, mutant):
    """The last batch of a killed process is only in the page cache until recovery syncs it."""
    run = new_run(machine, scratch / "run", ONE_SEGMENT)
    for _ in run.go([("open", 0), ("append", 3)]):
        pass

    def play():
        for _ in run.go([("open", 0)], mutant=mutant):
            pass
        for seed in range(20):
            run.lose_power(seed, Order.PREFIX, scratch / "left")

    if mutant:
        with pytest.raises(AssertionError, match="was told to be there"):
            play()
    else:
        play()


@pytest.mark.parametrize("mutant", ["", "second try of a sync"])
def test_retried_failed_sync_is_detected(machine, scratch, mutant):
    """After a failed sync, the kernel may drop the pages, and the next sync succeeds without them."""
    script = [("open", 0), ("append", 3), ("sync", 0), ("append", 3), ("sync", 0), ("append", 3), ("sync", 0)]
    failing = failing_second_sync(machine, scratch, script)
    run = new_run(machine, scratch / "run", ONE_SEGMENT)

    def play():
        for event in run.go(script, failing, tolerant=True, mutant=mutant):
            run.lose_power(event, Order.ANY, scratch / "left")

    if mutant:
        with pytest.raises((AssertionError, HoleError)):
            play()
    else:
        play()
        assert run.history.synced == 3
