"""The whole table of `judge_election`, for two, three and five replicas.

A row gives each replica one of `STATES`. Their order does not matter, so only sorted rows are tried.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import combinations_with_replacement, product

import pytest

from liftbridge.core.metadata.comparison import Elect, ElectionFacts, LogEndPosition, Wait, judge_election
from liftbridge.core.metadata.model import PartitionRecord
from liftbridge.core.metadata.replica_operations import ElectionMode

SURE = LogEndPosition(1, 5, 5, lost=False)
# For each letter, whether the replica is available, and what it has reported. A capital one is eligible.
CONDITIONS = {
    "s": (True, SURE),
    "d": (True, replace(SURE, doubtful=True)),
    "l": (True, LogEndPosition(0, 0, 0, lost=True)),
    "o": (True, None),  # it is still opening its log
    "x": (False, None),  # it is down
    "g": (False, SURE),  # it has gone down after its report
}
STATES = "SDLOXGsdloxg"
SIZES = (2, 3, 5)


def judge(row, **facts):
    names = dict(zip("abcde", row, strict=False))
    conditions = {name: CONDITIONS[state.lower()] for name, state in names.items()}
    eligible = tuple(name for name, state in names.items() if state.isupper())
    known = ElectionFacts(
        available={name for name, (is_available, _) in conditions.items() if is_available},
        reports={name: report for name, (_, report) in conditions.items() if report is not None},
        **facts,
    )
    return judge_election(PartitionRecord(0, tuple(names), (), "", 1, 1, elr=eligible), known)


def names_of(row, states):
    return tuple(name for name, state in zip("abcde", row, strict=False) if state in states)


def rows_with_an_available_eligible_replica(size):
    return [row for row in combinations_with_replacement(STATES, size) if names_of(row, "SDLO")]


def outcome(row):
    if isinstance(judge(row), Elect):
        return "at once"
    late = judge(row, is_grace_over=True)
    return "after the grace period" if isinstance(late, Elect) else f"waits for {''.join(late.awaited)}"


@pytest.mark.parametrize(
    ("row", "expected"),
    [
        ("SS", "at once"),
        ("DD", "at once"),
        ("Ds", "at once"),
        ("DL", "at once"),
        ("SX", "after the grace period"),
        ("Lx", "after the grace period"),
        ("DX", "waits for b"),
        ("Dx", "waits for b"),
        ("Os", "waits for a"),
        ("SSX", "at once"),
        ("DDD", "at once"),
        ("DDS", "at once"),
        ("SDX", "after the grace period"),
        ("SXX", "after the grace period"),
        ("DDX", "waits for c"),
        ("DDx", "waits for c"),
        ("DDO", "waits for c"),
        ("DDG", "waits for c"),
        ("DLX", "waits for c"),
        ("DsX", "waits for c"),
        ("OOX", "waits for ab"),
        ("SSSXX", "at once"),
        ("DDDDD", "at once"),
        ("SSDXX", "after the grace period"),
        ("SDDDX", "after the grace period"),
        ("DDDXX", "waits for de"),
        ("DDDDX", "waits for e"),
        ("DDssx", "waits for e"),
    ],
)
def test_examples(row, expected):
    assert outcome(row) == expected


@pytest.mark.parametrize("size", SIZES)
def test_every_row(size):
    for row in rows_with_an_available_eligible_replica(size):
        absent = "".join(names_of(row, "OXGoxg"))
        if "S" in row:
            is_prompt = not absent or row.count("S") > size / 2
            expected = "at once" if is_prompt else "after the grace period"
        elif "D" in row:
            expected = f"waits for {absent}" if absent else "at once"
        elif "O" in row:
            expected = f"waits for {''.join(names_of(row, 'O'))}"
        else:
            expected = "after the grace period"
        assert outcome(row) == expected, row


@pytest.mark.parametrize("size", SIZES)
def test_election_compares_every_log_that_may_be_the_only_complete_one(size):
    """Any replica may be that one, unless an eligible replica is sure of its own log."""
    for row, is_grace_over in product(rows_with_an_available_eligible_replica(size), (False, True)):
        verdict = judge(row, is_grace_over=is_grace_over)
        if isinstance(verdict, Wait):
            assert bool(verdict.awaited) == is_grace_over, row
            assert verdict.doubtful == (names_of(row, "D") if is_grace_over else ()), row
        elif verdict.positions:
            assert tuple(verdict.positions) == names_of(row, "SDsd"), row
            assert "S" in row or not names_of(row, "OXGoxg"), row
        else:  # a replica whose log is lost never serves it
            assert verdict.candidates == names_of(row, "L"), row


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("consent", [{"forced_for": 0.0}, {"allows_unclean": True}, {"compares_logs": False}])
def test_every_wait_can_be_ended(size, consent):
    for row in rows_with_an_available_eligible_replica(size):
        verdict = judge(row, is_grace_over=True, **consent)
        assert isinstance(verdict, Elect), row
        assert verdict.candidates and {*verdict.candidates} <= {*names_of(row, "SDLOsd")}, row


@pytest.mark.parametrize("size", SIZES)
def test_every_row_without_an_available_eligible_replica(size):
    rows = combinations_with_replacement("Xsdlog", size)
    for row, is_recoverable, allows_unclean, forced_for, leaderless_for in product(
        rows, (False, True), (False, True), (None, 0.0, 1.0), (0.0, 1.0, 2.0)
    ):
        verdict = judge(
            row,
            is_grace_over=True,
            recovery_candidates=names_of(row, "sdlog"),
            is_recoverable=is_recoverable,
            allows_unclean=allows_unclean,
            forced_for=forced_for,
            leaderless_for=leaderless_for,
        )
        intact, lost, silent = (names_of(row, states) for states in ("sd", "l", "og"))
        mode = None
        if forced_for is not None:
            mode = ElectionMode.FORCED if forced_for or not silent else None
        elif is_recoverable and silent:
            mode = None
        elif is_recoverable and intact:
            mode = ElectionMode.RECOVERED
        elif allows_unclean and (is_recoverable or leaderless_for >= (2 if silent else 1)):
            mode = ElectionMode.UNCLEAN
        if mode is None or not (intact or lost):
            assert verdict == Wait(), row
        else:
            assert (verdict.mode, verdict.candidates) == (mode, intact or lost), row
