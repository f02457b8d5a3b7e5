"""Operations on ranges of offsets agree with those on sets."""

import random
from itertools import pairwise

from liftbridge.core.offset_ranges import joined, overlap, without


def offsets(ranges):
    return {offset for first, following in ranges for offset in range(first, following)}


def test_ranges_behave_like_sets_and_have_one_form():
    chance = random.Random(85)
    for _ in range(2000):
        one, other = (
            [(first, first + chance.randint(-1, 8)) for first in chance.choices(range(30), k=count)]
            for count in (chance.randrange(6), chance.randrange(6))
        )
        for found, expected in [
            (joined(iter(one)), offsets(one)),
            (without(iter(one), iter(other)), offsets(one) - offsets(other)),
            (overlap(one, iter(other)), offsets(one) & offsets(other)),
        ]:
            assert offsets(found) == expected, (one, other)
            bounds = [bound for each in found for bound in each]
            assert all(lower < higher for lower, higher in pairwise(bounds)), (one, other)
