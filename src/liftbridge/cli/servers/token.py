"""`liftbridge token`: create, list and revoke the tokens by which clients without certificates identify
themselves. It changes the file of the server (`liftbridge.protocol.token_file`); no server is needed."""

from __future__ import annotations

import argparse
import getpass
import os
import sys
import time
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path

from liftbridge.cli.common.exits import CommandError, Exit
from liftbridge.cli.common.output import Output, note
from liftbridge.cli.common.session import Parser, add_json, completes, ending
from liftbridge.cli.common.values import argument, duration
from liftbridge.protocol import token_file as tokens
from liftbridge.protocol.token_file import NEVER, Entry, TokenFileError, shown_time

VARIABLE = "LIFTBRIDGE_TLS_CLIENT_AUTHZ_TOKENS"
DEFAULT_FILE = "tokens"
NOTICED = "a running server notices that within seconds"

Work = Callable[[argparse.Namespace, Path, Output], None]


def parser() -> argparse.ArgumentParser:
    top = Parser(prog="liftbridge token", description="Manage the tokens of clients without certificates.")
    actions = top.add_subparsers(metavar="ACTION", required=True)

    create = actions.add_parser("create", help="make a token for a client, and print it once")
    create.add_argument("name", help="name of the client, as in the policy")
    create.add_argument(
        "--expires",
        type=argument(duration),
        metavar="DURATION",
        help="how long it is valid, such as 90d (default: until it is revoked)",
    )
    create.add_argument(
        "--password",
        action="store_true",
        help="ask for a password instead, or read it from standard input; the client sends NAME:PASSWORD",
    )
    _finish(create, _create)

    _finish(actions.add_parser("list", help="list the entries, without their secrets"), _list)

    revoke = actions.add_parser("revoke", help="remove the tokens of a client")
    revoke.add_argument("name")
    revoke.add_argument("--id", help="only the one that `list` shows with this id")
    _finish(revoke, _revoke)
    return top


def _finish(action: argparse.ArgumentParser, work: Work) -> None:
    add_json(action)
    file = action.add_argument(
        "--file",
        type=Path,
        metavar="FILE",
        help=f"file of the key tls.client.authz.tokens (default: ${VARIABLE}, else `{DEFAULT_FILE}` here)",
    )
    completes(file, "file")

    def run(options: argparse.Namespace) -> int:
        path = Path(options.file or os.environ.get(VARIABLE) or DEFAULT_FILE).absolute()

        def do() -> None:
            try:
                work(options, path, Output(as_json=options.json))
            except TokenFileError as error:
                raise CommandError(str(error)) from error

        return ending(options, do)

    action.set_defaults(run=run)


def _create(options: argparse.Namespace, path: Path, output: Output) -> None:
    lifetime: timedelta | None = options.expires
    expires = NEVER if lifetime is None else float(int(time.time() + lifetime.total_seconds()))
    secret = None
    try:
        if options.password:
            entry, _ = tokens.with_password(options.name, expires, _password())
        else:
            entry, secret = tokens.with_token(options.name, expires)
    except ValueError as error:
        raise CommandError(str(error), Exit.USAGE) from None
    tokens.change(path, lambda entries: (*entries, entry))
    if output.as_json:
        output.document(_document(entry) | {"file": str(path)} | ({"token": secret} if secret else {}))
        return
    if secret is not None:
        output.line(secret)
    until = "never expires" if entry.expires == NEVER else f"expires at {shown_time(entry.expires)}"
    note(f"client {entry.name} is added to {path} and {until}; {NOTICED}")


def _password() -> str:
    if not sys.stdin.isatty():
        return sys.stdin.readline().rstrip("\n")
    password = getpass.getpass("Password: ")
    if getpass.getpass("Again: ") != password:
        raise ValueError("the two passwords are not the same")
    return password


def _document(entry: Entry) -> dict[str, object]:
    return {
        "client": entry.name,
        "id": entry.id,
        "kind": "token" if entry.digest else "password",
        "expires": None if entry.expires == NEVER else shown_time(entry.expires),
        "expired": entry.expires <= time.time(),
    }


def _list(options: argparse.Namespace, path: Path, output: Output) -> None:
    documents = [_document(entry) for entry in sorted(tokens.read(path), key=lambda entry: entry.name)]
    for document in documents:
        output.document(document)
    rows = [
        (
            str(each["client"]),
            str(each["id"]),
            str(each["kind"]),
            f"{each['expires'] or 'never'}{' (expired)' if each['expired'] else ''}",
        )
        for each in documents
    ]
    output.table(("CLIENT", "ID", "KIND", "EXPIRES"), rows)


def _revoke(options: argparse.Namespace, path: Path, output: Output) -> None:
    removed: list[Entry] = []

    def edit(entries: tuple[Entry, ...]) -> tuple[Entry, ...]:
        removed.extend(
            entry for entry in entries if entry.name == options.name and options.id in (None, entry.id)
        )
        if not removed:
            which = f" with the id {options.id}" if options.id else ""
            text = f"{path} has no token of client {options.name!r}{which}; `liftbridge token list` shows all"
            raise CommandError(text, Exit.NOT_FOUND)
        return tuple(entry for entry in entries if entry not in removed)

    tokens.change(path, edit)
    count = f"{len(removed)} token{'s' if len(removed) > 1 else ''}"
    output.result(
        f"{count} of client {options.name} removed from {path}; {NOTICED}",
        {"client": options.name, "revoked": [entry.id for entry in removed]},
    )
