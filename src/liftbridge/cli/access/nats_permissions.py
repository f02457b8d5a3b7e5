"""`liftbridge nats-permissions`: prints the NATS users and permissions for a namespace."""

from __future__ import annotations

import argparse
import os
import secrets
from collections.abc import Sequence

from liftbridge.admin.deferred import lc
from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.admin.nats_permissions import nats_config, users
from liftbridge.cli.common.output import CommandOutput
from liftbridge.cli.common.parsing import CommandParser
from liftbridge.cli.common.session import add_connection, completes, run, run_local


def parser() -> argparse.ArgumentParser:
    top = CommandParser(
        prog="liftbridge nats-permissions",
        description="Print nats-server configuration with users and permissions for the Liftbridge servers "
        "of a namespace, for publishers to its streams, and for readers.",
    )
    completes(
        top.add_argument(
            "--config",
            "-c",
            metavar="FILE",
            help="server configuration file from which to read the namespace",
        ),
        "file",
    )
    top.add_argument(
        "--subject",
        action="append",
        default=[],
        help="also allow this subject, for a stream that does not exist yet; may be repeated",
    )
    top.add_argument("--offline", action="store_true", help="do not query a server for its streams")
    add_connection(top)
    top.set_defaults(run=_run)
    return top


def _run(options: argparse.Namespace) -> int:
    if options.offline:
        return run_local(
            options, lambda: _print(options, options.subject, CommandOutput(as_json=options.json))
        )
    return run(options, _ask, short=True)


async def _ask(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    streams = (await client.metadata()).streams.values()
    subjects = [
        f"{subject}.{number}" if number else subject
        for stream in streams
        for subject in stream.subjects
        for number in stream.partitions
    ]
    subjects += [f"{each}.0" for stream in streams if len(stream.partitions) > 1 for each in stream.subjects]
    _print(options, [*subjects, *options.subject], output)


def _print(options: argparse.Namespace, subjects: Sequence[str], output: CommandOutput) -> None:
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
        output.write(nats_config(namespace, found, passwords).encode())


def _namespace(file: str | None) -> str:
    """Return the namespace in a server's configuration. Raises CommandError."""
    from liftbridge.broker.config import ConfigError, namespace_of

    try:
        return namespace_of(file, os.environ)
    except ConfigError as error:
        raise CommandError(str(error), ExitStatus.USAGE) from error
