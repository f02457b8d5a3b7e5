"""Finds the grant that gives one client a right, or the grant that it lacks.

Invariants:
- The time of a search does not depend on the number of grants, only on the lengths of their prefixes.
- A pattern never matches an internal stream. It matches a dead-letter stream only if it matches the source:
  `orders.*` does not cover `orders.dead`, which has the messages of `orders`.
- The name of a stream gives no right to a NATS subject that somebody else's stream records. Only a grant
  with that subject does.

Tests: tests/broker/authz/test_authz_grants.py.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress

from liftbridge.broker.authz.roles import Group, NeededRight
from liftbridge.core.metadata.subject_index import SubjectIndex
from liftbridge.protocol.grants import ADMIN, CONSUME, EVERYTHING, OBSERVE, ROLES, WORK, Grant, checked_grant
from liftbridge.protocol.names import ACTIVITY_STREAM, DEAD_LETTER_SUFFIX, MAX_NAME_LENGTH, RESERVED_NAMES
from liftbridge.protocol.subjects import covers

Recorders = Callable[[str], Sequence[str]]
"""Returns the streams that record some of the messages on a subject."""

# A role with the patterns of a stream and of a group. None is for requests that do not name one.
_Key = tuple[str, "str | None", "str | Group | None"]


class ClientGrants:
    """An index of the grants of one client."""

    def __init__(self, grants: Collection[Grant]) -> None:
        self.grants = grants
        self._by_names: dict[_Key, Grant] = {}
        self._by_subject: dict[tuple[str, str], Grant] = {}
        self._subjects = SubjectIndex()
        self._stream_prefixes = _prefix_lengths(grant.stream for grant in grants)
        self._group_prefixes = _prefix_lengths(grant.group for grant in grants) | {0}
        for grant in grants:
            self._add(grant)
        self.admin = self._by_names.get((ADMIN, None, None))

    def _add(self, grant: Grant) -> None:
        _, role, stream, group, subject = grant
        keys: list[_Key] = [(role, stream, None), (role, None, None)]
        if group:
            keys += [(role, stream, group), (role, None, group), (role, stream, Group.SOME)]
        if role == OBSERVE and stream == EVERYTHING:
            keys += [(role, stream, EVERYTHING), (role, None, EVERYTHING), (CONSUME, ACTIVITY_STREAM, None)]
            keys += [(role, name, None) for name in RESERVED_NAMES]
        for key in keys:
            self._by_names[key] = grant
        if subject:
            self._by_subject[role, subject] = grant
            self._subjects.put(subject, [subject], 1)

    def covering(self, need: NeededRight, recorders: Recorders) -> Grant | None:
        """Return a grant that gives the right, or None."""
        if self.admin is not None:
            return self.admin
        grant = self._named(need, need.stream)
        if grant is None or need.subject is None:
            return grant
        if listed := self._with_subject(need, need.subject):
            return listed
        streams = recorders(need.subject)
        # A subject that no stream records may belong to another NATS service, which would take a request.
        is_for_streams = bool(streams) or need.stream is not None
        if not is_for_streams or not all(self._named(need, stream) for stream in streams):
            return None
        return grant if need.is_numbered else self._named(need, need.subject)

    def foreign_recorder(self, need: NeededRight, recorders: Recorders) -> str | None:
        """Return a stream that records the subject of a request, and on which the client lacks the right."""
        streams = () if need.subject is None else recorders(need.subject)
        return next((stream for stream in streams if not self._named(need, stream)), None)

    def _named(self, need: NeededRight, stream: str | None) -> Grant | None:
        """Return a grant with the right on a stream and on the request's group, whatever the subject is."""
        streams = [None] if stream is None else self._stream_patterns(stream)
        for role, rule in need.right.items():
            groups: Sequence[str | Group | None] = [rule if rule is Group.SOME else None]
            if rule is Group.NAMED and need.group is not None:
                groups = _patterns(need.group, self._group_prefixes)
            for pattern in streams:
                for group in groups:
                    if grant := self._by_names.get((role, pattern, group)):
                        return grant
        return None

    def _stream_patterns(self, name: str) -> list[str]:
        sources = []
        while name.endswith(DEAD_LETTER_SUFFIX) and len(name) <= MAX_NAME_LENGTH:
            sources.append(name)
            name = name.removesuffix(DEAD_LETTER_SUFFIX)
        return [*sources, *_patterns(name, () if name in RESERVED_NAMES else self._stream_prefixes)]

    def _with_subject(self, need: NeededRight, subject: str) -> Grant | None:
        for pattern in self._subjects.streams(subject):
            if covers(pattern.split("."), subject.split(".")):
                for role in need.right:
                    if grant := self._by_subject.get((role, pattern)):
                        return grant
        return None

    def missing(self, client: str, need: NeededRight, recorders: Recorders) -> Grant | None:
        """Return the smallest grant that would give the right, or None if the names are not valid in one.

        `STREAM` and `GROUP` stand for names that the request does not give.
        """
        if not need.right:
            return Grant(client, ADMIN)
        if need.stream is None and need.group is None and need.subject is None:
            if set(ROLES) <= {ADMIN, *need.right}:  # any grant will do
                return Grant(client, "ROLE", "STREAM")
            return Grant(client, OBSERVE, EVERYTHING)
        stream = need.stream
        if stream is None and need.subject is not None:
            stream = next(iter(recorders(need.subject)), None)
        for role, rule in need.right.items():
            group = {Group.NAMED: need.group or "", Group.SOME: "GROUP", Group.IGNORED: ""}[rule]
            if role == WORK and not group:
                continue
            held = self._by_names.get((role, None, None))
            with suppress(ValueError):
                grant = checked_grant(client, role, stream or (held.stream if held else "STREAM"), group)
                if need.subject is None or ClientGrants([grant]).covering(need, recorders):
                    return grant
                return checked_grant(*grant._replace(subject=need.subject))
        return None


def _prefix_lengths(patterns: Iterable[str]) -> set[int]:
    return {len(pattern) - 1 for pattern in patterns if pattern.endswith(EVERYTHING)}


def _patterns(name: str, prefix_lengths: Iterable[int]) -> list[str]:
    """Return the patterns that match a name, among those whose prefixes have these lengths."""
    return [name, *(name[:length] + EVERYTHING for length in prefix_lengths if length <= len(name))]
