"""Simulated runs notice broken rules. `make sim-bugs` breaks all of them."""

from __future__ import annotations

import pytest
import sensitivity
from broken_rules import RULES

QUICK = (
    "vote-before-disk",
    "vote-not-stored",
    "old-term-committed-by-counting",
    "members-change-early",
    "commits-alone",
    "truncates-to-the-high-watermark",
    "new-leader-forgets-ids",
    "copies-acked-early",
    "gap-accepted",
    "copy-stored-by-the-next-leader",
    "same-leader-same-epoch",
    "shortest-log-leads",
    "new-leader-delivers-a-confirmed-job",
)


@pytest.mark.slow
@pytest.mark.parametrize("name", QUICK)
def test_broken_rule_is_noticed(name):
    outcome = sensitivity.search(RULES[name], seeds=60)
    assert outcome.seeds is not None, f"60 seeds do not notice: {outcome.rule.what}"


def test_table_marks_rules_that_nothing_notices():
    rule = RULES["commits-alone"]
    text = sensitivity.table([sensitivity.Outcome(rule, None, "", "", 1.0)])
    assert f"| `commits-alone` | {rule.what} | **never** |" in text
