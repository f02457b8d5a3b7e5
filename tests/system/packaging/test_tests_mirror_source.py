"""The folders of tests mirror the packages of the source."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[3]
SOURCES = ROOT / "src" / "liftbridge"
TESTS = ROOT / "tests"


def folders_with(pattern, top):
    return {path.relative_to(top).parts[0] for path in top.glob(f"*/{pattern}")}


def test_each_package_has_a_folder_of_tests():
    packages = folders_with("__init__.py", SOURCES) - {"proto"}  # which is generated
    assert folders_with("**/test_*.py", TESTS) == packages | {"planted", "support", "system", "virtual"}


def test_test_files_that_the_source_names_exist():
    for module in SOURCES.rglob("*.py"):
        for path in re.findall(r"\btests/[\w/]+\.py", module.read_text(encoding="utf-8")):
            assert (ROOT / path).is_file(), f"{module.relative_to(ROOT)} names {path}"


def test_names_of_test_files_are_unique():
    """pytest imports test files without their folders."""
    names = [path.name for path in TESTS.rglob("test_*.py")]
    assert sorted(names) == sorted(set(names))
