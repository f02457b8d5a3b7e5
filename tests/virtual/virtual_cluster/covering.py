"""Chooses few cases from a large product of choices, so that each combination of three values is in one.

Invariant: the result depends only on the arguments.
"""

from __future__ import annotations

import itertools
import random
from collections.abc import Sequence

STRENGTH = 3


def covering_array(dimensions: Sequence[Sequence[str]], seed: int = 0) -> list[tuple[str, ...]]:
    """Return rows with one value of each dimension.

    Each row begins with a combination that is still missing, from the largest dimensions first, and then
    takes from each other dimension the value that adds the most combinations.
    """
    choices = random.Random(seed)
    columns = sorted(range(len(dimensions)), key=lambda column: -len(dimensions[column]))
    combinations = []
    for group in itertools.combinations(columns, STRENGTH):
        cells = list(
            itertools.product(*([(column, each) for each in dimensions[column]] for column in group))
        )
        combinations += choices.sample(cells, len(cells))
    missing = set(map(frozenset, combinations))
    rows = []
    for combination in combinations:
        if frozenset(combination) not in missing:
            continue
        row = dict(combination)
        for column in (each for each in columns if each not in row):
            partial = list(itertools.combinations(row.items(), STRENGTH - 1))
            gains = {
                value: sum(frozenset((*cells, (column, value))) in missing for cells in partial)
                for value in choices.sample(dimensions[column], len(dimensions[column]))
            }
            row[column] = max(gains, key=gains.get)
        missing.difference_update(map(frozenset, itertools.combinations(row.items(), STRENGTH)))
        rows.append(tuple(row[column] for column in range(len(dimensions))))
    return rows
