"""Each test is in one suite, and the quick one downloads nothing."""

from functools import partial

import browser
import client_builds
import pytest
import released
import suites
from suites import PATHS, TESTS, may_contain, suite_of


def test_listed_paths_exist_and_differ_from_their_folders():
    for suite, paths in PATHS.items():
        for path in paths:
            file, _, function = path.partition("::")
            assert (TESTS / file).exists()
            assert not function or f"def {function}(" in (TESTS / file).read_text(encoding="utf-8"), path
            assert may_contain(TESTS / file, suite)
            listed = TESTS / file / function
            assert suite_of(listed) == suite != suite_of(listed.parent), path


@pytest.mark.parametrize(
    ("file", "marks", "suite"),
    [
        ("new_package/test_new.py", [], "quick"),
        ("core/test_new.py", ["soak"], "quick"),
        ("core/test_new.py", ["slow"], "extended"),
        ("core/test_new.py", ["long"], "extended"),
        ("system/server/test_new.py", [], "extended"),
        ("support/test_suites.py", ["slow"], "layout"),
    ],
)
def test_new_test_has_a_suite_that_imports_its_file(file, marks, suite):
    assert suite_of(TESTS / file, marks) == suite
    assert may_contain(TESTS / file, suite)


@pytest.mark.parametrize(
    "use",
    [
        released.environment,
        browser.missing,
        client_builds.python_liftbridge,
        client_builds.gufo_tests,
        client_builds.nats_go,
        partial(client_builds.example, "typescript"),
    ],
)
def test_quick_suite_refuses_downloads_and_builds(use, monkeypatch):
    monkeypatch.setattr(suites, "selected", "quick")
    with pytest.raises(pytest.fail.Exception, match="the quick suite must not use"):
        use()
