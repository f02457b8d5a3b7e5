"""The position that a damaged log reports for an election."""

from pathlib import Path

import pytest
from liftbridge.core.replication.position import election_position
from replication_cases import log_of, partition

from liftbridge.core.metadata.comparison import LogEndPosition
from liftbridge.log import DamagedLogRange


@pytest.mark.parametrize(
    ("hole", "hole_epoch", "eligible", "expected"),
    [
        ((2, 5), 0, "ab", LogEndPosition(5, 10, 10, lost=False, damaged=3)),
        ((7, 10), 4, "a", LogEndPosition(4, 10, 10, lost=False, damaged=3)),
        ((7, 10), 0, "a", None),
        ((7, 10), 4, "ab", None),
        ((7, 10), 4, "b", LogEndPosition(5, 10, 10, lost=False, damaged=3)),
    ],
)
def test_position_of_a_log_with_a_hole(hole, hole_epoch, eligible, expected):
    log = log_of((2, 10), (5, 0))
    log.damage = [DamagedLogRange(Path(), 0, *hole, "", hole_epoch)]
    assert election_position(log, partition((), leader="", elr=tuple(eligible)), "a") == expected
