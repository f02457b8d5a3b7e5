"""The filter of a subscription: which subjects, keys and headers a message must have.

Servers and tables check messages with the same rules in C (`native/shared/filter_rules.h`). The check here is
for subscriptions to servers that have no filters. Servers validate requests with this class, so both sides
have the same limits.

Invariant: a `Filter` is valid and within the limits.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, TypeVar

from liftbridge.protocol.subjects import has_wildcards, matches

if TYPE_CHECKING:
    from liftbridge.client.values import Message
    from liftbridge.proto import api_pb2

CONFIRMED = "liftbridge-filter"
"""The response header of a server that applies the filter of a subscription."""

MAX_KEYS = 10_000
MAX_SUBJECTS = 10_000
MAX_WILDCARD_SUBJECTS = 256
MAX_HEADERS = 64
MAX_SUBJECT_BYTES = 2048

_UNFIT = re.compile(r"[\x00-\x20\x7f]")
_T = TypeVar("_T")


@dataclass(frozen=True)
class Filter:
    """A message passes if it has one of the subjects, one of the keys, and all headers.

    In a stream with several partitions, a subject matches with and without the number that its partition
    appends. An empty part allows every message. A filter without any part is false.

    Raises:
        ValueError: a subject is invalid, or a part is above its limit.
    """

    subjects: frozenset[str] = frozenset()
    """They may have the wildcards of NATS."""
    keys: frozenset[bytes] = frozenset()
    """An empty key stands for messages without a key."""
    headers: frozenset[tuple[str, bytes | None]] = frozenset()
    """Names and values; None stands for any value. A name has one value at most."""

    def __post_init__(self) -> None:
        _check_count("keys", len(self.keys), MAX_KEYS)
        _check_count("subjects", len(self.subjects), MAX_SUBJECTS)
        _check_count("headers", len(self.headers), MAX_HEADERS)
        for subject in self.subjects:
            _check_subject(subject)
        _check_count("subjects with wildcards", len(self._patterns), MAX_WILDCARD_SUBJECTS)

    @classmethod
    def of(
        cls,
        subjects: Iterable[str] | None = None,
        keys: Iterable[bytes] | None = None,
        headers: Mapping[str, bytes | None] | None = None,
    ) -> Filter:
        """Make a filter of the arguments of `Client.subscribe`. Raises TypeError, ValueError."""
        if headers is not None and not isinstance(headers, Mapping):
            raise TypeError(f'headers maps names to values, as {{"region": b"eu"}}, not {headers!r}')
        for name, value in (headers or {}).items():
            if not isinstance(name, str) or not isinstance(value, (bytes, type(None))):
                raise TypeError(
                    f"headers has {name!r}: {value!r}; a name is str, and a value bytes, or None for any"
                )
        return cls(
            _choices("subjects", subjects, str),
            _choices("keys", keys, bytes),
            frozenset((headers or {}).items()),
        )

    @classmethod
    def of_request(cls, request: api_pb2.SubscribeRequest) -> Filter:
        """Return the filter that `fill` has put into a request. Raises ValueError."""
        # Count first, so that a huge request is refused before it becomes Python objects.
        _check_count("keys", len(request.keys), MAX_KEYS)
        _check_count("subjects", len(request.subjects), MAX_SUBJECTS)
        _check_count("headers", len(request.headers) + len(request.headerNames), MAX_HEADERS)
        headers = frozenset([*request.headers.items(), *((name, None) for name in request.headerNames)])
        return cls(frozenset(request.subjects), frozenset(request.keys), headers)

    def __bool__(self) -> bool:
        return bool(self.subjects or self.keys or self.headers)

    def fill(self, request: api_pb2.SubscribeRequest) -> None:
        """Put the filter into a request. It does not ask for position reports."""
        request.subjects.extend(self.subjects)
        request.keys.extend(self.keys)
        for name, value in self.headers:
            if value is None:
                request.headerNames.append(name)
            else:
                request.headers[name] = value

    def encoded(
        self, partition: int | None = None
    ) -> tuple[list[bytes], list[bytes], list[tuple[bytes, bytes | None]]]:
        """The subjects, keys and headers, as the C cores take them. `partition` is the one to be read, or
        None if the stream has only one."""
        subjects = set(self.subjects)
        if partition is not None:
            subjects |= {f"{each}.{partition}" for each in subjects if each.rpartition(".")[2] != ">"}
        headers = [(name.encode(), value) for name, value in self.headers]
        return [subject.encode() for subject in subjects], list(self.keys), headers

    def passes(self, message: Message) -> bool:
        """Whether a message passes. Servers without filters do not record `<subject>.0`."""
        if self.keys and message.key not in self.keys:
            return False
        if self.subjects and not self.has_subject(message.subject):
            suffix = f".{message.partition}" if message.partition else ""
            if not self.has_subject(message.subject.removesuffix(suffix)):
                return False
        found = message.headers
        return all(name in found and value in (None, found[name]) for name, value in self.headers)

    def has_subject(self, subject: str) -> bool:
        """Whether one of the subjects matches this one as a whole."""
        tokens = subject.split(".")
        return subject in self.subjects or any(matches(pattern, tokens) for pattern in self._patterns)

    @cached_property
    def _patterns(self) -> list[list[str]]:
        split = (subject.split(".") for subject in self.subjects if "*" in subject or ">" in subject)
        return [tokens for tokens in split if has_wildcards(tokens)]


def _choices(name: str, given: Iterable[_T] | None, kind: type[_T]) -> frozenset[_T]:
    if given is None:
        return frozenset()
    if isinstance(given, (str, bytes)):
        raise TypeError(f"{name} is a list: write [{given!r}], not {given!r}")
    choices = list(given)
    for choice in choices:
        if not isinstance(choice, kind):
            raise TypeError(f"{name} has {choice!r}; each of them is {kind.__name__}")
    if not choices:
        # A list that a program has computed must not turn into all messages.
        raise ValueError(f"{name} is empty, so no message could pass; None allows all {name}")
    return frozenset(choices)


def _check_count(what: str, count: int, most: int) -> None:
    if count > most:
        raise ValueError(f"the filter has {count:,} {what}, and {most:,} are the most; use fewer")


def _check_subject(subject: str) -> None:
    tokens = subject.split(".")
    if len(subject.encode()) > MAX_SUBJECT_BYTES:
        reason = f"is longer than {MAX_SUBJECT_BYTES} bytes"
    elif unfit := _UNFIT.search(subject):
        reason = f"contains {unfit.group()!r}; NATS subjects have no blanks or control characters"
    elif "" in tokens:
        reason = "has an empty token; dots stand between two tokens only"
    elif ">" in tokens[:-1]:
        reason = "has the wildcard '>' before its last token; '*' stands for one token"
    else:
        return
    raise ValueError(f"the subject {subject[:80]!r} of the filter {reason}")
