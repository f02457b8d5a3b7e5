"""Evaluates the expression of a model for requests with unknown fields.

The server uses this to find rules that can never apply: those whose expression is false for every existing
action, whoever the client is. An expression evaluates to True, to False, or to `UnknownFieldPlaceholder` if
the result depends on unknown fields.

Invariant: an expression that is true for some request never evaluates to False here.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass


@dataclass(frozen=True)
class UnknownFieldPlaceholder:
    """A placeholder for an unknown string. `can_be` returns whether it may equal a given string."""

    can_be: Callable[[str], bool] = lambda text: True


ANYTHING = UnknownFieldPlaceholder()
Partial = Callable[
    [Sequence["str | UnknownFieldPlaceholder"], tuple[str, ...]], "str | bool | UnknownFieldPlaceholder"
]


def equal(left: Partial, right: Partial) -> Partial:
    """Build the partial evaluation of `==`."""
    return lambda r, p: _same(left(r, p), right(r, p))


def _same(
    one: str | bool | UnknownFieldPlaceholder, other: str | bool | UnknownFieldPlaceholder
) -> bool | UnknownFieldPlaceholder:
    if isinstance(one, UnknownFieldPlaceholder) and isinstance(other, UnknownFieldPlaceholder):
        return ANYTHING
    if isinstance(other, UnknownFieldPlaceholder):
        one, other = other, one
    if isinstance(one, UnknownFieldPlaceholder):
        return ANYTHING if not isinstance(other, str) or one.can_be(other) else False
    return one == other


def negated(value: Partial) -> Partial:
    """Build the partial evaluation of `!`."""

    def evaluate(
        r: Sequence[str | UnknownFieldPlaceholder], p: tuple[str, ...]
    ) -> str | bool | UnknownFieldPlaceholder:
        result = value(r, p)
        return result if isinstance(result, UnknownFieldPlaceholder) else not result

    return evaluate


def either(values: Sequence[Partial]) -> Partial:
    """Build the partial evaluation of `||`."""

    def evaluate(
        r: Sequence[str | UnknownFieldPlaceholder], p: tuple[str, ...]
    ) -> str | bool | UnknownFieldPlaceholder:
        unknown = False
        for value in values:
            result = value(r, p)
            if result is True:
                return True
            unknown = unknown or isinstance(result, UnknownFieldPlaceholder)
        return ANYTHING if unknown else False

    return evaluate


def both(values: Sequence[Partial]) -> Partial:
    """Build the partial evaluation of `&&`."""
    return negated(either([negated(value) for value in values]))


def called(
    function: Callable[[str, str], bool], first: Partial, second: Partial, *, prefix: bool = False
) -> Partial:
    """Build the partial evaluation of a call to a matching function, whose second argument is the pattern.

    With `prefix`, the function is `keyMatch`, whose pattern matches only itself unless it has a `*`.
    """

    def evaluate(
        r: Sequence[str | UnknownFieldPlaceholder], p: tuple[str, ...]
    ) -> str | bool | UnknownFieldPlaceholder:
        one = first(r, p)
        other = second(r, p)
        if (
            isinstance(one, UnknownFieldPlaceholder)
            and prefix
            and isinstance(other, str)
            and "*" not in other
        ):
            return _same(one, other)
        if isinstance(one, UnknownFieldPlaceholder) or isinstance(other, UnknownFieldPlaceholder):
            return ANYTHING
        return function(str(one), str(other))

    return evaluate
