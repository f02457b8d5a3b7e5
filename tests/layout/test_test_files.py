"""The folders of tests mirror the packages of the source, and test files do not depend on each other."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
SOURCES = ROOT / "src" / "liftbridge"
TESTS = ROOT / "tests"


def folders_with(pattern, top):
    return {path.relative_to(top).parts[0] for path in top.glob(f"*/{pattern}")}


def test_each_package_has_a_folder_of_tests():
    packages = folders_with("__init__.py", SOURCES) - {"proto"}  # which is generated
    assert folders_with("**/test_*.py", TESTS) == packages | {
        "layout",
        "planted",
        "sim",
        "support",
        "system",
        "virtual",
    }


def test_test_files_that_the_source_names_exist():
    for module in SOURCES.rglob("*.py"):
        for path in re.findall(r"\btests/[\w/]+\.py", module.read_text(encoding="utf-8")):
            assert (ROOT / path).is_file(), f"{module.relative_to(ROOT)} names {path}"


def test_names_of_test_files_are_unique():
    """pytest imports test files without their folders."""
    names = [path.name for path in TESTS.rglob("test_*.py")]
    assert sorted(names) == sorted(set(names))


def files_with(pattern, names):
    expression = re.compile(pattern, re.MULTILINE)
    return [path for path in TESTS.rglob(names) if expression.search(path.read_text(encoding="utf-8"))]


def test_no_test_or_helper_imports_a_test_file():
    """Shared code belongs in a module beside the tests, or in tests/support."""
    runner = TESTS / "virtual" / "search.py"  # draws the cases of the scenarios that it runs
    assert files_with(r"^\s*(from|import) test_\w+", "*.py") == [runner]


def test_no_test_or_helper_edits_the_search_path():
    """Programs get their path from the script tests/python, and child processes from `search_path.py`."""
    starter = TESTS / "support" / "starter.py"  # imitates how the interpreter starts a program
    assert files_with(r"sys\.path(\.(insert|append|extend)|(\[.*\])? \+?=)", "*.py") == [starter]
