"""Generates the users and permissions that a NATS server needs for a Liftbridge namespace.

The result is a fragment of nats-server configuration: one account with three users, for the Liftbridge
servers, for publishers and for readers. Each user gets only the permissions that it needs. Only the servers
may use the subjects below `<namespace>.`, which carry discovery, cursors and events.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from liftbridge.protocol.subjects import NATS_ACCOUNT_STATISTICS, NATS_MQTT_CHECK

ACK_INBOXES = "_INBOX.>"
"""The default subjects on which NATS clients receive replies."""


@dataclass(frozen=True)
class SubjectPermissions:
    """The subjects that a NATS user may use: those in `allow`, except those in `deny`."""

    allow: Sequence[str]
    deny: Sequence[str] = ()

    def __str__(self) -> str:
        parts = {"allow": self.allow, "deny": self.deny}
        return "{ " + ", ".join(f"{name}: {_quoted(each)}" for name, each in parts.items() if each) + " }"


@dataclass(frozen=True)
class NatsUser:
    """A NATS user. `purpose` is its role and the suffix of its name."""

    purpose: str
    publish: SubjectPermissions
    subscribe: SubjectPermissions


def _quoted(value: str | Sequence[str]) -> str:
    """Quote a value for a NATS configuration file, whose syntax is JSON's without `\\u` escapes."""
    return json.dumps(value, ensure_ascii=False)


def users(namespace: str, subjects: Sequence[str]) -> Sequence[NatsUser]:
    """Return the users for a namespace whose streams record these subjects."""
    internal = f"{namespace}.>"
    return (
        NatsUser(
            "server",
            SubjectPermissions([internal, ACK_INBOXES, NATS_ACCOUNT_STATISTICS, NATS_MQTT_CHECK, *subjects]),
            SubjectPermissions([internal, *subjects]),
        ),
        # NATS treats an empty allow list as allowing everything, so deny everything explicitly.
        NatsUser(
            "publisher",
            SubjectPermissions(subjects or [], [internal] if subjects else [">"]),
            SubjectPermissions([ACK_INBOXES]),
        ),
        NatsUser(
            "reader",
            SubjectPermissions([], [">"]),
            SubjectPermissions(subjects or [], [internal] if subjects else [">"]),
        ),
    )


def nats_config(namespace: str, found: Sequence[NatsUser], passwords: dict[str, str]) -> str:
    """Format the users as a fragment of nats-server configuration."""
    names = {user.purpose: re.sub(r"(?a)\W", "_", f"{namespace}_{user.purpose}_password") for user in found}
    variables = {purpose: f"${name}" for purpose, name in names.items()}
    lines = [
        f"# Users of NATS for the Liftbridge namespace {_quoted(namespace)}.",
        "# Keep these passwords when you replace the rest, after a change of streams.",
        *(f"{names[purpose]}: {json.dumps(password)}" for purpose, password in passwords.items()),
        "",
        "accounts: {",
        *(f"  {line}" for line in account_lines(namespace, found, variables)),
        "}",
    ]
    return "".join(f"{line}\n" for line in lines)


def account_lines(namespace: str, found: Sequence[NatsUser], passwords: Mapping[str, str]) -> list[str]:
    """Format an entry of the block `accounts`. Each password is a quoted text or a variable."""
    lines = [f"{_quoted(namespace)}: {{", "  users: ["]
    for user in found:
        lines += [
            "    {",
            f"      user: {_quoted(f'{namespace}-{user.purpose}')}, password: {passwords[user.purpose]}",
            "      permissions: {",
            f"        publish: {user.publish}",
            f"        subscribe: {user.subscribe}",
            "      }",
            "    }",
        ]
    return [*lines, "  ]", "}"]
