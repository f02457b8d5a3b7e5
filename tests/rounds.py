"""How long tests play at random, or repeat a scenario.

LIFTBRIDGE_TORTURE_ROUNDS=<n> makes the tests of the log n times as long. `make test-long` runs the tests that
are marked `soak` at their full length.
"""

from __future__ import annotations

import os

from hypothesis import settings

ROUNDS = int(os.environ.get("LIFTBRIDGE_TORTURE_ROUNDS") or 1)


def examples(count: int, steps: int) -> settings:
    """For a state machine of hypothesis: `count` runs a round, of at most so many steps each."""
    return settings(max_examples=count * ROUNDS, stateful_step_count=steps, deadline=None)


def soak(short, long):
    """Choose the size of a test that is marked `soak`: for `make test`, and for `make test-long`."""
    return long if os.environ.get("LIFTBRIDGE_TEST_LONG_SCENARIOS") else short
