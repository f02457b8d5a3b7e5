"""Measures which lines of the server's most delicate packages the runs execute.

Tracing would make a run several times slower. Instead, each statement of these packages is preceded at import
by one that sets a byte in a file, which all runs have mapped into memory.

Invariant: only statements within functions count, since the others run at import.
"""

from __future__ import annotations

import ast
import builtins
import mmap
import sys
from collections import defaultdict
from collections.abc import Iterator
from importlib.machinery import PathFinder, SourceFileLoader
from pathlib import Path
from typing import Any

PACKAGES = ("partitions", "replication", "metadata", "cluster", "peers")
VARIABLE = "LIFTBRIDGE_VIRTUAL_LINES"  # names the file
LINES_PER_MODULE = 2048
_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


def source_directory() -> Path:
    return Path(PathFinder.find_spec("liftbridge").origin).parent


def _modules() -> dict[str, int]:
    """Return the position of each measured module in the file."""
    broker = source_directory() / "broker"
    paths = sorted(path for package in PACKAGES for path in (broker / package).rglob("*.py"))
    return {str(path): number * LINES_PER_MODULE for number, path in enumerate(paths)}


def _blocks(node: ast.AST, in_function: bool = False) -> Iterator[list[ast.stmt]]:
    in_function |= isinstance(node, _FUNCTIONS)
    for child in ast.iter_child_nodes(node):
        yield from _blocks(child, in_function)
    for field in ("body", "orelse", "finalbody"):
        if in_function and isinstance(block := getattr(node, field, None), list):
            yield block


def _has_code(statement: ast.stmt) -> bool:
    is_constant = isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)
    return not is_constant and not isinstance(statement, ast.Nonlocal | ast.Global)


def create(file: Path) -> None:
    if not file.exists():
        file.write_bytes(bytes(len(_modules()) * LINES_PER_MODULE))


def record_in(file: Path) -> None:
    """Measure the modules that are imported from now on."""
    modules = _modules()
    with file.open("r+b") as opened:
        builtins.executed_lines = mmap.mmap(opened.fileno(), 0)

    class Loader(SourceFileLoader):
        def get_code(self, name: str) -> Any:
            tree = ast.parse(self.get_data(self.path), self.path)
            for block in list(_blocks(tree)):
                block[:] = [each for statement in block for each in self._marked(statement)]
            return compile(tree, self.path, "exec")

        def _marked(self, statement: ast.stmt) -> Iterator[ast.stmt]:
            if _has_code(statement):
                (mark,) = ast.parse(f"executed_lines[{modules[self.path] + statement.lineno}] = 1").body
                yield ast.increment_lineno(mark, statement.lineno - 1)
            yield statement

    class Finder(PathFinder):
        @classmethod
        def find_spec(cls, name: str, path: Any = None, target: Any = None) -> Any:
            if not name.startswith("liftbridge.broker.") or not (spec := super().find_spec(name, path)):
                return None
            if spec.origin in modules:
                spec.loader = Loader(name, spec.origin)
            return spec

    sys.meta_path.insert(0, Finder)


def report(file: Path, missed_file: Path) -> str:
    """Return a table of the executed share of each package, and write the other lines to `missed_file`."""
    marks, broker = file.read_bytes(), source_directory() / "broker"
    counts: defaultdict[str, list[bool]] = defaultdict(list)
    missed = []
    for module, start in _modules().items():
        blocks, name = _blocks(ast.parse(Path(module).read_text())), Path(module).relative_to(broker)
        for line in sorted({each.lineno for block in blocks for each in block if _has_code(each)}):
            counts[name.parts[0]].append(bool(marks[start + line]))
            if not marks[start + line]:
                missed.append(f"broker/{name}:{line}\n")
    missed_file.write_text("".join(missed))
    rows = {**counts, "all": [each for package in counts.values() for each in package]}
    return "\n".join(
        f"{name:12} {sum(executed) / len(executed):4.0%} of {len(executed):5} lines"
        for name, executed in rows.items()
    )
