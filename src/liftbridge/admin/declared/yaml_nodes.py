"""Parses YAML into texts, lists and mappings that know their lines.

Invariants:
- No value gets a type from its spelling, so `no`, `010` and `1:30` stay texts until their key is known.
- Nothing is dropped or merged. A mapping keeps repeated keys, and aliases, tags and a second document are
  refused.
- Time and memory are linear in the size of the text.

Tests: tests/admin/test_admin_cluster_file.py.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple, TypeAlias

import yaml

MAX_DEPTH = 16
# PyYAML lacks the parser of libyaml, which is ten times as fast, if it was built without that library.
_LOADER = yaml.CSafeLoader if yaml.__with_libyaml__ else yaml.SafeLoader
_NULLS = frozenset({"", "~", "null", "Null", "NULL"})
_QUOTES = "a value that begins with *, &, !, %, @ or > needs quotes"


class Mistake(NamedTuple):
    """Something in a file that keeps it from being applied."""

    line: int
    cause: str


class MistakesError(Exception):
    """A file has mistakes, so nothing of it is applied."""

    def __init__(self, *mistakes: Mistake) -> None:
        super().__init__()
        self.mistakes = sorted(dict.fromkeys(mistakes), key=lambda each: each.line)


class TextNode(NamedTuple):
    """A scalar. Its text is None if it is empty or `null` without quotes."""

    line: int
    text: str | None


class ListNode(NamedTuple):
    line: int
    items: list[Node]


class MappingNode(NamedTuple):
    line: int
    pairs: list[tuple[Node, Node]]


Node: TypeAlias = TextNode | ListNode | MappingNode


def parse_yaml(text: str) -> Node:
    """Return the one document of a text. Raises MistakesError."""
    try:
        events = yaml.parse(text, _LOADER)
        root: Node | None = None
        for event in events:
            if isinstance(event, yaml.DocumentStartEvent):
                node = _node(next(events), events, 0)
                if isinstance(node, TextNode) and node.text is None:
                    continue
                if root is not None:
                    raise _error(event, "a second document begins here; remove the `---`, and merge the two")
                root = node
    except yaml.MarkedYAMLError as error:
        raise MistakesError(_syntax_mistake(error, text.split("\n"))) from None
    except yaml.reader.ReaderError as error:
        character = chr(error.character)
        line = text.count("\n", 0, max(0, text.find(character))) + 1
        raise MistakesError(Mistake(line, f"YAML does not allow the character {character!r}")) from None
    return TextNode(1, None) if root is None else root


def _node(event: yaml.Event, events: Iterator[yaml.Event], depth: int) -> Node:
    if getattr(event, "anchor", None) is not None or getattr(event, "tag", None) is not None:
        raise _error(event, f"anchors, aliases and tags are not supported; {_QUOTES}")
    if isinstance(event, yaml.ScalarEvent):
        if event.style in (">", "|"):
            raise _error(event, f"a value that begins with {event.style} needs quotes")
        if not event.style and event.value and event.end_mark and event.end_mark.line >= _line(event):
            last = event.end_mark.line + 1
            raise _error(event, f"this value continues in line {last}; check the indentation")
        return TextNode(_line(event), None if not event.style and event.value in _NULLS else event.value)
    if depth == MAX_DEPTH:
        raise _error(event, f"this is nested more than {MAX_DEPTH} levels deep")
    children = []
    while not isinstance(child := next(events), yaml.CollectionEndEvent):
        children.append(_node(child, events, depth + 1))
    if isinstance(event, yaml.SequenceStartEvent):
        return ListNode(_line(event), children)
    return MappingNode(_line(event), list(zip(children[::2], children[1::2], strict=True)))


def _line(event: yaml.Event) -> int:
    return event.start_mark.line + 1 if event.start_mark else 1


def _error(event: yaml.Event, cause: str) -> MistakesError:
    return MistakesError(Mistake(_line(event), cause))


def _syntax_mistake(error: yaml.MarkedYAMLError, lines: list[str]) -> Mistake:
    line = min(error.problem_mark.line + 1 if error.problem_mark else 1, len(lines))
    cause = f"this is not valid YAML: {error.problem}"
    begin = error.context_mark
    if begin is not None and begin.line + 1 < line:
        cause += f" ({error.context} that begins in line {begin.line + 1})"
    elif begin is not None and lines[line - 1][begin.column :].startswith(tuple("*&!%@>")):
        cause += f"; {_QUOTES}"
    if "\t" in lines[line - 1]:
        cause += "; write spaces instead of tabs"
    return Mistake(line, cause)
