"""Evaluates the expression of a model for requests of which not everything is known.

So the server finds rules that can never apply: those whose expression is false for every action that exists,
whoever the client is. A value that is not known is `Unknown`, or `Possible` if some texts are ruled out. The
result of an expression is True, False, or `Unknown` if it depends on such values.

Invariant: an expression that is true for some request is never False here.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass


@dataclass(frozen=True)
class Unknown:
    """A text that is not known. `can_be` says whether it may be a given one."""

    can_be: Callable[[str], bool] = lambda text: True


ANYTHING = Unknown()
Partial = Callable[[Sequence["str | Unknown"], tuple[str, ...]], "str | bool | Unknown"]


def equal(left: Partial, right: Partial) -> Partial:
    """`==`"""

    def evaluate(r: Sequence[str | Unknown], p: tuple[str, ...]) -> str | bool | Unknown:
        return _same(left(r, p), right(r, p))

    return evaluate


def _same(one: str | bool | Unknown, other: str | bool | Unknown) -> bool | Unknown:
    if isinstance(one, Unknown) and isinstance(other, Unknown):
        return ANYTHING
    if isinstance(other, Unknown):
        one, other = other, one
    if isinstance(one, Unknown):
        return ANYTHING if not isinstance(other, str) or one.can_be(other) else False
    return one == other


def negated(value: Partial) -> Partial:
    """`!`"""

    def evaluate(r: Sequence[str | Unknown], p: tuple[str, ...]) -> str | bool | Unknown:
        found = value(r, p)
        return found if isinstance(found, Unknown) else not found

    return evaluate


def either(values: Sequence[Partial]) -> Partial:
    """`||`"""

    def evaluate(r: Sequence[str | Unknown], p: tuple[str, ...]) -> str | bool | Unknown:
        unknown = False
        for value in values:
            found = value(r, p)
            if found is True:
                return True
            unknown = unknown or isinstance(found, Unknown)
        return ANYTHING if unknown else False

    return evaluate


def both(values: Sequence[Partial]) -> Partial:
    """`&&`"""
    return negated(either([negated(value) for value in values]))


def called(
    function: Callable[[str, str], bool], first: Partial, second: Partial, *, regex: bool = False
) -> Partial:
    """A function of the model. Only a regular expression, as its second text, matches anything if empty."""

    def evaluate(r: Sequence[str | Unknown], p: tuple[str, ...]) -> str | bool | Unknown:
        one, other = first(r, p), second(r, p)
        if isinstance(one, Unknown) and other == "" and not regex:
            return _same(one, other)
        if isinstance(one, Unknown) or isinstance(other, Unknown):
            return ANYTHING
        return function(str(one), str(other))

    return evaluate
