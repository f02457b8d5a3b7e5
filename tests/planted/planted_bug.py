"""A bug that is planted in a temporary copy of the source, to show that a test finds it.

Compiling takes long, so all bugs in Cython and C share one build. Their new text has to depend on the word
`PLANTED`, which becomes an expression that is true only while that bug is hunted.

Invariant: the checkout itself never changes.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator, Sequence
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
    "native/replication/": "native._replication",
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
    """A bug, and what has to find it. With neither `tests` nor `run`, the virtual search has to.

    Attributes:
        tests: pytest ids, of which one must fail.
        run: the arguments of tests/virtual/run.py for a run that must fail. Unlike a pytest id, they can
            name any case and seed of the search.
    """

    name: str
    edits: Sequence[Edit]
    tests: Sequence[str] = ()
    run: str = ""

    @property
    def _switch(self) -> str:
        """The environment variable that turns on the edits in Cython."""
        return f"PLANTED_{self.name.replace('-', '_')}"

    @contextmanager
    def planted(self, build: Path) -> Iterator[dict[str, str]]:
        """Yield an environment in which Python imports liftbridge with this bug. See `built` for `build`."""
        with _copy_of(build) as copy:
            for edit in self.edits:
                if edit.extension is None:
                    file = copy / PACKAGE / edit.path
                    file.write_text(edit.applied_to(file.read_text()))
            folders = filter(None, [str(copy / "src"), os.environ.get("PYTHONPATH")])
            yield os.environ | {"PYTHONPATH": os.pathsep.join(folders), self._switch: "1"}


@contextmanager
def built(bugs: Iterable[Bug]) -> Iterator[Path]:
    """Yield a copy of the source whose extensions contain these bugs, all turned off."""
    with _copy_of(ROOT) as copy:
        extensions = set()
        for bug in bugs:
            for edit in bug.edits:
                if edit.extension is not None:
                    file, switch = copy / PACKAGE / edit.path, f'(getenv("{bug._switch}") != NULL)'
                    text = edit._replace(new=edit.new.replace("PLANTED", switch)).applied_to(file.read_text())
                    is_c = edit.path.endswith(".h")
                    declaration = "#include <stdlib.h>" if is_c else "from libc.stdlib cimport getenv"
                    file.write_text(f"{declaration}\n{text}")
                    extensions.add(edit.extension)
        for name in ("setup.py", "pyproject.toml", "README.md", "LICENSE"):
            shutil.copy(ROOT / name, copy)
        for extension in extensions:
            subprocess.run(
                [sys.executable, "setup.py", "--quiet", "build_ext", "--inplace"],
                cwd=copy,
                env=os.environ | {"LIFTBRIDGE_QUICK_BUILD": extension, "CFLAGS": "-w"},
                stdout=subprocess.DEVNULL,
                check=True,
            )
        yield copy


@contextmanager
def _copy_of(root: Path) -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="liftbridge-planted-") as directory:
        shutil.copytree(root / PACKAGE, directory / PACKAGE)
        yield Path(directory)
