"""`liftbridge context`: saves, lists, shows, selects and deletes named connections."""

from __future__ import annotations

import argparse
import os
from collections.abc import Callable
from dataclasses import asdict, replace
from pathlib import Path

from liftbridge.admin import context_file
from liftbridge.admin.connection import DEFAULT_TIMEOUT, from_flags
from liftbridge.admin.context_file import ConnectionContext, SavedConnectionContexts
from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.admin.formatting import plain
from liftbridge.cli.common.output import CommandOutput
from liftbridge.cli.common.parsing import CommandParser
from liftbridge.cli.common.session import add_connection_settings, add_json, completes, run_local
from liftbridge.protocol.client_variables import DEFAULT_SERVER, ENV_PREFIX

ContextAction = Callable[[argparse.Namespace, Path | None, SavedConnectionContexts, CommandOutput], None]


def parser() -> argparse.ArgumentParser:
    top = CommandParser(
        prog="liftbridge context", description="Save and select named connections (contexts)."
    )
    actions = top.add_subparsers(metavar="ACTION", required=True)

    save = actions.add_parser("save", help="create or replace a context")
    _add_name(save, new=True)
    save.add_argument(
        "--use",
        action="store_true",
        help="make it the current context; the first context always becomes current",
    )
    add_connection_settings(save.add_argument_group("connection"))
    _add_action(save, _save)

    _add_action(actions.add_parser("list", help="list the contexts"), _list)

    show = actions.add_parser("show", help="show a context")
    _add_name(show, optional=True)
    _add_action(show, _show)

    use = actions.add_parser("use", help="select the context that commands use by default")
    which = use.add_mutually_exclusive_group(required=True)
    completes(which.add_argument("name", nargs="?", metavar="NAME", help="name of the context"), "context")
    which.add_argument("--none", action="store_true", help="use no context")
    _add_action(use, _use)

    delete = actions.add_parser("delete", help="delete a context")
    _add_name(delete)
    _add_action(delete, _delete)
    return top


def _add_name(action: argparse.ArgumentParser, *, new: bool = False, optional: bool = False) -> None:
    text = "name of the context" + (" (default: the current one)" if optional else "")
    name = action.add_argument("name", nargs="?" if optional else None, help=text)
    if not new:
        completes(name, "context")


def _add_action(action: argparse.ArgumentParser, work: ContextAction) -> None:
    add_json(action)

    def run(options: argparse.Namespace) -> int:
        def do() -> None:
            file = context_file.path(os.environ)
            work(options, file, context_file.load(file), CommandOutput(as_json=options.json))

        return run_local(options, do)

    action.set_defaults(run=run)


def _save(
    options: argparse.Namespace, file: Path | None, known: SavedConnectionContexts, output: CommandOutput
) -> None:
    name = context_file.check_name(options.name)
    context = from_flags(options)
    # Store absolute paths, because the context will be used from other directories.
    context = replace(
        context,
        ca=_absolute(context.ca),
        certificate=_absolute(context.certificate),
        key=_absolute(context.key),
        token_file=_absolute(context.token_file),
    )
    if context.key and not context.certificate:
        raise CommandError("--tls-key requires --tls-cert; give both", ExitStatus.USAGE)
    known.contexts[name] = context
    if options.use or len(known.contexts) == 1:
        known.current = name
    context_file.save(file, known)
    used = (
        ", which is used from now on"
        if known.current == name
        else f"; `liftbridge context use {name}` uses it"
    )
    output.result(f"context {name} is saved{used}", {"context": name, "current": known.current == name})


def _absolute(path: str | None) -> str | None:
    return str(Path(path).absolute()) if path else None


def _list(
    options: argparse.Namespace, file: Path | None, known: SavedConnectionContexts, output: CommandOutput
) -> None:
    rows = []
    for name, context in sorted(known.contexts.items()):
        output.document(_document(name, context, known))
        servers = ",".join(context.servers) or DEFAULT_SERVER
        used = "in use" if name == known.current else "-"
        rows.append((name, servers, "tls" if _tls(context) else "plain", used))
    nothing = "There are no contexts; `liftbridge context save NAME --server HOST:PORT` creates one."
    output.table(("CONTEXT", "SERVERS", "TRANSPORT", "USED"), rows, nothing)


def _tls(context: ConnectionContext) -> bool:
    return context.tls if context.tls is not None else any((context.ca, context.certificate, context.key))


def _document(name: str, context: ConnectionContext, known: SavedConnectionContexts) -> dict[str, object]:
    settings = {key: value for key, value in asdict(context).items() if value is not None}
    return {"context": name, "current": name == known.current, **settings}


def _show(
    options: argparse.Namespace, file: Path | None, known: SavedConnectionContexts, output: CommandOutput
) -> None:
    name = options.name or os.environ.get(ENV_PREFIX + "CONTEXT") or known.current
    if name is None:
        text = f"no context is in use; commands connect to {DEFAULT_SERVER}"
        raise CommandError(text, ExitStatus.NOT_FOUND)
    context = known.get(name)
    output.document(_document(name, context, known))
    for label, value in (
        ("context", name),
        ("in use", "yes" if name == known.current else "no"),
        ("servers", ", ".join(context.servers) or DEFAULT_SERVER),
        ("tls", "yes" if _tls(context) else "no"),
        ("ca", context.ca or ("the system's" if _tls(context) else "-")),
        ("certificate", context.certificate or "-"),
        ("key", context.key or "-"),
        ("token file", context.token_file or "-"),
        ("timeout", f"{context.timeout or DEFAULT_TIMEOUT:g} s"),
        ("file", str(file)),
    ):
        output.line(f"{label:<12} {plain(value)}")


def _use(
    options: argparse.Namespace, file: Path | None, known: SavedConnectionContexts, output: CommandOutput
) -> None:
    if not options.none:
        known.get(options.name)
    known.current = None if options.none else options.name
    context_file.save(file, known)
    text = "no context is used from now on" if options.none else f"context {options.name} is used from now on"
    output.result(text, {"context": known.current})


def _delete(
    options: argparse.Namespace, file: Path | None, known: SavedConnectionContexts, output: CommandOutput
) -> None:
    known.get(options.name)
    del known.contexts[options.name]
    if known.current == options.name:
        known.current = None
    context_file.save(file, known)
    output.result(f"context {options.name} is deleted", {"context": options.name, "deleted": True})
