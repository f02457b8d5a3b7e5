"""The filter of a subscription: which subjects, keys and headers a message must have.

Servers and tables match messages by the same rules in C (`native/shared/filter_rules.h`). The matching here
is for the original Liftbridge server, and for `subscribe --source`. Servers also validate requests with this
class, so both sides enforce the same limits.

Invariant: a `SubscriptionFilter` is valid and within the limits.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Protocol, TypeVar

from liftbridge.protocol.subjects import has_wildcards, matches

FILTER_CONFIRMED_HEADER = "liftbridge-filter"
"""The response header with which a server confirms that it applies a subscription's filter."""

MAX_KEYS = 10_000
MAX_SUBJECTS = 10_000
MAX_WILDCARD_SUBJECTS = 256
MAX_HEADERS = 64
MAX_SUBJECT_BYTES = 2048
# A server prepares a member's filter once for each partition. A small filter costs less than the partition's
# reader itself, so only a larger one limits the number of partitions.
MAX_MEMBER_BYTES = 64 << 20
_SMALL_BYTES = 16 << 10
_ENTRY_OVERHEAD = 256

_FORBIDDEN_CHARACTER = re.compile(r"[\x00-\x20\x7f]")
_T = TypeVar("_T")


class FilterableMessage(Protocol):
    """The fields of a message that a filter examines."""

    @property
    def key(self) -> bytes: ...
    @property
    def subject(self) -> str: ...
    @property
    def partition(self) -> int: ...
    @property
    def headers(self) -> Mapping[str, bytes]: ...


@dataclass(frozen=True)
class SubscriptionFilter:
    """A message filter that requires one of the subjects, one of the keys, and all of the headers.

    An empty set allows every message, and a filter whose sets are all empty is falsy. In a stream whose
    partitions add their number to the subjects, a subject matches with or without that suffix.

    Raises:
        ValueError: A subject is invalid, or a set exceeds its limit.
    """

    subjects: frozenset[str] = frozenset()
    """NATS subjects, which may contain wildcards."""
    keys: frozenset[bytes] = frozenset()
    """Message keys. The empty key matches messages without a key."""
    headers: frozenset[tuple[str, bytes | None]] = frozenset()
    """Pairs of name and value, with at most one for each name. None matches any value."""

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
    ) -> SubscriptionFilter:
        """Build a filter from the arguments of `Client.subscribe`. Raises TypeError and ValueError."""
        if headers is not None and not isinstance(headers, Mapping):
            raise TypeError(f'headers must be a mapping such as {{"region": b"eu"}}, not {headers!r}')
        for name, value in (headers or {}).items():
            if not isinstance(name, str) or not isinstance(value, (bytes, type(None))):
                raise TypeError(
                    f"headers has {name!r}: {value!r}; header names must be str, and values bytes or None"
                )
        return cls(
            _choices("subjects", subjects, str),
            _choices("keys", keys, bytes),
            frozenset((headers or {}).items()),
        )

    @classmethod
    def of_request(cls, request: Any) -> SubscriptionFilter:
        """Extract the filter from a `SubscribeRequest`. Raises ValueError."""
        # Count first, so that a huge request is refused before it becomes Python objects.
        _check_count("keys", len(request.keys), MAX_KEYS)
        _check_count("subjects", len(request.subjects), MAX_SUBJECTS)
        _check_count("headers", len(request.headers) + len(request.headerNames), MAX_HEADERS)
        headers = frozenset([*request.headers.items(), *((name, None) for name in request.headerNames)])
        return cls(frozenset(request.subjects), frozenset(request.keys), headers)

    def __bool__(self) -> bool:
        return bool(self.subjects or self.keys or self.headers)

    def check_partitions(self, count: int) -> None:
        """Raise ValueError if the filter is too large for a group member that may read `count` partitions."""
        headers = (name.encode() + (value or b"") for name, value in self.headers)
        # Each subject is also matched with the partition's number appended.
        entries = [*self.keys, *headers, *(subject.encode() for subject in self.subjects for _ in range(2))]
        size = sum(map(len, entries)) + _ENTRY_OVERHEAD * len(entries)
        if size > _SMALL_BYTES and size * count > MAX_MEMBER_BYTES:
            raise ValueError(
                f"the member's streams have {count:,} partitions, but a filter of this size is allowed for "
                f"at most {MAX_MEMBER_BYTES // size:,}; use wildcards or fewer keys, or filter in the program"
            )

    def fill(self, request: Any) -> None:
        """Add the filter to a `SubscribeRequest`. This does not set `reportSkipped`."""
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
        """Return the subjects, keys and headers in the form that the native matchers take.

        `partition` is the partition being read, or None if the stream's subjects have no partition suffixes.
        """
        subjects = set(self.subjects)
        if partition is not None:
            subjects |= {f"{each}.{partition}" for each in subjects if each.rpartition(".")[2] != ">"}
        headers = [(name.encode(), value) for name, value in self.headers]
        return [subject.encode() for subject in subjects], list(self.keys), headers

    def passes(self, message: FilterableMessage, suffix: str | None = None) -> bool:
        """Return whether a message matches the filter.

        `suffix` is what the message's partition adds to subjects. The default is right for the original
        server, which adds none for partition 0.
        """
        if self.keys and message.key not in self.keys:
            return False
        if self.subjects and not self.has_subject(message.subject):
            if suffix is None:
                suffix = f".{message.partition}" if message.partition else ""
            if not self.has_subject(message.subject.removesuffix(suffix)):
                return False
        headers = message.headers
        return all(name in headers and value in (None, headers[name]) for name, value in self.headers)

    def has_subject(self, subject: str) -> bool:
        """Return whether one of the filter's subjects matches `subject`. No partition suffix is removed."""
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
        raise TypeError(f"{name} must be a list: write [{given!r}], not {given!r}")
    choices = list(given)
    for choice in choices:
        if not isinstance(choice, kind):
            raise TypeError(f"{name} contains {choice!r}; check that each of them is {kind.__name__}")
    if not choices:
        # A computed list that happens to be empty must not select all messages.
        raise ValueError(f"{name} is empty, so no message could pass; None allows all {name}")
    return frozenset(choices)


def _check_count(what: str, count: int, limit: int) -> None:
    if count > limit:
        raise ValueError(f"the filter has {count:,} {what}, but at most {limit:,} are allowed; use fewer")


def _check_subject(subject: str) -> None:
    tokens = subject.split(".")
    if len(subject.encode()) > MAX_SUBJECT_BYTES:
        reason = f"is longer than {MAX_SUBJECT_BYTES} bytes"
    elif forbidden := _FORBIDDEN_CHARACTER.search(subject):
        reason = f"contains {forbidden.group()!r}; NATS subjects have no blanks or control characters"
    elif "" in tokens:
        reason = "has an empty token; remove leading, trailing or repeated dots"
    elif ">" in tokens[:-1]:
        reason = "has the wildcard '>' before its last token; '*' stands for one token"
    else:
        return
    raise ValueError(f"the subject {subject[:80]!r} of the filter {reason}")
