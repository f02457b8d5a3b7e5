"""Divides the tests into the suites that `pytest --suite` selects, by their folders and marks.

`make check` runs "layout", `make test` runs "quick", and `make test-all` runs "quick" and then "extended".

Invariants:
- Each test is in exactly one suite. Without `--suite`, pytest runs whatever it is given.
- The quick suite needs no released version, no browser, and no other language's toolchain.
"""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]
SUITES = "layout", "quick", "extended"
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
    is_quick = folder not in EXTENDED_FOLDERS or "quick" in marks
    return "quick" if is_quick and EXTENDED_MARKS.isdisjoint(marks) else "extended"


def may_contain(file: Path, suite: str) -> bool:
    """Return whether a file can have tests of a suite, without importing it."""
    if suite == "quick" and "pytest.mark.quick" in file.read_text(encoding="utf-8"):
        return True
    return suite in (suite_of(file), suite_of(file, EXTENDED_MARKS))


def require_extended(dependency: str) -> None:
    """Fail a test that uses `dependency` in another suite, even if it is installed or cached."""
    if selected not in (None, "extended"):
        pytest.fail(f"the {selected} suite must not use {dependency}; mark the test `long`")
