"""Flattens exception groups, which nurseries and task groups nest to any depth."""

from __future__ import annotations


def leaves(error: BaseException) -> list[BaseException]:
    """Return the exceptions that make up a group in their order, or else the exception itself."""
    # On Python 3.10, groups come from a backport, so they are recognized by their attribute.
    inner = getattr(error, "exceptions", None)
    return [leaf for each in inner for leaf in leaves(each)] if isinstance(inner, tuple) else [error]
