"""Divides the tests into the suites that `pytest --suite` selects, by their folders and marks.

`make check` runs "layout", `make test` runs "quick", and `make test-all` runs "quick" and then "extended".
`make test-long` includes "exhaustive", which has what would make `make test-all` take too long.

Invariants:
- Each test is in exactly one suite. Without `--suite`, pytest runs whatever it is given.
- The cases of a `sample` depend only on the parameters of the test, so all workers and runs choose the same.
- The quick suite needs no released version, no browser, and no other language's toolchain.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]
SUITES = "layout", "quick", "extended", "exhaustive"
# The folders that test whole servers and the tools. Only their tests with the mark `quick` are quick.
EXTENDED_FOLDERS = {
    "bench",
    "cli",
    "client",
    "console",
    "planted",
    "sim",
    "support",
    "system",
    "tables",
    "virtual",
}
# These marks make a test extended even in a quick folder or file.
EXTENDED_MARKS = {"slow", "long"}

selected: str | None = None  # tests/conftest.py sets it from `--suite`


def suite_of(file: Path, marks: Collection[str] = ()) -> str:
    """Return the suite of a test, given its file and the names of its marks."""
    folder = file.relative_to(TESTS).parts[0]
    if folder == "layout":
        return "layout"
    if "exhaustive" in marks:
        return "exhaustive"
    is_quick = folder not in EXTENDED_FOLDERS or "quick" in marks
    return "quick" if is_quick and EXTENDED_MARKS.isdisjoint(marks) else "extended"


def may_contain(file: Path, suite: str) -> bool:
    """Return whether a file can have tests of a suite, without importing it."""
    if suite == "quick" and "pytest.mark.quick" in file.read_text(encoding="utf-8"):
        return True
    return suite in (suite_of(file), suite_of(file, EXTENDED_MARKS), suite_of(file, {"exhaustive"}))


def covering_cases(cases: Mapping[str, Mapping[str, object]]) -> list[str]:
    """Given the arguments of each case by its id, choose a few in which every value of each argument occurs.

    Values that have to be repeated take turns.
    """
    values = {case: {(name, repr(value)) for name, value in each.items()} for case, each in cases.items()}
    uses: Counter[tuple[str, str]] = Counter()
    chosen = []

    def merit(case: str) -> tuple[int, int]:
        counts = [uses[value] for value in values[case]]
        return counts.count(0), -sum(counts)

    while any(not uses[value] for each in values.values() for value in each):
        chosen.append(best := max(values, key=merit))
        uses.update(values[best])
    return chosen


def mark_unsampled_cases(items: Sequence[pytest.Function]) -> None:
    """Give the mark `exhaustive` to the extended cases that the mark `sample` of their test leaves out."""
    tests = defaultdict(dict)
    for item in items:
        if item.get_closest_marker("sample"):
            tests[item.parent, item.originalname][item.callspec.id] = item
    for cases in tests.values():
        first = next(iter(cases.values()))
        named = first.get_closest_marker("sample").args
        if unknown := set(named) - set(cases):
            raise pytest.UsageError(
                f"the mark `sample` of {first.originalname} names {sorted(unknown)}, but the collected cases "
                f"are {list(cases)}; correct the mark, or omit --suite to run a single case"
            )
        chosen = named or covering_cases({case: item.callspec.params for case, item in cases.items()})
        for case, item in cases.items():
            marks = {mark.name for mark in item.iter_markers()}
            if case not in chosen and suite_of(item.path, marks) == "extended":
                item.add_marker("exhaustive")


def require_extended(dependency: str) -> None:
    """Fail a test that uses `dependency` in another suite, even if it is installed or cached."""
    if selected not in (None, "extended", "exhaustive"):
        pytest.fail(f"the {selected} suite must not use {dependency}; mark the test `long`")
