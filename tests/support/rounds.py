"""How long tests play at random, or repeat a scenario.

LIFTBRIDGE_TORTURE_ROUNDS=<n> makes the tests of the log n times as long. `make test-long` runs the property
tests, and those that are marked `soak`, at their full length.
"""

from __future__ import annotations

import itertools
import os
from collections.abc import Iterator

from hypothesis import settings

ROUNDS = int(os.environ.get("LIFTBRIDGE_TORTURE_ROUNDS") or 1)
_FULL_LENGTH = ROUNDS > 1 or bool(os.environ.get("LIFTBRIDGE_TEST_LONG_SCENARIOS"))


def soak(short, long):
    """Choose the size of a test that is marked `soak`: by default, and for `make test-long`."""
    return long if _FULL_LENGTH else short


def examples(count: int, steps: int) -> settings:
    """For a state machine of hypothesis: `count` runs a round at full length, of at most so many steps
    each."""
    return settings(max_examples=soak(count // 3, count * ROUNDS), stateful_step_count=steps, deadline=None)


def calls_of(variant: object, variants) -> Iterator[int]:
    """Yield the numbers of the calls, from 1, at which one variant of a fault happens.

    At full length these are all. Otherwise the variants take turns, so that each call still gets one of them.
    """
    variants = list(variants)
    return soak(itertools.count(1 + variants.index(variant), len(variants)), itertools.count(1))
