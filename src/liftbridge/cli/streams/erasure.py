"""`liftbridge stream delete-message`: erases individual messages on all replicas.

The exit status is 0 only if no file of any replica still contains the messages, so scripts can rely on it.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from dataclasses import asdict

from liftbridge.admin.deferred import lc
from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.admin.formatting import plain
from liftbridge.admin.streams.contents import find_dead_letters
from liftbridge.cli.common.output import CommandOutput
from liftbridge.cli.common.parsing import integer
from liftbridge.cli.common.session import add_connection, add_yes, run_confirmed
from liftbridge.protocol.names import DEAD_LETTER_SUFFIX
from liftbridge.util.quantities import INT64_MAX

_MAX_NAMED = 10


def add_delete_message(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `delete-message` that follow the name of the stream."""
    parser.epilog = (
        "The erased offsets stay empty, also in mirrors and later backups. The command lists other copies "
        "that it does not erase. If a replica has not erased the messages yet, the exit status is "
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
    letters = await find_dead_letters(client, options.name, done)
    if output.as_json:
        output.document(
            {"stream": options.name, **asdict(done), "complete": done.complete, "dead_letters": letters}
        )
    else:
        if done.erased_on:
            where = f"partition {done.partition} of stream {plain(options.name)}"
            output.line(
                f"{where}: {_offsets_text(done.offsets)} erased on {plain(', '.join(done.erased_on))}"
            )
        if done.empty:
            output.line(f"{_offsets_text(done.empty)} had no message any more")
        _note_remaining_copies(output, options.name, letters)
    if not done.complete:
        left = "; ".join(f"{each.broker} ({each.reason})" for each in done.pending)
        raise CommandError(
            f"nobody can read {_offsets_text(done.offsets)} any more, but these servers have not "
            f"yet erased the data on disk: {left}. They will do so automatically; repeat the command to "
            "check",
            ExitStatus.UNHEALTHY,
        )


def _note_remaining_copies(output: CommandOutput, name: str, letters: Sequence[int] | None) -> None:
    dead = plain(name + DEAD_LETTER_SUFFIX)
    if letters is None:
        output.note(f"stream {dead} may have dead letters that are copies, and could not be searched")
    elif letters:
        offsets = " ".join(map(str, letters))
        output.note(
            f"dead letters still have a copy: erase them with `liftbridge stream delete-message {dead} "
            f"{offsets}`"
        )
    if name.endswith(DEAD_LETTER_SUFFIX):
        output.note(
            f"a dead letter is a copy of a job: erase the job in stream "
            f"{plain(name.removesuffix(DEAD_LETTER_SUFFIX))} too"
        )
    output.note(
        "older backups, and streams restored or copied before now, keep their copies; mirrors erase theirs "
        "when they reach this cluster"
    )


def _offsets_text(offsets: Sequence[int]) -> str:
    if len(offsets) > _MAX_NAMED:
        return f"{len(offsets)} offsets"
    return f"offset{'s' if len(offsets) > 1 else ''} {', '.join(map(str, offsets))}"
