"""The planted bugs still fit the source. `make planted-bugs` shows that they are found."""

import ast

import pytest
from hunt import BUGS
from planted_bug import PACKAGE, ROOT


@pytest.mark.parametrize("name", BUGS)
def test_bug_can_be_planted(name):
    for edit in BUGS[name].edits:
        changed = edit.applied_to((ROOT / PACKAGE / edit.path).read_text())
        if edit.extension is None:
            ast.parse(changed)
        else:
            assert "PLANTED" in edit.new, "the edit would also apply while other bugs are hunted"
    scenario = [f"tests/virtual/{test}" for test in BUGS[name].run.split()[:1]]
    for test in (*BUGS[name].tests, *scenario):
        file, _, function = test.partition("::")
        assert f"def {function}" in (ROOT / file).read_text()
