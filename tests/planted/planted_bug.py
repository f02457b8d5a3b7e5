"""A bug that is planted in a temporary copy of the source, to show that a test finds it.

Invariant: the checkout itself never changes.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[2]
PACKAGE = Path("src/liftbridge")
# The extension that has to be compiled again, by the beginning of the path of a changed source.
EXTENSIONS = {
    "native/wire/": "native._wire",
    "native/_wire": "native._wire",
    "native/log/": "_log",
    "_log": "_log",
}


class Edit(NamedTuple):
    """Replaces the text `old`, which must occur once in the file `path` below src/liftbridge."""

    path: str
    old: str
    new: str

    def applied_to(self, text: str) -> str:
        count = text.count(self.old)
        assert count == 1, f"{self.path} has {self.old!r} {count} times; adapt the bug in tests/planted"
        return text.replace(self.old, self.new)

    @property
    def extension(self) -> str | None:
        """The extension that contains this file, or None for Python."""
        if self.path.endswith(".py"):
            return None
        return next((name for start, name in EXTENSIONS.items() if self.path.startswith(start)), "all")


@dataclass(frozen=True)
class Bug:
    """`tests` are the pytest ids of which one must fail. Without any, the virtual search must fail."""

    name: str
    edits: Sequence[Edit]
    tests: Sequence[str] = ()

    @contextmanager
    def planted(self) -> Iterator[dict[str, str]]:
        """Yield an environment in which Python imports liftbridge with this bug."""
        with tempfile.TemporaryDirectory(prefix="liftbridge-planted-") as directory:
            copy = Path(directory)
            shutil.copytree(ROOT / PACKAGE, copy / PACKAGE)
            for edit in self.edits:
                file = copy / PACKAGE / edit.path
                file.write_text(edit.applied_to(file.read_text()))
            for extension in {edit.extension for edit in self.edits} - {None}:
                _compile(copy, extension)
            yield os.environ | {"PYTHONPATH": str(copy / "src")}


def _compile(copy: Path, extension: str) -> None:
    """Build an extension in an environment with Cython, as an editable installation does."""
    for name in ("setup.py", "pyproject.toml", "README.md"):
        shutil.copy(ROOT / name, copy)
    pip = [sys.executable, "-m", "pip", "--disable-pip-version-check", "install", "--quiet"]
    subprocess.run(
        [*pip, "--no-deps", "--ignore-installed", "--prefix", copy / "unused", "--editable", copy],
        env=os.environ | {"LIFTBRIDGE_QUICK_BUILD": extension},
        check=True,
    )
