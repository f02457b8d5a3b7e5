"""There are no import cycles, even through imports in functions or for type checkers."""

import ast
import re
from graphlib import TopologicalSorter
from pathlib import Path

SOURCES = Path(__file__).parents[2] / "src"
MODULES = {
    ".".join(path.relative_to(SOURCES).with_suffix("").parts).removesuffix(".__init__"): path
    for path in (SOURCES / "liftbridge").rglob("*.py")
}
# The import statements, without their indentation. Parsing whole modules would take seconds.
IMPORT = re.compile(r"(?m)^ *(import [\w.]+(?: as \w+)?(?= *(?:#|$))|from [\w.]+ import (?:\([^)]*\)|.+))")
DYNAMIC_IMPORT = re.compile(r'import_module\("([\w.]+)"\)')


def imported(name):
    """Yield the modules that a module imports anywhere, also by name with `import_module`."""
    path = MODULES[name]
    package = name if path.name == "__init__.py" else name.rpartition(".")[0]
    text = path.read_text(encoding="utf-8")
    yield from DYNAMIC_IMPORT.findall(text)
    for statement in ast.parse("\n".join(IMPORT.findall(text))).body:
        if isinstance(statement, ast.Import):
            yield from (each.name for each in statement.names)
        elif isinstance(statement, ast.ImportFrom):
            above = package.rsplit(".", statement.level - 1)[0] if statement.level else ""
            source = ".".join(filter(None, [above, statement.module]))
            for each in statement.names:
                inner = f"{source}.{each.name}"
                yield inner if inner in MODULES else source


def test_modules_have_no_import_cycles():
    graph = {name: {each for each in imported(name) if each in MODULES and each != name} for name in MODULES}
    assert len(graph["liftbridge.broker.app"]) > 10
    assert len(list(TopologicalSorter(graph).static_order())) == len(MODULES)  # else it raises CycleError
