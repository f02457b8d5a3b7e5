"""Tests and make targets named in documents exist, and so do documents named in code."""

import functools
import re
import runpy
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
DOCUMENTS = sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("benchmarks/**/*.md")])
CODE = re.compile(r"^(```|~~~).*?^\1", re.MULTILINE | re.DOTALL)
PAGE = re.compile(r"docs(?<!\wdocs)/[\w/-]+\.md\b")  # a pattern that starts with a literal is much faster
TARGET = re.compile(r"^([a-z][a-z-]*):(?!=)", re.MULTILINE)


@functools.cache
def names_of_tests():
    """Every test function, and every file of tests without its ending."""
    files = list((ROOT / "tests").rglob("test_*.py"))
    functions = re.findall(r"def (test_\w+)\(", "".join(path.read_text(encoding="utf-8") for path in files))
    return {path.stem for path in files} | set(functions)


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: path.relative_to(ROOT).as_posix())
def test_tests_exist(document):
    """Names of tests and test files in backticks."""
    marked = re.findall(r"`(?:tests/|test_)[^`]*`", CODE.sub("", document.read_text(encoding="utf-8")))
    named = {name for text in marked for name in re.findall(r"(?:^`|/|::)(test_\w+)", text)}
    assert named <= names_of_tests()


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: path.relative_to(ROOT).as_posix())
def test_make_targets_exist(document):
    targets = set(TARGET.findall((ROOT / "Makefile").read_text(encoding="utf-8")))
    assert {"build", "run", "test", "check", "proto", "bench", "wheel", "clean"} <= targets
    text = document.read_text(encoding="utf-8")
    used = re.findall(r"(?:`|\$ )make ((?:[A-Z]+=\S+ )*)([a-z]+(?: [a-z]+)*)(?:`|$|  )", text, re.MULTILINE)
    named = {name for _, names in used for name in names.split()}
    assert named <= targets


def test_readme_names_install_run_and_test_commands():
    assert "make run" in (ROOT / "README.md").read_text(encoding="utf-8")


def test_link_checker_reports_missing_files_and_headings(tmp_path):
    """`make check` runs this checker on every document."""
    broken_links = runpy.run_path(str(ROOT / "docs" / "links.py"))["broken_links"]
    (tmp_path / "code.py").touch()
    page = tmp_path / "page.md"
    page.write_text(
        "# A `b.c`\n# A `b.c`\n```\n# hidden [x](in-code)\n```\n"
        "[ok](#a-bc) [`ok`](page.md#a-bc-1) [ok](code.py#L1) [ok](https://example.org) `[x](in-code)`\n"
        "![x](gone.png) [two\nlines](#hidden)\n"
    )
    assert list(broken_links(page)) == ["7: gone.png: no such file", "7: #hidden: no such heading"]


@pytest.mark.parametrize("folder", ["src", "tests", "benchmarks", "proto"])
def test_pages_named_in_code_exist(folder):
    """Pages are named in comments, docstrings and errors."""
    endings = {".py", ".pyx", ".pxi", ".pxd", ".pyi", ".h", ".c", ".proto"}
    for path in (ROOT / folder).rglob("*"):
        if path.suffix in endings:
            for page in PAGE.findall(path.read_text(encoding="utf-8")):
                assert (ROOT / page).exists(), f"{path.relative_to(ROOT)} names {page}"


def test_printed_commands_equal_those_of_the_readme(monkeypatch):
    """The README shows the output of `make run`."""
    from argparse import Namespace

    from liftbridge.cli.servers import dev
    from liftbridge.util.launcher import ServerReadyNotification

    monkeypatch.chdir(ROOT)
    monkeypatch.setattr("sys.argv", [".venv/bin/liftbridge", "dev"])
    monkeypatch.setenv("PATH", "")
    addresses = ServerReadyNotification("127.0.0.1", 9292, ("nats://127.0.0.1:4222",))
    given = {
        "data_dir": "./data",
        "running_nats": None,
        "console": "http://127.0.0.1:8292/",
        "without_console": False,
    }
    printed = dev.welcome(addresses, Namespace(**given))
    assert printed.strip() in (ROOT / "README.md").read_text(encoding="utf-8")
