"""The number of rounds and the seed of the torture tests.

LIFTBRIDGE_TORTURE_ROUNDS=<n> makes them n times as long, and LIFTBRIDGE_TORTURE_SEED=<n> repeats a run.
A single round has a fixed seed, so that the suite is deterministic, and more rounds have a random one.
A failure prints its case and seed.
"""

from __future__ import annotations

import os
import random
from collections.abc import Iterator
from contextlib import contextmanager

from rounds import ROUNDS

SEED = int(
    os.environ.get("LIFTBRIDGE_TORTURE_SEED")
    or (random.SystemRandom().randrange(1 << 32) if ROUNDS > 1 else 1)
)


def print_seed(rounds: int = ROUNDS) -> None:
    """Print how to repeat a test."""
    print(f"LIFTBRIDGE_TORTURE_SEED={SEED} LIFTBRIDGE_TORTURE_ROUNDS={rounds}")


@contextmanager
def case(description: str) -> Iterator[None]:
    """Print the case if the block fails."""
    try:
        yield
    except Exception:
        print(f"in this case: {description}")
        raise
