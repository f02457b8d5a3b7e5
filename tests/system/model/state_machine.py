"""The Hypothesis state machine that chooses the steps of `steps.py` and their arguments.

No choice depends on what a server has answered, so a seed always gives the same steps. Hypothesis neither
shrinks nor repeats a failure: that would take minutes with real servers, and `long_run.py --reduce` does it
on request.
"""

from __future__ import annotations

import hypothesis
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule, run_state_machine_as_test

from model.steps import Scenario
from model.stream_model import KEYS

STEPS = 30

numbers = st.integers(0, 20)
flags = st.booleans()
queues = st.sampled_from(["mail", "mail", "audit"])
groups = st.sampled_from(["billing", "billing", "search"])
keys = st.sampled_from(KEYS)
messages = st.lists(
    st.fixed_dictionaries(
        {"partition": st.integers(0, 2)},
        optional={
            "key": keys,
            "message_id": st.sampled_from(["a", "b", "c", "d"]),
            "delay": st.sampled_from([None, "short", "long"]),
        },
    ),
    min_size=2,
    max_size=8,
)
outcomes = st.lists(st.sampled_from(["done", "retry", "reject", "postpone"]), min_size=1, max_size=5)
EDITS = [
    ("retention_max_age", {"minutes": 30}),  # less than a long delay
    ("retention_max_age", {"days": 30}),
    ("retention_max_age", {"days": 0}),
    ("retention_max_bytes", 1 << 33),
    ("dedup_window", {"hours": 3}),
    ("compression", "zstd"),
]
RESETS = [("retention_max_age", None), ("retention_max_bytes", None), ("compression", None)]


class StepsFailed(BaseException):
    """Ends a run at its first failure, which is its cause. Hypothesis would catch an `Exception`."""

    def __init__(self, steps):
        super().__init__(steps)
        self.steps = steps


def step(name, arguments=None, **strategies):
    """A rule that takes the step of this name."""

    def take(self, arguments):
        self.attempt(self.scenario.run, name, arguments)

    take.__name__ = name
    return rule(arguments=st.fixed_dictionaries(strategies) if arguments is None else arguments)(take)


def edits(choices):
    return st.sampled_from([{"setting": setting, "value": value} for setting, value in choices])


class StreamMachine(RuleBasedStateMachine):
    def __init__(self, sites, counts):
        super().__init__()
        self.scenario = Scenario(sites, counts)
        self.failed = False

    def attempt(self, action, *arguments):
        try:
            action(*arguments)
        except BaseException as error:
            self.failed = True
            if isinstance(error, KeyboardInterrupt):
                raise
            raise StepsFailed(self.scenario.steps) from error

    @initialize(
        site=st.sampled_from(["east", "west"]),
        partitions=st.integers(1, 2),
        encryption=st.sampled_from([None, None, True, False]),
        keyed=flags,
        first=messages,
        outcomes=outcomes,
    )
    def create(self, site, partitions, encryption, keyed, first, outcomes):
        """Hypothesis leaves out many rules in each example, so all begin with something to lose."""
        run = self.scenario.run
        settings = {"site": site, "partitions": partitions, "encryption": encryption, "keyed": keyed}
        self.attempt(run, "create", settings)
        self.attempt(run, "append", {"count": 3})
        self.attempt(run, "publish", {"messages": first})
        self.attempt(run, "work", {"outcomes": outcomes})
        self.attempt(run, "read_group", {})

    def teardown(self):
        if not self.failed:
            self.attempt(self.scenario.finish)

    # Applications have two rules each, because the other steps need their work.
    publish = step("publish", messages=messages)
    publish_more = step("publish", messages=messages)
    append = step("append", key=keys, count=st.integers(1, 4))
    compete = step(
        "append", key=keys, count=st.integers(1, 2), after=st.sampled_from(["older", "none", "any"])
    )
    work = step("work", group=queues, outcomes=outcomes)
    fail = step("work", group=queues, outcomes=st.sampled_from([["retry"], ["reject", "retry"]]))
    read_group = step("read_group", group=groups, count=st.integers(1, 6))
    set_cursor = step("set_cursor", message=numbers)

    retry_dead = step("retry_dead", group=queues)
    purge_queue = step("purge_queue", group=queues, what=st.sampled_from(["open", "dead"]))
    retry_job = step("retry_job", group=queues, job=numbers)
    drop_job = step("drop_job", group=queues, job=numbers)
    seek_queue = step("seek_queue", group=queues, message=numbers)
    pause_queue = step("pause_queue", group=queues)

    edit = step("edit", edits(EDITS + RESETS))
    edit_subjects = step("edit_subjects")
    make_keyed = step("make_keyed")
    add_partition = step("add_partition")
    pause = step("pause")
    restart = step("restart", kill=flags, other=flags)

    erase = step("erase", message=numbers)
    erase_letter = step("erase_letter", letter=numbers)
    expire = step("expire", partition=numbers)
    purge = step("purge", message=numbers)
    retention = step("retention", keep=st.integers(1, 3))
    compact = step("compact")
    change_values = step("change_values", seed=numbers)

    backup = step("backup", s3=flags, everything=flags)
    restore = step("restore", backup=st.none() | numbers, s3=flags, elsewhere=flags, rename=flags)
    restore_until = step("restore_until")
    copy = step("copy", elsewhere=flags)

    create_mirror = step("create_mirror")
    edit_mirror = step("edit_mirror", edits(EDITS))
    await_mirror = step("await_mirror")
    promote = step("promote")
    lose_source = step("lose_source")


def run_seed(sites, seed, counts, steps=STEPS):
    """Take the steps of a seed. Raises StepsFailed."""
    settings = hypothesis.settings(
        # The first example is always the simplest one.
        max_examples=2,
        stateful_step_count=steps,
        phases=[hypothesis.Phase.generate],
        database=None,
        deadline=None,
        derandomize=False,
        suppress_health_check=list(hypothesis.HealthCheck),
    )
    run_state_machine_as_test(hypothesis.seed(seed)(lambda: StreamMachine(sites, counts)), settings=settings)
