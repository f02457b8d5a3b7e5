"""Connection flags, and the wrappers that run a command and turn its errors into an exit status."""

from __future__ import annotations

import argparse
import gc
import os
import sys
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager
from typing import TypeAlias

from liftbridge.admin.connection import (
    ConnectionTarget,
    add_flags,
    from_flags,
    resolve_target,
)
from liftbridge.admin.deferred import anyio, lc, trio
from liftbridge.admin.errors import ExitStatus, contains_exception, explain
from liftbridge.admin.formatting import as_json, plain
from liftbridge.cli.common.output import CommandOutput
from liftbridge.cli.common.parsing import argument, integer
from liftbridge.protocol.client_variables import DEFAULT_SERVER

ClientAction: TypeAlias = "Callable[[argparse.Namespace, lc.Client, CommandOutput], Awaitable[None]]"
# Above the number of objects for the messages in flight, which the collector would otherwise scan repeatedly.
_STREAMING_GC_THRESHOLD = 50_000


def completes(action: argparse.Action, kind: str) -> None:
    """Set what the shell completes for an argument: `file`, `stream`, `context` or `broker`.

    A `file` also has its `~` expanded, because shells leave the one in `--file=~/name` as it is.
    """
    action.completes = kind  # type: ignore[attr-defined]
    if kind == "file":
        convert = action.type if callable(action.type) else str
        # The value stays a text, since it may be a URL. An existing path with a literal `~` is kept.
        action.type = argument(
            lambda text: convert(text if os.path.lexists(text) else os.path.expanduser(text))  # noqa: PTH111
        )


def add_json(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--json", action="store_true", help="print JSON, one object per line")


def add_connection(parser: argparse.ArgumentParser) -> None:
    """Add `--json` and the connection flags."""
    add_json(parser)
    group = parser.add_argument_group("connection")
    completes(group.add_argument("--context", metavar="NAME", help="use this saved connection"), "context")
    add_connection_settings(group)


def add_client_action(parser: argparse.ArgumentParser, action: ClientAction) -> None:
    """Add the connection flags, and make the command connect and run `action` on asyncio (see `run`)."""
    add_connection(parser)
    parser.set_defaults(run=lambda options: run(options, action, short=True))


def add_partitions(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--partition",
        "-p",
        type=integer(0),
        action="append",
        default=[],
        metavar="N",
        help="select this partition; may be repeated (default: all)",
    )


def add_yes(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--yes", "-y", action="store_true", help="do not ask for confirmation")


SERVER_HELP = f"gRPC address of a server; may be repeated (default: {DEFAULT_SERVER})"


def add_connection_settings(
    group: argparse._ArgumentGroup, server: str = "--server", text: str = SERVER_HELP
) -> None:
    """Add the flags of `add_flags`, with shell completion for their files."""
    for action in add_flags(group, server, text):
        completes(action, "file")


def target(options: argparse.Namespace, environ: Mapping[str, str]) -> ConnectionTarget:
    """Resolve the connection of a command from its flags and the environment. Raises CommandError."""
    return resolve_target(options.context, from_flags(options), environ)


def connect(
    options: argparse.Namespace, *, retry_forever: bool = False, patience: float = 0.0
) -> AbstractAsyncContextManager[lc.Client]:
    """Connect to the servers that the command's options select. Raises CommandError."""
    retries = {"retry_timeout": float("inf")} if retry_forever else {}
    return target(options, os.environ).connect(patience=patience, **retries)


def run(
    options: argparse.Namespace,
    action: ClientAction,
    *,
    endless: bool = False,
    retry_forever: bool = False,
    short: bool = False,
    streaming: bool = False,
    patience: float = 0.0,
    suggest_status: bool = True,
) -> int:
    """Connect, run `action`, and return the exit status.

    Args:
        endless: the command runs until it is interrupted, so Ctrl-C counts as success.
        retry_forever: subscriptions keep reconnecting however long the servers are unavailable.
        short: the action makes a few requests and uses neither Trio nor threads. It then runs on asyncio,
            because importing Trio would take longer than the rest of the command.
        streaming: the action blocks only in worker threads and in `CommandOutput`, so Ctrl-C can wait for the
            next checkpoint. Otherwise it is raised anywhere, and may skip the exit of an `async with` block.
        patience: for how many seconds to retry while servers refuse connections or are starting.
        suggest_status: an error message may recommend `cluster status`.
    """

    # Garbage collection during imports frees nothing and costs a tenth of a short command's run time.
    gc.disable()

    async def connected(connection: AbstractAsyncContextManager[lc.Client]) -> None:
        async with connection as client:
            if not short:
                gc.freeze()
                gc.enable()
            if streaming:
                gc.set_threshold(_STREAMING_GC_THRESHOLD)
            await action(options, client, CommandOutput(as_json=options.json))

    def start() -> None:
        # This may prompt for a pass phrase, which Ctrl-C could not interrupt inside the event loop.
        connection = connect(options, retry_forever=retry_forever, patience=patience)
        if short:
            anyio.run(connected, connection)
        else:
            trio.run(connected, connection, restrict_keyboard_interrupt_to_checkpoints=streaming)

    try:
        return run_local(options, start, endless=endless, suggest_status=suggest_status)
    finally:
        gc.enable()


def run_local(
    options: argparse.Namespace,
    work: Callable[[], None],
    *,
    endless: bool = False,
    suggest_status: bool = True,
) -> int:
    """Call `work`, report an expected error on standard error, and return the exit status."""
    try:
        work()
    except BaseException as error:
        if contains_exception(error, KeyboardInterrupt):
            return ExitStatus.OK if endless else ExitStatus.INTERRUPTED
        if contains_exception(error, BrokenPipeError):
            return ExitStatus.OK  # the reader of the output has exited
        reason = explain(error, suggest_status=suggest_status)
        if reason is None:
            raise
        return fail(options, *reason)
    return ExitStatus.OK


def will_ask(options: argparse.Namespace) -> bool:
    """Return whether `confirm` asks, which it does only on a terminal."""
    return not (options.yes or options.json) and sys.stdin.isatty() and sys.stderr.isatty()


def confirm(options: argparse.Namespace, question: str, done: str) -> int | None:
    """Ask for confirmation on a terminal, unless --yes was given. Return None to proceed, or an exit status.

    Call this before connecting, because the prompt would block the connection's keepalives.
    """
    if not will_ask(options):
        return None
    sys.stderr.write(f"{question} [y/N] ")
    sys.stderr.flush()
    try:
        answer = sys.stdin.readline()
    except KeyboardInterrupt:
        return ExitStatus.INTERRUPTED
    if answer.strip().lower() in ("y", "yes"):
        return None
    sys.stderr.write(f"Nothing was {done}.\n")
    return ExitStatus.FAILED


def run_confirmed(options: argparse.Namespace, action: ClientAction, question: str | None, done: str) -> int:
    """Ask the user to confirm `question` unless it is None, then connect and run `action` on asyncio."""
    refusal = None if question is None else confirm(options, question, done)
    return run(options, action, short=True) if refusal is None else refusal


def fail(options: argparse.Namespace, status: ExitStatus, text: str) -> int:
    """Print an error on standard error and return `status`."""
    if options.json:
        sys.stderr.write(as_json({"error": text, "exit": int(status)}).decode())
    else:
        sys.stderr.write(f"liftbridge: {plain(text)}\n")
    return status
