"""The parts of `_wire.pyx` share one namespace, so the compiler does not check their interfaces."""

import re
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

FOLDER = Path(__file__).parents[2] / "src/liftbridge/native/wire"
PARTS = sorted(path.stem for path in FOLDER.glob("*.pxi"))
# A send buffer passes its bytes to its socket, and the socket takes more from the buffer when it has room.
ALLOWED_CYCLE = ("read_cycle", "socket")

pytestmark = pytest.mark.skipif(not PARTS, reason="needs the sources")


def code_of(name):
    """Return the text of a file without strings and comments, or "" if it does not exist."""
    text = (FOLDER / name).read_text() if (FOLDER / name).exists() else ""
    return re.sub(r'''""".*?"""|"(?:\\.|[^"\\\n])*"|'(?:\\.|[^'\\\n])*'|#[^\n]*''', "", text, flags=re.DOTALL)


def defined_in(name):
    code = re.sub(r"^\w+\.\w+ = .*", "", code_of(name), flags=re.MULTILINE)  # setting a field defines nothing
    names = set(
        re.findall(r"^(?!from |cdef enum|cdef extern)\b[^\n(=]*?(\w+)(?:[(:\[]| =|\s*$)", code, re.MULTILINE)
    )
    names.update(re.findall(r"^from \S+ import (\w+)", code, re.MULTILINE))
    for block in re.findall(r"^cp?def (?:enum|extern).*\n((?:    .*\n)+)", code, re.MULTILINE):
        names.update(re.findall(r"\b[A-Z][A-Z_]+\b|\w+(?=\()", re.sub(r"=.*", "", block)))
    return names


def listed_by(part):
    listed = re.search(r"^# Uses: (.*?)\n\n", (FOLDER / f"{part}.pxi").read_text(), re.MULTILINE | re.DOTALL)
    return set(re.findall(r"\w+", listed[1])) - {"nothing"}


DECLARED = {part: defined_in(f"{part}.pxd") for part in PARTS}
DEFINED = {part: defined_in(f"{part}.pxi") | DECLARED[part] for part in PARTS}


@pytest.mark.parametrize("part", PARTS)
def test_part_uses_only_the_interfaces_that_it_lists(part):
    code = code_of(f"{part}.pxd") + code_of(f"{part}.pxi")
    methods = re.compile(r"^    c?p?def [^\n(]*\(", re.MULTILINE)
    code = methods.sub(lambda method: re.sub(r"\w+\($", "(", method[0]), code)
    names = set(re.findall(r"(?<![\w.])\w+", code)) - DEFINED[part]
    used = {other for other in PARTS if names & DEFINED[other]}
    assert used == listed_by(part)
    for other in used:
        assert names & DEFINED[other] <= DECLARED[other], f"not declared in {other}.pxd"


def test_parts_have_no_other_cycle():
    graph = {part: listed_by(part) for part in PARTS}
    user, used = ALLOWED_CYCLE
    graph[user].remove(used)
    TopologicalSorter(graph).prepare()  # raises CycleError
