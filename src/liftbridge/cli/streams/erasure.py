"""`liftbridge stream delete-message`.

The status is 0 only if the messages are in no file of any replica, so that a script can rely on it.

Tests: tests/system/server/test_server_erasures.py.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from dataclasses import asdict

from liftbridge.cli.common.deferred import lc
from liftbridge.cli.common.exits import CommandError, Exit
from liftbridge.cli.common.output import Output, plain
from liftbridge.cli.common.session import add_connection, confirm, run
from liftbridge.cli.common.values import whole
from liftbridge.util.quantities import INT64_MAX
from liftbridge.util.words import DEAD_LETTER_HEADER, DEAD_LETTER_SUFFIX

_MAX_NAMED = 10


def add_delete_message(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `delete-message` that follow the name of the stream."""
    parser.epilog = (
        "The offsets stay empty, also in mirrors and later backups. The command names other copies. If a "
        f"replica has not erased them yet, the status is {Exit.NOT_WELL.value}; repeat the command to check."
    )
    parser.add_argument(
        "offset", nargs="+", type=whole(0, INT64_MAX - 1), help="offset of a message; up to 1000"
    )
    parser.add_argument(
        "--partition", "-p", type=whole(0), metavar="N", help="its partition; needed if there are several"
    )
    parser.add_argument("--yes", "-y", action="store_true", help="do not ask, even on a terminal")
    parser.set_defaults(run=_ask_and_erase)
    add_connection(parser)


def _ask_and_erase(options: argparse.Namespace) -> int:
    where = f"stream {plain(options.name)}"
    if options.partition is not None:
        where = f"partition {options.partition} of {where}"
    refusal = confirm(options, f"Erase {_named(sorted(set(options.offset)))} of {where} for good?", "erased")
    return run(options, _erase, short=True) if refusal is None else refusal


async def _erase(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
    done = await client.cluster.delete_message(options.name, options.offset, partition=options.partition)
    letters = await _dead_letters(client, options.name, done)
    if output.as_json:
        output.document(
            {"stream": options.name, **asdict(done), "complete": done.complete, "dead_letters": letters}
        )
    else:
        if done.erased_on:
            where = f"partition {done.partition} of stream {plain(options.name)}"
            output.line(f"{where}: {_named(done.offsets)} erased on {plain(', '.join(done.erased_on))}")
        if done.empty:
            output.line(f"{_named(done.empty)} had no message any more")
        _name_copies(output, options.name, letters)
    if not done.complete:
        left = "; ".join(f"{each.broker} ({each.reason})" for each in done.pending)
        raise CommandError(
            f"nobody can read {_named(done.offsets)} any more, but these servers have still to erase their "
            f"files: {left}. They do so by themselves; repeat the command to check",
            Exit.NOT_WELL,
        )


async def _dead_letters(client: lc.Client, name: str, done: lc.Erasure) -> list[int] | None:
    """Return the offsets of the dead letters of erased jobs. None if they cannot be read."""
    dead, jobs = name + DEAD_LETTER_SUFFIX, {b"%d" % each for each in done.offsets}
    headers = {f"{DEAD_LETTER_HEADER}Partition": b"%d" % done.partition, f"{DEAD_LETTER_HEADER}Offset": None}
    if len(jobs) == 1:
        headers[f"{DEAD_LETTER_HEADER}Offset"] = next(iter(jobs))
    try:
        if dead not in (await client.metadata([dead])).streams:
            return []
        async with client.subscribe(
            dead, 0, start="earliest", stop="latest", headers=headers, resume=True, keep_paused=True
        ) as letters:
            return [
                each.offset async for each in letters if each.headers[f"{DEAD_LETTER_HEADER}Offset"] in jobs
            ]
    except lc.LiftbridgeError:
        return None  # the erasure has succeeded all the same


def _name_copies(output: Output, name: str, letters: Sequence[int] | None) -> None:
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
            f"a dead letter is a copy of a job: erase that in stream "
            f"{plain(name.removesuffix(DEAD_LETTER_SUFFIX))} too"
        )
    output.note(
        "older backups, and streams restored or copied before now, keep their copies; mirrors erase theirs "
        "when they reach this cluster"
    )


def _named(offsets: Sequence[int]) -> str:
    if len(offsets) > _MAX_NAMED:
        return f"{len(offsets)} offsets"
    return f"offset{'s' if len(offsets) > 1 else ''} {', '.join(map(str, offsets))}"
