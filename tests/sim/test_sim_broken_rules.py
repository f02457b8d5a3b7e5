"""Simulated runs notice broken rules. `make sim-bugs` breaks all of them."""

from __future__ import annotations

import pytest
import sensitivity
from broken_rules import RULES
from harness import run_python

# Rules that few seeds detect, each with the seed at which the search starts. That seed detects it today.
# After a change of the simulator, the search only takes longer.
QUICK = {
    "vote-before-disk": 0,
    "vote-not-stored": 0,
    "old-term-committed-by-counting": 0,
    "members-change-early": 0,
    "commits-alone": 0,
    "truncates-to-the-high-watermark": 8,
    "same-leader-same-epoch": 0,
    "shortest-log-leads": 4,
    "new-leader-delivers-a-confirmed-job": 1,
}


@pytest.mark.slow
@pytest.mark.parametrize("name", QUICK)
def test_broken_rule_is_noticed(tmp_path, name):
    arguments = "--run", name, "--first", QUICK[name], "--seeds", 60
    done = run_python(sensitivity.__file__, *arguments, folder=tmp_path, seconds=110)
    assert done.status == 0, done.err
    assert done.out, f"60 seeds do not notice: {RULES[name].what}"
    assert "raised an exception" not in done.out, "the rule no longer fits the source"


def test_search_reports_the_seeds_and_the_problem():
    outcome = sensitivity.search(RULES["commits-alone"], seeds=60)
    assert outcome.seeds is not None
    assert outcome.problem.startswith("J-")


def test_table_marks_rules_that_nothing_notices():
    rule = RULES["commits-alone"]
    text = sensitivity.table([sensitivity.Outcome(rule, None, "", "", 1.0)])
    assert f"| `commits-alone` | {rule.what} | **never** |" in text
