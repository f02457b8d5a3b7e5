"""`liftbridge token`: manages the tokens that authenticate clients without certificates.

The command edits the server's token file (`liftbridge.protocol.token_file`), so no server needs to run.
"""

from __future__ import annotations

import argparse
import getpass
import os
import sys
import time
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path

from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.admin.values import duration
from liftbridge.cli.common.output import CommandOutput, note
from liftbridge.cli.common.parsing import CommandParser, argument
from liftbridge.cli.common.session import add_json, completes, run_local
from liftbridge.protocol import token_file as tokens
from liftbridge.protocol.token_file import NEVER, TokenEntry, TokenFileError, shown_time
from liftbridge.util.formatting import counted

FILE_VARIABLE = "LIFTBRIDGE_TLS_CLIENT_AUTHZ_TOKENS"
DEFAULT_FILE = "tokens"
_RELOAD_NOTE = "a running server picks up the change within seconds"

TokenAction = Callable[[argparse.Namespace, Path, CommandOutput], None]


def parser() -> argparse.ArgumentParser:
    top = CommandParser(
        prog="liftbridge token", description="Manage the tokens of clients without certificates."
    )
    actions = top.add_subparsers(metavar="ACTION", required=True)

    create = actions.add_parser("create", help="create a token for a client and print it once")
    create.add_argument("name", help="name of the client, as used in the authorization policy")
    create.add_argument(
        "--expires",
        type=argument(duration),
        metavar="DURATION",
        help="lifetime of the token, such as 90d (default: until it is revoked)",
    )
    create.add_argument(
        "--password",
        action="store_true",
        help="store a password instead, read from a prompt or standard input; the client sends NAME:PASSWORD",
    )
    _add_action(create, _create)

    _add_action(actions.add_parser("list", help="list the entries, without their secrets"), _list)

    revoke = actions.add_parser("revoke", help="remove the tokens of a client")
    revoke.add_argument("name", help="name of the client")
    revoke.add_argument("--id", help="revoke only the token with this id, as shown by `list`")
    _add_action(revoke, _revoke)
    return top


def _add_action(action: argparse.ArgumentParser, work: TokenAction) -> None:
    add_json(action)
    file = action.add_argument(
        "--file",
        type=Path,
        default=os.environ.get(FILE_VARIABLE) or DEFAULT_FILE,
        metavar="FILE",
        help=f"the server's tls.client.authz.tokens file (default: ${FILE_VARIABLE}, else ./{DEFAULT_FILE})",
    )
    completes(file, "file")

    def run(options: argparse.Namespace) -> int:
        path = options.file.absolute()

        def do() -> None:
            try:
                work(options, path, CommandOutput(as_json=options.json))
            except TokenFileError as error:
                raise CommandError(str(error)) from error

        return run_local(options, do)

    action.set_defaults(run=run)


def _create(options: argparse.Namespace, path: Path, output: CommandOutput) -> None:
    lifetime: timedelta | None = options.expires
    expires = NEVER if lifetime is None else float(int(time.time() + lifetime.total_seconds()))
    secret = None
    try:
        if options.password:
            entry, _ = tokens.with_password(options.name, expires, _password())
        else:
            entry, secret = tokens.with_token(options.name, expires)
    except ValueError as error:
        raise CommandError(str(error), ExitStatus.USAGE) from None
    tokens.change(path, lambda entries: (*entries, entry))
    if output.as_json:
        output.document(_document(entry) | {"file": str(path)} | ({"token": secret} if secret else {}))
        return
    if secret is not None:
        output.line(secret)
    until = "never expires" if entry.expires == NEVER else f"expires at {shown_time(entry.expires)}"
    note(f"client {entry.name} is added to {path} and {until}; {_RELOAD_NOTE}")


def _password() -> str:
    if not sys.stdin.isatty():
        return sys.stdin.readline().rstrip("\n")
    password = getpass.getpass("Password: ")
    if getpass.getpass("Again: ") != password:
        raise ValueError("the passwords do not match")
    return password


def _document(entry: TokenEntry) -> dict[str, object]:
    return {
        "client": entry.name,
        "id": entry.id,
        "kind": "token" if entry.digest else "password",
        "expires": None if entry.expires == NEVER else shown_time(entry.expires),
        "expired": entry.expires <= time.time(),
    }


def _list(options: argparse.Namespace, path: Path, output: CommandOutput) -> None:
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


def _revoke(options: argparse.Namespace, path: Path, output: CommandOutput) -> None:
    removed: list[TokenEntry] = []

    def edit(entries: tuple[TokenEntry, ...]) -> tuple[TokenEntry, ...]:
        removed.extend(
            entry for entry in entries if entry.name == options.name and options.id in (None, entry.id)
        )
        if not removed:
            which = f" with the id {options.id}" if options.id else ""
            text = f"{path} has no token of client {options.name!r}{which}; `liftbridge token list` shows all"
            raise CommandError(text, ExitStatus.NOT_FOUND)
        return tuple(entry for entry in entries if entry not in removed)

    tokens.change(path, edit)
    count = counted(len(removed), "token")
    output.result(
        f"{count} of client {options.name} removed from {path}; {_RELOAD_NOTE}",
        {"client": options.name, "revoked": [entry.id for entry in removed]},
    )
