"""`liftbridge cluster rebalance`, `reassign`, `replicas` and `partitions`: the places and numbers of
replicas and partitions.

These commands only start the operation, because copying logs takes time. `liftbridge cluster status` shows
the progress. `reassign --file` reads the output of `rebalance --dry-run --json`, so an operator can review a
plan, change it, and carry it out.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from liftbridge.cli.clusters.status import hint_at_brokers
from liftbridge.cli.common.deferred import lc
from liftbridge.cli.common.exits import CommandError, Exit
from liftbridge.cli.common.output import Output, counted, note, plain
from liftbridge.cli.common.session import ending, fail, run
from liftbridge.util.user_text import TextError, decode

if TYPE_CHECKING:
    from liftbridge.client import Move

_STILL_COUNT = "they count as replicas, and a partition that has no other copy cannot move"


async def rebalance(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
    moves = await client.cluster.rebalance(dry_run=options.dry_run, end=options.end)
    if options.end:
        output.result("No more moves begin; those that have begun go on.", {"rebalancing": False})
        return
    down = await _note_servers_down(client, "partitions with a replica there do not move")
    _show_moves(
        output, moves, "Nothing can move." if down else "Nothing has to move.", planned=options.dry_run
    )


async def _note_servers_down(client: lc.Client, effect: str) -> bool:
    """Name the servers that are down and keep replicas, which no plan replaces. Returns whether any do."""
    try:
        status = await client.cluster.status()
    except lc.PermissionDeniedError:
        return False  # the right to move partitions does not include the status
    down = [each for each in status.brokers if each.state is lc.BrokerState.FENCED and each.replicas]
    for each in down:
        note(
            f"{each.id} is down and has {counted(each.replicas, 'replica')}: {effect}. Start it, or if it is "
            f"gone for good, move them with `liftbridge cluster remove {each.id}`"
        )
    return bool(down)


def reassign_command(options: argparse.Namespace) -> int:
    by_hand = (options.stream, options.to)
    if (None in by_hand) if options.file is None else (by_hand != (None, None) or options.partition):
        return fail(options, Exit.USAGE, "say either STREAM and --to, or --file")
    moves: list[Move] = []
    if options.file is not None:
        # Read before there is a connection, as a pipe may take its time.
        status = ending(options, lambda: moves.extend(moves_in(options.file)))
        if status:
            return status

    async def reassign(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
        if options.file is None:
            known = (await client.stream(options.stream)).partitions
            wanted = options.partition or sorted(known)
            moves.extend(lc.Move(options.stream, number, options.to) for number in wanted)
        with hint_at_brokers():
            begun = await client.cluster.reassign(moves)
        await _note_servers_down(client, _STILL_COUNT)
        _show_moves(output, begun, "All replicas are there already.")

    return run(options, reassign, short=True)


def moves_in(file: str) -> list[Move]:
    """Moves out of a file, an object a line. Raises CommandError."""
    name = "standard input" if file == "-" else file
    try:
        lines = decode(sys.stdin.buffer.read() if file == "-" else Path(file).read_bytes()).split("\n")
    except OSError as error:
        raise CommandError(f"{file}: {error.strerror}; check the path", Exit.USAGE) from error
    except TextError as error:
        raise CommandError(f"{name}: {error}", Exit.USAGE) from error
    moves = []
    for number, line in enumerate(lines, 1):
        if line.strip():
            try:
                moves.append(_move_of(json.loads(line)))
            except (ValueError, KeyError, TypeError, RecursionError) as error:
                text = f"{name}, line {number}: this is no move; {_MOVE_FORM}"
                raise CommandError(text, Exit.USAGE) from error
    if not moves:
        raise CommandError(f"{name}: there are no moves in it; {_MOVE_FORM}", Exit.USAGE)
    return moves


_MOVE_FORM = 'a line is {"stream": "orders", "partition": 0, "replicas": ["s1", "s2"]}'


def _move_of(document: dict[str, object]) -> Move:
    stream, partition, replicas = (document[key] for key in ("stream", "partition", "replicas"))
    if not isinstance(stream, str) or type(partition) is not int or not isinstance(replicas, list):
        raise TypeError
    if not 0 <= partition < 1 << 31 or not replicas or not all(isinstance(each, str) for each in replicas):
        raise ValueError
    return lc.Move(stream, partition, tuple(replicas))


async def replicas(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
    moves = await client.cluster.set_replication_factor(options.stream, options.count)
    await _note_servers_down(client, _STILL_COUNT)
    _show_moves(output, moves, f"Every partition has {options.count} already.")


def _show_moves(output: Output, moves: Sequence[Move], nothing: str, *, planned: bool = False) -> None:
    for move in moves:
        output.document(
            {
                "stream": move.stream,
                "partition": move.partition,
                "replicas": list(move.replicas),
                "before": list(move.before),
            }
        )
    if moves:
        rows = [
            (move.stream, move.partition, ",".join(move.before), ",".join(move.replicas)) for move in moves
        ]
        output.table(("STREAM", "PARTITION", "FROM", "TO"), rows)
    if output.terminal:
        count = counted(len(moves), "partition")
        if not moves:
            output.line(nothing)
        elif planned:
            output.line(f"\n{count} would move; it begins without --dry-run.")
        else:
            output.line(f"\n{count} began to move; `liftbridge cluster status --wait` waits for the end.")


async def partitions(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
    await client.cluster.add_partitions(options.stream, options.count)
    output.result(
        f"stream {plain(options.stream)} has {counted(options.count, 'partition')}",
        {"stream": options.stream, "partitions": options.count},
    )
