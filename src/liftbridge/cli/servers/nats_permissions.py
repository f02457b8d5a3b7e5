"""`liftbridge nats-permissions`: the users and permissions that a NATS server needs for a namespace.

The output is a part of the configuration of nats-server. It has an account of its own with three users: the
Liftbridge servers, publishers, and readers. Each may do what it needs and nothing else. Only the servers may
use the subjects below `<namespace>.`, where they find each other and keep cursors and events.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import secrets
from collections.abc import Sequence
from dataclasses import dataclass

from liftbridge.cli.common.deferred import lc
from liftbridge.cli.common.exits import CommandError, Exit
from liftbridge.cli.common.output import Output
from liftbridge.cli.common.session import Parser, add_connection, completes, ending, run

ACK_INBOXES = "_INBOX.>"
"""Where the clients of NATS get answers, if they are not told another place."""


@dataclass(frozen=True)
class Rights:
    """What a user may do with subjects: what is in `allow`, except what is in `deny`."""

    allow: Sequence[str]
    deny: Sequence[str] = ()

    def __str__(self) -> str:
        parts = {"allow": self.allow, "deny": self.deny}
        return "{ " + ", ".join(f"{name}: {_quoted(each)}" for name, each in parts.items() if each) + " }"


@dataclass(frozen=True)
class User:
    """A user of NATS. `purpose` names it, and says what it is for."""

    purpose: str
    publish: Rights
    subscribe: Rights


def _quoted(value: str | Sequence[str]) -> str:
    """NATS's configuration files have the strings and lists of JSON, but lack its `\\u` escapes."""
    return json.dumps(value, ensure_ascii=False)


def parser() -> argparse.ArgumentParser:
    top = Parser(
        prog="liftbridge nats-permissions",
        description="Print users and permissions for the configuration of nats-server: for the servers of a "
        "namespace, for publishers to its streams, and for readers.",
    )
    completes(
        top.add_argument(
            "--config", "-c", metavar="FILE", help="configuration of a server, for its namespace"
        ),
        "file",
    )
    top.add_argument(
        "--subject", action="append", default=[], help="of a stream that is not there yet; may be repeated"
    )
    top.add_argument("--offline", action="store_true", help="ask no server for its streams")
    add_connection(top)
    top.set_defaults(run=_run)
    return top


def _run(options: argparse.Namespace) -> int:
    if options.offline:
        return ending(options, lambda: _print(options, options.subject, Output(as_json=options.json)))
    return run(options, _ask, short=True)


async def _ask(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
    streams = (await client.metadata()).streams.values()
    subjects = [
        f"{subject}.{number}" if number else subject
        for stream in streams
        for subject in stream.subjects
        for number in stream.partitions
    ]
    subjects += [f"{each}.0" for stream in streams if len(stream.partitions) > 1 for each in stream.subjects]
    _print(options, [*subjects, *options.subject], output)


def _print(options: argparse.Namespace, subjects: Sequence[str], output: Output) -> None:
    namespace = _namespace(options.config)
    own = f"{namespace}."
    found = users(namespace, sorted({each for each in subjects if not each.startswith(own)}))
    passwords = {user.purpose: secrets.token_urlsafe(24) for user in found}
    if output.as_json:
        for user in found:
            output.document(
                {
                    "account": namespace,
                    "user": f"{namespace}-{user.purpose}",
                    "password": passwords[user.purpose],
                    "publish": {"allow": user.publish.allow, "deny": user.publish.deny},
                    "subscribe": {"allow": user.subscribe.allow, "deny": user.subscribe.deny},
                }
            )
    else:
        output.write(text(namespace, found, passwords).encode())


def _namespace(file: str | None) -> str:
    """The namespace in a server's configuration. Raises CommandError."""
    from liftbridge.broker.config import ConfigError, namespace_of

    try:
        return namespace_of(file, os.environ)
    except ConfigError as error:
        raise CommandError(str(error), Exit.USAGE) from error


def users(namespace: str, subjects: Sequence[str]) -> Sequence[User]:
    """The users of a namespace whose streams record these subjects."""
    internal = f"{namespace}.>"
    return (
        User("server", Rights([internal, ACK_INBOXES, *subjects]), Rights([internal, *subjects])),
        # An empty list would allow everything.
        User("publisher", Rights(subjects or [], [internal] if subjects else [">"]), Rights([ACK_INBOXES])),
        User("reader", Rights([], [">"]), Rights(subjects or [], [internal] if subjects else [">"])),
    )


def text(namespace: str, found: Sequence[User], passwords: dict[str, str]) -> str:
    """The users as a part of the configuration of nats-server."""
    names = {user.purpose: re.sub(r"(?a)\W", "_", f"{namespace}_{user.purpose}_password") for user in found}
    lines = [
        f"# Users of NATS for the Liftbridge namespace {_quoted(namespace)}.",
        "# Keep these passwords when you replace the rest, after a change of streams.",
        *(f"{names[purpose]}: {json.dumps(password)}" for purpose, password in passwords.items()),
        "",
        "accounts: {",
        f"  {_quoted(namespace)}: {{",
        "    users: [",
    ]
    for user in found:
        lines += [
            "      {",
            f"        user: {_quoted(f'{namespace}-{user.purpose}')}, password: ${names[user.purpose]}",
            "        permissions: {",
            f"          publish: {user.publish}",
            f"          subscribe: {user.subscribe}",
            "        }",
            "      }",
        ]
    return "\n".join([*lines, "    ]", "  }", "}", ""])
