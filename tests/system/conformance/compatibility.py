"""Write docs/reference/compatibility.md from conformance_rows and a run of the tests (`make compatibility`).

Nothing about the run is written but its outcome, so that the same outcome gives the same text, and
test_compatibility_table.py can tell whether the committed text is that of a run in which every test passed.
"""

from __future__ import annotations

import sys
from itertools import groupby
from pathlib import Path

import pytest
from conformance_rows import NEEDS_A_CLUSTER, REFUSED, ROWS, Row

FOLDER = Path(__file__).parent
PASS, FAILS, NOT_RUN = "pass", "**fails**", "**not run**"

HEAD = """\
# Compatibility

`make compatibility` writes this page: the features of the original server, and whether this server has
them. The tests in `tests/system/conformance` start real servers and drive them with the stubs of
gufo-liftbridge and with nats-py. {passed} of {rows} rows pass; the others have a reason.
`tests/system/conformance/test_statuses.py` checks the status codes and texts that clients compare,
`tests/system/clients/test_gufo_own_tests.py` runs the tests of gufo-liftbridge.

*Since* is the version of the original with which a feature came. Intended differences follow after the
result.
"""


class Outcomes:
    """A pytest plugin: the outcome of each test function, the worst of its parameters'."""

    def __init__(self) -> None:
        self.passed: dict[str, bool] = {}

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """A phase of a test has ended; one that was skipped shows nothing, so it has not passed."""
        name = report.nodeid.rpartition("::")[2].partition("[")[0]
        self.passed[name] = report.passed and self.passed.get(name, True)


def result(row: Row, passed: dict[str, bool]) -> str:
    """What stands in the last column."""
    if row.reason:
        return row.reason
    outcome = {True: PASS, False: FAILS, None: NOT_RUN}[passed.get(row.test)]
    return f"{outcome}; {row.note}" if row.note else outcome


def document(passed: dict[str, bool]) -> str:
    """The text of docs/reference/compatibility.md."""
    good = sum(not row.reason and passed.get(row.test, False) for row in ROWS)
    lines = [HEAD.format(passed=good, rows=len(ROWS))]
    for area, rows in groupby(ROWS, key=lambda row: row.area):
        lines += [f"## {area}\n", "| feature | since | shown by | result |", "|---|---|---|---|"]
        lines += [f"| {row.feature} | {row.since} | {row.verified} | {result(row, passed)} |" for row in rows]
        lines.append("")
    lines += ["## Accepted by the original, refused here\n", "| what | reason |", "|---|---|"]
    lines += [f"| {what} | {reason} |" for what, reason in REFUSED]
    lines.append("")
    lines += ["## Status codes that only a cluster can answer\n", *(f"- {line}" for line in NEEDS_A_CLUSTER)]
    return "\n".join(lines) + "\n"


def main() -> int:
    """Run the tests of the rows, write the file named on the command line; returns pytest's exit status."""
    outcomes = Outcomes()
    tests = sorted(map(str, FOLDER.glob("test_conformance_*.py")))
    status = pytest.main([*tests, *sys.argv[2:]], plugins=[outcomes])
    Path(sys.argv[1]).write_text(document(outcomes.passed), encoding="utf-8")
    return int(status)


if __name__ == "__main__":
    sys.exit(main())
