"""`liftbridge stream delete-message` and `erase-key`: erase messages on all replicas.

The exit status is 0 only if no file of any replica still contains the messages, so scripts can rely on it.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from dataclasses import asdict

from liftbridge.admin.deferred import lc
from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.admin.formatting import plain
from liftbridge.admin.streams.erasure import ErasureReport, erase_key
from liftbridge.admin.values import raw_bytes
from liftbridge.cli.common.output import CommandOutput
from liftbridge.cli.common.parsing import integer
from liftbridge.cli.common.session import add_connection, add_yes, run_confirmed
from liftbridge.util.quantities import INT64_MAX

_MAX_NAMED = 10


def add_delete_message(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `delete-message` that follow the name of the stream."""
    parser.epilog = (
        "The erased offsets stay empty, and their dead letters are erased too. The command lists the copies "
        "that it cannot reach. If a replica has not erased the messages yet, the exit status is "
        f"{ExitStatus.UNHEALTHY.value}; repeat the command to check."
    )
    parser.add_argument(
        "offset", nargs="+", type=integer(0, INT64_MAX - 1), help="offsets of the messages; at most 1000"
    )
    parser.add_argument(
        "--partition",
        "-p",
        type=integer(0),
        metavar="N",
        help="partition of the messages; required if the stream has several",
    )
    add_yes(parser)
    parser.set_defaults(run=_ask_and_erase)
    add_connection(parser)


def _ask_and_erase(options: argparse.Namespace) -> int:
    where = f"stream {plain(options.name)}"
    if options.partition is not None:
        where = f"partition {options.partition} of {where}"
    question = f"Erase {_offsets_text(sorted(set(options.offset)))} of {where} for good?"
    return run_confirmed(options, _erase, question, "erased")


async def _erase(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    done = await client.cluster.delete_message(options.name, options.offset, partition=options.partition)
    report = ErasureReport(options.name, [done])
    if output.as_json:
        output.document(
            {
                "stream": options.name,
                **asdict(done),
                "complete": report.complete,
                "dead_letters": done.dead_letters or (),
                "notes": report.notes,
            }
        )
    else:
        if done.erased_on:
            where = f"partition {done.partition} of stream {plain(options.name)}"
            output.line(
                f"{where}: {_offsets_text(done.offsets)} erased on {plain(', '.join(done.erased_on))}"
            )
        if done.empty:
            output.line(f"{_offsets_text(done.empty)} had no message any more")
        for note in report.notes:
            output.note(note)
    if not report.complete:
        advice = "They will do so automatically; repeat the command to check"
        if report.needs_repeat:
            advice = "Repeat the command until it succeeds"
        raise CommandError(
            f"the erasure of {_offsets_text(done.offsets)} is recorded, but these servers have not "
            f"yet erased the data on disk: {report.pending}. {advice}",
            ExitStatus.UNHEALTHY,
        )


def add_erase_key(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `erase-key` that follow the name of the stream."""
    parser.epilog = (
        "This includes superseded, expired and purged messages and dead letters, in every partition. If a "
        f"replica may still have one, the exit status is {ExitStatus.UNHEALTHY.value}; repeat the command "
        "until it succeeds."
    )
    parser.add_argument("key", help="the key of the messages")
    add_yes(parser)
    parser.set_defaults(run=_ask_and_erase_key)
    add_connection(parser)


def _ask_and_erase_key(options: argparse.Namespace) -> int:
    question = f"Erase all messages with the key {options.key!r} from stream {plain(options.name)} for good?"
    return run_confirmed(options, _erase_key, question, "erased")


async def _erase_key(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    if not options.key:
        raise CommandError(
            "the key is empty; `delete-message` erases messages without a key", ExitStatus.USAGE
        )
    report = await erase_key(client, options.name, raw_bytes(options.key))
    if output.as_json:
        output.document(
            {
                "stream": report.stream,
                "partitions": list(map(asdict, report.partitions)),
                "has_dead_letters": any(each.dead_letters is not None for each in report.partitions),
                "complete": report.complete,
                "notes": report.notes,
            }
        )
    else:
        if report.complete:
            output.line(report.summary)
        for note in report.notes:
            output.note(note)
    if not report.complete:
        raise CommandError(report.summary, ExitStatus.UNHEALTHY)


def _offsets_text(offsets: Sequence[int]) -> str:
    if len(offsets) > _MAX_NAMED:
        return f"{len(offsets)} offsets"
    return f"offset{'s' if len(offsets) > 1 else ''} {', '.join(map(str, offsets))}"
