"""`liftbridge token`: manages the tokens that authenticate clients without certificates.

The tokens are either those of a cluster, or those of a server's token file (`protocol/token_file.py`), for
which no server needs to run. `_file_of` decides, and every change says which of the two it has gone to.

Tests: tests/cli/access/test_cli_token.py, tests/cli/access/test_cli_stored_access.py.
"""

from __future__ import annotations

import argparse
import getpass
import os
import stat
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

from liftbridge.admin.connection import ConnectionTarget, from_flags
from liftbridge.admin.context_file import ConnectionContext
from liftbridge.admin.deferred import anyio, lc
from liftbridge.admin.errors import CommandError, ExitStatus, explain
from liftbridge.admin.token_updates import change_token_file
from liftbridge.admin.values import duration
from liftbridge.cli.common.output import CommandOutput, note
from liftbridge.cli.common.parsing import CommandParser, argument
from liftbridge.cli.common.session import ClientAction, add_connection, completes, run_local, target
from liftbridge.protocol import token_file as tokens
from liftbridge.protocol.client_variables import ENV_PREFIX
from liftbridge.protocol.credentials import read_token
from liftbridge.protocol.token_file import NEVER, TokenEntry, TokenFileError, shown_time
from liftbridge.util.formatting import counted, duration_text

FILE_VARIABLE = "LIFTBRIDGE_TLS_CLIENT_AUTHZ_TOKENS"
DEFAULT_FILE = "tokens"
_RELOAD_NOTE = "a server with this file in tls.client.authz.tokens picks up the change within seconds"

FileAction = Callable[[argparse.Namespace, Path, CommandOutput], None]


def parser() -> argparse.ArgumentParser:
    top = CommandParser(
        prog="liftbridge token",
        description="Manage the tokens of clients without certificates, in a cluster or in a token file.",
    )
    actions = top.add_subparsers(metavar="ACTION", required=True)

    create = actions.add_parser("create", help="create a token for a client and print it once")
    _add_new_token(create)
    create.add_argument(
        "--admin",
        action="store_true",
        help="in a token file, make the client an administrator for as long as this token is valid",
    )
    _add_action(create, _create, _create_in_file)

    _add_action(actions.add_parser("list", help="list the tokens, without their secrets"), _list, _list_file)

    rotate = actions.add_parser("rotate", help="create a token in the cluster, and end the client's others")
    _add_new_token(rotate)
    rotate.add_argument(
        "--grace",
        type=argument(duration),
        default=timedelta(hours=1),
        metavar="DURATION",
        help="for how long the other tokens still work (default: 1h)",
    )
    _add_action(rotate, _rotate, None)

    revoke = actions.add_parser("revoke", help="end the tokens of a client, and the calls that use them")
    revoke.add_argument("name", help="name of the client")
    revoke.add_argument("--id", help="revoke only the token with this id, as shown by `list`")
    _add_action(revoke, _revoke, _revoke_in_file)
    return top


def _add_new_token(action: argparse.ArgumentParser) -> None:
    action.add_argument("name", help="name of the client, as used in its grants")
    action.add_argument(
        "--expires",
        type=argument(duration),
        metavar="DURATION",
        help="lifetime of the token, such as 90d (default: until it is revoked)",
    )
    action.add_argument(
        "--password",
        dest="has_password",
        action="store_true",
        help="store a password instead, read from a prompt or standard input; the client sends NAME:PASSWORD",
    )


def _add_action(
    action: argparse.ArgumentParser, in_cluster: ClientAction, in_file: FileAction | None
) -> None:
    if in_file is not None:
        text = (
            f"use this token file instead of the cluster (default without connection flags: "
            f"${FILE_VARIABLE}, else ./{DEFAULT_FILE} if it exists or if no credentials are configured)"
        )
        completes(action.add_argument("--file", type=Path, metavar="FILE", help=text), "file")
    add_connection(action)

    def do(options: argparse.Namespace) -> None:
        output = CommandOutput(as_json=options.json)

        async def connected() -> None:
            async with options.target.connect() as client:
                await in_cluster(options, client, output)

        path = None if in_file is None else _file_of(options)
        if path is None and getattr(options, "admin", False):
            text = (
                f"--admin needs --file; in a cluster, `liftbridge grant {options.name} admin` gives that role"
            )
            raise CommandError(text, ExitStatus.USAGE)
        try:
            # Prompts come before the connection, whose keepalives they would block.
            options.password = _password() if getattr(options, "has_password", False) else None
            if in_file is not None and path is not None:
                in_file(options, path.absolute(), output)
            else:
                options.target = target(options, os.environ)
                anyio.run(connected)
        except TokenFileError as error:
            raise CommandError(str(error)) from error

    action.set_defaults(run=lambda options: run_local(options, lambda: do(options)))


def _file_of(options: argparse.Namespace) -> Path | None:
    """Return the token file that the command works on, or None for the cluster."""
    names_cluster = options.context is not None or from_flags(options) != ConnectionContext()
    if options.file is not None and names_cluster:
        raise CommandError(
            "--file needs no server; leave out either it or the connection flags", ExitStatus.USAGE
        )
    if options.file is not None or names_cluster:
        return options.file  # type: ignore[no-any-return]
    named = os.environ.get(FILE_VARIABLE)
    # In a server's container, the variable is that server's setting, and its address names the cluster.
    is_implied = not os.environ.get(f"{ENV_PREFIX}SERVER") if named else Path(DEFAULT_FILE).is_file()
    # Only a cluster with authorization stores tokens, and it admits nobody without credentials.
    if not is_implied and target(options, os.environ).has_credentials:
        return None
    return Path(named or DEFAULT_FILE).expanduser()


def _password() -> str:
    if not sys.stdin.isatty():
        return sys.stdin.readline().rstrip("\n")
    password = getpass.getpass("Password: ")
    if getpass.getpass("Again: ") != password:
        raise CommandError("the passwords do not match", ExitStatus.USAGE)
    return password


def _document(
    name: str, token_id: str, expires: float, *, is_password: bool, is_admin: bool
) -> dict[str, object]:
    return {
        "client": name,
        "id": token_id,
        "kind": "password" if is_password else "token",
        "expires": None if expires == NEVER else shown_time(expires),
        "expired": expires <= time.time(),
        "admin": is_admin,
    }


def _print_new(
    output: CommandOutput, document: dict[str, object], secret: str | None, where: str, more: str
) -> None:
    if secret is not None:
        _make_output_private()
    output.document(document | ({"token": secret} if secret else {}))
    if output.as_json:
        return
    if secret is not None:
        output.line(secret)
    until = f"expires at {document['expires']}" if document["expires"] else "never expires"
    note(
        f"the {document['kind']} {document['id']} of client {document['client']} is {where} and {until}{more}"
    )


def _make_output_private() -> None:
    """Keep other users from reading a file that the shell has created for the token."""
    status = os.fstat(1)
    if stat.S_ISREG(status.st_mode) and status.st_uid == os.geteuid() and not status.st_size:
        with suppress(OSError):  # the token is stored, and has to be printed on any file system
            os.fchmod(1, stat.S_IMODE(status.st_mode) & ~stat.S_IRWXO)


def _print_list(
    output: CommandOutput, documents: Sequence[dict[str, object]], sources: Sequence[str] = ()
) -> None:
    rows = []
    for document in documents:
        output.document(document)
        kind = f"{document['kind']}{' (admin)' if document['admin'] else ''}"
        expires = f"{document['expires'] or 'never'}{' (expired)' if document['expired'] else ''}"
        rows.append([document["client"], document["id"], kind, expires])
    for row, source in zip(rows, sources, strict=False):
        row.append(source)
    output.table(("CLIENT", "ID", "KIND", "EXPIRES", *(["STORED IN"] if sources else [])), rows)


# -- in a cluster


def _cluster_document(token: lc.TokenInfo) -> dict[str, object]:
    expires = NEVER if token.expires is None else token.expires.timestamp()
    document = _document(
        token.client, token.id, expires, is_password=token.is_password, is_admin=token.is_admin
    )
    return document | {"servers": token.servers}


async def _create(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    for warning in (await _created(options, client, output)).warnings:
        output.note(warning)


async def _created(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> lc.CreatedToken:
    try:
        created = await client.cluster.create_token(
            options.name, lifetime=options.expires, password=options.password
        )
    except ValueError as error:
        raise CommandError(str(error), ExitStatus.USAGE) from None
    secret = created.token if options.password is None else None
    _print_new(output, _cluster_document(created.info), secret, "stored in the cluster", "")
    return created


async def _rotate(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    """Create a token, and end the others only after it is printed, so that no failure leaves none."""
    name: str = options.name
    grace: timedelta = options.grace
    old = [token for token in (await client.cluster.access()).tokens if token.client == name]
    if not old:
        text = f"client {name!r} has no token; `liftbridge token create` makes its first one"
        raise CommandError(text, ExitStatus.NOT_FOUND)
    if options.expires is None and all(token.expires for token in old):
        text = f"the tokens of client {name} expire, so the new one needs a lifetime, such as --expires 90d"
        raise CommandError(text, ExitStatus.USAGE)
    own = options.target.token
    own_token = read_token(own) if isinstance(own, Path) else own
    created = await _created(options, client, output)
    ended = await client.cluster.revoke_tokens(name, successor=created.info.id, grace=grace)
    output.note(f"its other tokens {f'end within {duration_text(grace)}' if grace else 'are revoked'}")
    if own_token and tokens.id_of(own_token) in (token.id for token in old):
        place = own if isinstance(own, Path) else f"{ENV_PREFIX}TOKEN"
        output.note(f"this command has used one of them; put the new token into {place}")
    if ended.granted_admin:
        output.note(f"the grant `{name} admin` is added, because the old token had that role from a file")
    warnings = dict.fromkeys((*created.warnings, *ended.warnings))
    if ended.warnings and not grace:  # as for `revoke`, since a leaked token may still work somewhere
        raise CommandError("; ".join(("the new token is valid", *warnings)), ExitStatus.UNHEALTHY)
    for warning in warnings:
        output.note(warning)


async def _list(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    access = await client.cluster.access()
    sources = [f"file of {','.join(each.servers)}" if each.servers else "cluster" for each in access.tokens]
    _print_list(output, [_cluster_document(token) for token in access.tokens], sources)
    for warning in access.warnings:
        output.note(warning)


async def _revoke(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    try:
        revoked = await client.cluster.revoke_tokens(options.name, options.id)
    except ValueError as error:
        raise CommandError(str(error), ExitStatus.USAGE) from None
    text = f"{counted(len(revoked.ids), 'token')} of client {options.name} revoked in the cluster"
    output.result(
        text if revoked.ids else f"the tokens of client {options.name} were already revoked",
        {"client": options.name, "revoked": revoked.ids},
    )
    if revoked.warnings:
        raise CommandError("; ".join(revoked.warnings), ExitStatus.UNHEALTHY)


# -- in a file


def _file_document(entry: TokenEntry) -> dict[str, object]:
    return _document(
        entry.name, entry.id, entry.expires, is_password=not entry.digest, is_admin=entry.is_admin
    )


def _create_in_file(options: argparse.Namespace, path: Path, output: CommandOutput) -> None:
    lifetime: timedelta | None = options.expires
    expires = NEVER if lifetime is None else float(int(time.time() + lifetime.total_seconds()))
    secret = None
    try:
        if options.password is not None:
            entry, _ = tokens.with_password(options.name, expires, options.password)
        else:
            entry, secret = tokens.with_token(options.name, expires)
    except ValueError as error:
        raise CommandError(str(error), ExitStatus.USAGE) from None
    entry = replace(entry, is_admin=options.admin)
    change_token_file(path, lambda entries: (*entries, entry))
    document = _file_document(entry) | {"file": str(path)}
    _print_new(output, document, secret, f"added to {path}", f"; {_RELOAD_NOTE}{_cluster_hint(options)}")


def _cluster_hint(options: argparse.Namespace) -> str:
    """Return a remark for a user who has not named the file, and so may have meant the cluster."""
    return "" if options.file else ". The cluster was not used; --context or --server selects one"


def _list_file(options: argparse.Namespace, path: Path, output: CommandOutput) -> None:
    entries = sorted(tokens.read(path), key=lambda entry: entry.name)
    _print_list(output, [_file_document(entry) for entry in entries])
    if output.terminal and not output.as_json and not options.file:
        note(f"these are the tokens in {path}{_cluster_hint(options)}")


def _is_stored(options: argparse.Namespace) -> bool:
    """Return whether the configured cluster answers, and stores a token of the client."""

    async def ask(connection: ConnectionTarget) -> bool:
        async with connection.connect() as client:
            listed = (await client.cluster.access()).tokens
        return any(token.client == options.name and not token.servers for token in listed)

    try:
        connection = target(options, os.environ)
        return connection.has_credentials and anyio.run(ask, connection)
    except Exception as error:  # may be an exception group
        if explain(error) is None:
            raise
        return False  # a token file needs no server


def _revoke_in_file(options: argparse.Namespace, path: Path, output: CommandOutput) -> None:
    if options.file is None and _is_stored(options):
        raise CommandError(
            f"the cluster stores a token of client {options.name}, and there is also {path}, so nothing was "
            "revoked; choose with --context, --server or --file",
            ExitStatus.USAGE,
        )
    removed: list[TokenEntry] = []

    def edit(entries: tuple[TokenEntry, ...]) -> tuple[TokenEntry, ...]:
        removed.extend(
            entry for entry in entries if entry.name == options.name and options.id in (None, entry.id)
        )
        if not removed:
            which = f" with the id {options.id}" if options.id else ""
            text = f"{path} has no token of client {options.name!r}{which}; `liftbridge token list` shows all"
            raise CommandError(text + _cluster_hint(options), ExitStatus.NOT_FOUND)
        return tuple(entry for entry in entries if entry not in removed)

    change_token_file(path, edit)
    count = counted(len(removed), "token")
    output.result(
        f"{count} of client {options.name} removed from {path}; {_RELOAD_NOTE}{_cluster_hint(options)}",
        {"client": options.name, "revoked": [entry.id for entry in removed]},
    )
