"""Each test is in one suite, and the quick one downloads nothing."""

import itertools
from functools import partial

import browser
import client_builds
import pytest
import released
import suites
from suites import TESTS, covering_cases, may_contain, suite_of


def test_extended_folders_exist():
    assert all((TESTS / folder).is_dir() for folder in suites.EXTENDED_FOLDERS)


@pytest.mark.parametrize(
    ("file", "marks", "suite"),
    [
        ("new_package/test_new.py", [], "quick"),
        ("core/test_new.py", ["soak"], "quick"),
        ("core/test_new.py", ["slow"], "extended"),
        ("core/test_new.py", ["long"], "extended"),
        ("system/server/test_new.py", [], "extended"),
        ("system/server/test_new.py", ["quick"], "quick"),
        ("system/server/test_new.py", ["quick", "long"], "extended"),
        ("core/test_new.py", ["exhaustive"], "exhaustive"),
        ("system/server/test_new.py", ["long", "exhaustive"], "exhaustive"),
        ("layout/test_new.py", ["slow"], "layout"),
    ],
)
def test_new_test_has_a_suite_that_imports_its_file(file, marks, suite, tmp_path, monkeypatch):
    monkeypatch.setattr(suites, "TESTS", tmp_path)
    (path := tmp_path / file).parent.mkdir(parents=True)
    path.write_text("".join(f"@pytest.mark.{mark}\n" for mark in marks))
    assert suite_of(path, marks) == suite
    assert may_contain(path, suite)


def test_sample_of_a_matrix_has_every_value_and_repeats_them_in_turn():
    matrix = itertools.product("abcd", "13", "xy")
    cases = {"".join(each): dict(zip(("fault", "size", "way"), each, strict=True)) for each in matrix}
    chosen = covering_cases(cases)
    assert len(chosen) == 4
    assert sorted("".join(chosen)) == sorted("abcd" + "1133" + "xxyy")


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
