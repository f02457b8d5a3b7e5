"""What a grant is: a role that a client has on some streams, and optionally on groups and NATS subjects.

The commands and the server validate grants with `checked_grant`. `broker/authz` decides what each role
allows.

Invariant: a name in a grant is either exact, or a prefix followed by one `*`. The members of consumer groups
write their patterns in the same way.

Tests: tests/broker/authz/test_authz_grants.py.
"""

from __future__ import annotations

import re
import shlex
import unicodedata
from collections.abc import Container, Iterable
from typing import Any, NamedTuple

from liftbridge.protocol.names import (
    CURSORS_STREAM,
    DEAD_LETTER_SUFFIX,
    MAX_NAME_LENGTH,
    RESERVED_NAMES,
    STREAM_NAME,
)
from liftbridge.util.printable import printable, stray_character

PUBLISH = "publish"
CONSUME = "consume"
WORK = "work"
MANAGE = "manage"
OBSERVE = "observe"
ADMIN = "admin"

ROLES = {
    PUBLISH: "publish to the streams",
    CONSUME: "read the streams; with --group, also read in that group, and inspect and reset it",
    WORK: "take the jobs of the queue that --group names, and inspect and repair that queue",
    MANAGE: "create, edit, purge and delete the streams, publish to them, read them, and repair their queues",
    OBSERVE: "see the state of the streams, readers and queues, but no messages; on '*', also the cluster's",
    ADMIN: "everything, including servers, mirrors, restores, tokens and grants",
}
"""The description of each role, for help texts."""

EVERYTHING = "*"
MAX_CHARACTERS = 1024
"""The limit for the client, the group and the subject of a grant."""
MAX_PER_REQUEST = 1000
"""How many grants, and how many tokens, one request can change."""

_SUBJECT = re.compile(r"(?:(?:[^ .*>]+|\*)\.)*(?:[^ .*>]+|\*|>)")


class Grant(NamedTuple):
    """A role of a client. Fields that do not apply are empty.

    Attributes:
        client: the name of a token, or the common name of a certificate.
        role: a key of `ROLES`.
        stream: a stream or a pattern. It also covers the dead-letter streams of what it matches.
        group: a consumer group, work queue or cursor, or a pattern.
        subject: a NATS subject, with the wildcards of NATS, that the client may publish to or record.
    """

    client: str
    role: str
    stream: str = ""
    group: str = ""
    subject: str = ""

    def __str__(self) -> str:
        """Return the arguments of `liftbridge grant` for this grant, quoted for a shell."""
        names = [self.client, self.role, *filter(None, [self.stream])]
        options: list[str] = []
        for flag, value in (("--group", self.group), ("--subject", self.subject)):
            if value:
                options += [f"{flag}={value}"] if value.startswith("-") else [flag, value]
        is_ambiguous = any(name.startswith("-") for name in names)
        return shlex.join([*options, "--", *names] if is_ambiguous else [*names, *options])


def grant_of(message: Any) -> Grant:
    """Return the grant in a protobuf message, without checking it."""
    return Grant(message.client, message.role, message.stream, message.group, message.subject)


def checked_grant(client: str, role: str, stream: str = "", group: str = "", subject: str = "") -> Grant:
    """Return a grant. Raises ValueError if it is malformed, or if a part of it would have no effect."""
    for what, text in (("client", client), ("stream", stream), ("group", group), ("subject", subject)):
        _check_text(what, text)
    if not client or EVERYTHING in client:
        raise ValueError(f"{client!r} is not one client; give the name of a token or of a certificate")
    if role not in ROLES:
        raise ValueError(f"there is no role {role[:40]!r}; the roles are {', '.join(ROLES)}")
    if role == ADMIN:
        if stream or group or subject:
            raise ValueError("the role admin covers everything, so it takes no stream, group or subject")
        return Grant(client, role)
    _check_streams(role, stream)
    _check_pattern("group", group)
    if role == WORK and not group:
        raise ValueError("the role work needs the group of the queue; name it, or give '*' for all queues")
    if role == PUBLISH and group:
        raise ValueError("the role publish takes no group; leave it out")
    if subject and role not in (PUBLISH, MANAGE):
        raise ValueError(f"the role {role} takes no subject; only publish and manage do")
    if subject and not _SUBJECT.fullmatch(subject):
        raise ValueError(f"{subject!r} is not a NATS subject; write one such as shop.orders or 'shop.>'")
    return Grant(client, role, stream, group, subject)


def _check_text(what: str, text: str) -> None:
    if len(text) > MAX_CHARACTERS:
        raise ValueError(f"the {what} of a grant has at most {MAX_CHARACTERS} characters, not {len(text)}")
    if printable(text) != text or text != text.strip():
        raise ValueError(f"the {what} {text!r} has an invisible character or a blank at an end; remove it")
    if stray := stray_character(text):
        raise ValueError(f"the {what} {text!r} {stray}; remove it")


def _check_pattern(what: str, pattern: str) -> None:
    if EVERYTHING in pattern[:-1]:
        raise ValueError(f"the {what} {pattern!r} has a * before its end; only a final * is a wildcard")


def _check_streams(role: str, pattern: str) -> None:
    if not pattern:
        raise ValueError(f"the role {role} needs a stream, a pattern such as 'orders.*', or '*' for all")
    if pattern == CURSORS_STREAM:
        raise ValueError(f"{CURSORS_STREAM} holds the state of all groups, so only the role admin covers it")
    check_stream_pattern(pattern)


def is_pattern(name: str, streams: Container[str]) -> bool:
    """Return whether a name has a wildcard of grants or of NATS, and is not that of an existing stream.

    Only a stream that was imported from the original server can have these characters in its name.
    """
    return (EVERYTHING in name or ">" in name) and name not in streams


def matching_streams(patterns: Iterable[str], names: Iterable[str]) -> list[str]:
    """Return the names that a group reads through these patterns.

    As in a grant, a pattern matches no internal stream. Unlike a grant, it does not extend to dead letters,
    which a member would take for new messages.
    """
    prefixes = tuple(pattern[:-1] for pattern in patterns if pattern.endswith(EVERYTHING))
    return [
        name
        for name in names
        if name.startswith(prefixes) and name not in RESERVED_NAMES and not name.endswith(DEAD_LETTER_SUFFIX)
    ]


def check_stream_pattern(pattern: str) -> None:
    """Raise ValueError if a name or a pattern can match no stream."""
    _check_pattern("stream", pattern)
    name = pattern.removesuffix(EVERYTHING)
    is_possible = len(name) <= MAX_NAME_LENGTH and unicodedata.is_normalized("NFC", name)
    if name and not (is_possible and STREAM_NAME.fullmatch(name)):
        raise ValueError(
            f"no stream can have the name {pattern!r}; give one name, or a pattern such as 'orders.*', which "
            "matches all names that begin with `orders.`"
        )
