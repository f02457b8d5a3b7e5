"""Linearizability checks accept valid histories and reject others."""

from __future__ import annotations

from math import inf

import pytest

from chaos.objects import MOST_OPERATIONS, Objects, Operation, cursor, linearizable, name


def operations(*given):
    """Each of (begin, end, action, answer); an end of None for an answer that never came."""
    return [
        Operation(action, begin, inf if end is None else end, answer) for begin, end, action, answer in given
    ]


@pytest.mark.parametrize(
    "given",
    [
        [],
        [(0, 1, 5, None), (2, 3, None, 5)],
        [(0, 1, None, -1), (0, 9, 5, None), (2, 3, None, -1), (4, 5, None, 5)],
        [(0, 2, 5, None), (1, 3, 6, None), (4, 5, None, 5)],
        # Nobody knows when the first was stored, if it ever was.
        [(0, None, 5, None), (1, 2, 6, None), (3, 4, None, 6), (5, 6, None, 5)],
        [(0, None, 5, None), (1, 2, 6, None), (3, 4, None, 6)],
    ],
)
def test_valid_cursor_histories_are_linearizable(given):
    assert linearizable(operations(*given), -1, cursor)


@pytest.mark.parametrize(
    "given",
    [
        [(0, 1, 5, None), (2, 3, None, -1)],
        [(0, 1, 5, None), (2, 3, 6, None), (4, 5, None, 5)],
        [(0, 1, 5, None), (2, 3, None, 6)],
        [(0, 9, 5, None), (1, 2, None, 5), (3, 4, None, -1)],
        [(0, None, 5, None), (1, 2, 6, None), (3, 4, None, 5), (5, 6, None, 6)],
    ],
)
def test_invalid_cursor_histories_are_not_linearizable(given):
    assert not linearizable(operations(*given), -1, cursor)


@pytest.mark.parametrize(
    ("given", "possible"),
    [
        ([(0, 1, "create", "done"), (2, 3, "create", "exists"), (4, 5, "delete", "done")], True),
        ([(0, 1, "create", "done"), (0, 1, "create", "done")], False),
        ([(0, 1, "create", "done"), (2, 3, "pause", "missing")], False),
        ([(0, 1, "create", "done"), (2, None, "delete", None), (3, 4, "pause", "missing")], True),
        ([(0, 1, "create", "exists")], False),
        ([(0, None, "create", None), (1, 2, "create", "exists")], True),
    ],
)
def test_stream_histories_are_checked_for_linearizability(given, possible):
    assert linearizable(operations(*given), False, name) is possible


def test_finding_names_its_object():
    objects = Objects("cursor", -1, cursor)
    for number in range(MOST_OPERATIONS):
        which, operation = objects.begins(number)
        assert which == "cursor1"
        objects.ends(operation, None)
    which, operation = objects.begins(None)
    assert which == "cursor2"
    assert objects.check() == []
    objects.ends(operation, 7)
    (finding,) = objects.check()
    assert finding.startswith("no order explains what was done to cursor2:\n")
    objects.fails(which, operation)
    assert objects.check() == []
