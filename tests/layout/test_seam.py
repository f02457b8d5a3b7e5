"""The calls between Cython and Python match the stubs, and the checker notices those that do not."""

import pytest
from seam import EXTENSIONS, check_compiled, check_sources
from seam import SOURCE as PACKAGES

SOURCE = """\
import collections
import os

ctypedef object Role
ctypedef object Clock
ctypedef object Deque  # collections.deque
ctypedef object OwnedPartition  # liftbridge.protocol.group_partitions.OwnedPartition
ctypedef object Position  # liftbridge.protocol.group_partitions.Position
ctypedef object Wakeup  # liftbridge.util.wakeup.Wakeup


cdef class CommitterBase:
    cdef Role role
    cdef public Clock clock
    cdef Deque queue
    cdef list sizes

    def __init__(self, Role role):
        self.role = role
        self.clock = role.clock
        self.queue = collections.deque()

    def commit(self, int size):
        self.role.advanced(size, now=self.clock.now())
        self.role.commits += 1
        self.queue.append(os.getpid())
        self.sizes.clear()
        self.wake(size)

    def wake(self, size):
        raise NotImplementedError


def advance(OwnedPartition owned, Wakeup wakeup):
    cdef Position position = owned.position
    position.handled += 1
    if not wakeup.is_set:
        wakeup.set()
"""
STUB = '''\
from abc import abstractmethod
from typing import Any, Protocol

class Clock(Protocol):
    """A clock."""
    def now(self) -> float: ...

class Role(Protocol):
    """A role."""
    commits: int
    clock: Clock  # of the role
    def advanced(self, size: int, *, now: float) -> None: ...

class CommitterBase:
    clock: Clock | None
    def __init__(self, role: Role) -> None: ...
    def commit(self, size: int) -> None: ...
    @abstractmethod
    def wake(self, size: int) -> None: ...

def advance(owned: OwnedPartition, wakeup: Wakeup) -> None: ...
'''
MISTAKES = [
    ("role.advanced(", "role.advnced(", "Role has no `advnced`"),
    ("def advanced(", "def advnced(", "Role has no `advanced`"),
    ("advanced(size, now", "advanced(now", "missing a required argument: 'size'"),
    ("size, now=", "size, then=", "the call does not match advanced"),
    ("        self.role.commits += 1\n", "", "Role.commits is not used by Cython"),
    ("commits: int", "@property\n    def commits(self) -> int: ...", "Role.commits is assigned"),
    ("cdef Role role", "cdef object role", "`.advanced` is looked up on an object without a declared type"),
    ("self.clock.now()", "self.role.clock.now()", "`.now` is looked up on an object without a declared type"),
    ("self.clock.now()", "getattr(self.clock, 'now')()", "`getattr` hides an attribute"),
    ("queue.append(", "queue.apend(", "collections.deque has no `apend`"),
    ("  # collections.deque", "", "Deque is neither a Protocol"),
    ("os.getpid", "os.get_pid", "os has no `get_pid`"),
    ("sizes.clear", "sizes.claer", "builtins.list has no `claer`"),
    ("self.wake(size)", "self.wak(size)", "CommitterBase has no `wak`"),
    ("self.wake(size)", "self.wake()", "the call does not match wake"),
    ("    @abstractmethod\n", "", "must be abstract in the stub"),
    ("commit(self, size: int)", "commit(self)", "CommitterBase.commit has the parameters (self, size)"),
    ("commit(self, size: int)", "commit(self, size: Any)", "lets an object in as Any"),
    ("role: Role)", "role: object)", "needs the type Role for `role`"),
    ("(self, Role role)", "(self, role)", "is used as Role"),
    ("clock: Clock | None", "clock: object", "CommitterBase.clock needs the type Clock"),
    ("clock: Clock  # of the role", "clock: object", "Role.clock needs the type Clock"),
    ("position.handled", "position.handeld", "Position has no `handeld`"),
    ("wakeup.set()", "wakeup.set(1)", "the call does not match set"),
    ("wakeup.set()", "wakeup.set = None", "Wakeup.set is assigned"),
    ("= owned.position", "= owned.tenure", "OwnedPartition.tenure needs the type Position"),
    ("= owned.position", "= wakeup", "is used as Position"),
    ("wakeup: Wakeup)", "wakeup: object)", "needs the type Wakeup for `wakeup`"),
    ("group_partitions.Position", "group_member.Member", "Position is a second name for"),
]


def problems_of(folder, source, stub):
    (folder / "example.pyx").write_text(source)
    (folder / "example.pyi").write_text(stub)
    return check_sources(folder, "example")


@pytest.mark.parametrize("extension", EXTENSIONS)
def test_extension_matches_its_stub(extension):
    assert check_sources(PACKAGES, EXTENSIONS[extension]) == []


@pytest.mark.timeout(600)  # mypy analyses most of the source
def test_compiled_extensions_match_their_stubs():
    assert check_compiled(*EXTENSIONS.values()) == []


def test_correct_example_passes(tmp_path):
    assert problems_of(tmp_path, SOURCE, STUB) == []


@pytest.mark.parametrize(("correct", "mistake", "problem"), MISTAKES)
def test_mistake_is_found(tmp_path, correct, mistake, problem):
    assert (SOURCE + STUB).count(correct) == 1
    problems = problems_of(tmp_path, SOURCE.replace(correct, mistake), STUB.replace(correct, mistake))
    assert any(problem in each for each in problems), problems
