"""Simulated runs notice broken rules. `make sim-bugs` breaks all of them."""

from __future__ import annotations

import pytest
import sensitivity
from broken_rules import RULES
from harness import run_python

# The first seeds detect these rules.
QUICK = "vote-before-disk", "vote-not-stored", "old-term-committed-by-counting", "members-change-early"


@pytest.mark.slow
@pytest.mark.parametrize("name", QUICK)
def test_broken_rule_is_noticed(tmp_path, name):
    arguments = "--run", name, "--seeds", 60
    done = run_python(sensitivity.__file__, *arguments, folder=tmp_path, seconds=110)
    assert done.status == 0, done.err
    assert done.out, f"60 seeds do not notice: {RULES[name].what}"
    assert "raised an exception" not in done.out, "the rule no longer fits the source"


def test_search_reports_the_seeds_and_the_problem():
    outcome = sensitivity.search(RULES["vote-before-disk"], seeds=60)
    assert outcome.seeds is not None
    assert "its disk" in outcome.problem


def test_table_marks_rules_that_nothing_notices():
    rule = RULES["vote-before-disk"]
    text = sensitivity.table([sensitivity.Outcome(rule, None, "", "", 1.0)])
    assert f"| `vote-before-disk` | {rule.what} | **never** |" in text
