"""The `cluster` actions that place partitions: `rebalance`, `reassign`, `replicas` and `partitions`.

These commands only start the operation, because copying logs takes time; `liftbridge cluster status` shows
the progress. `reassign --file` reads the output of `rebalance --dry-run --json`, so an operator can review
and edit a plan before running it.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from typing import TYPE_CHECKING

from liftbridge.admin.deferred import lc
from liftbridge.admin.errors import ExitStatus
from liftbridge.admin.formatting import plain
from liftbridge.admin.move_file import read_moves
from liftbridge.cli.clusters.status import hint_at_brokers
from liftbridge.cli.common.output import CommandOutput, note
from liftbridge.cli.common.session import fail, run, run_local
from liftbridge.util.formatting import counted

if TYPE_CHECKING:
    from liftbridge.client import Move

_STILL_COUNT = "they count as replicas, and a partition that has no other copy cannot move"


async def rebalance(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    moves = await client.cluster.rebalance(dry_run=options.dry_run, end=options.end)
    if options.end:
        output.result("No further moves will start; moves in progress continue.", {"rebalancing": False})
        return
    down = await _warn_of_down_servers(client, "partitions with a replica there do not move")
    _show_moves(
        output, moves, "Nothing can move." if down else "Nothing has to move.", planned=options.dry_run
    )


async def _warn_of_down_servers(client: lc.Client, effect: str) -> bool:
    """Warn about servers that are down but still hold replicas, and return whether there are any."""
    try:
        status = await client.cluster.status()
    except lc.PermissionDeniedError:
        return False  # a client may be allowed to move partitions but not to read the status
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
        return fail(options, ExitStatus.USAGE, "give either STREAM and --to, or --file")
    moves: list[Move] = []
    if options.file is not None:
        # Read the file before connecting, because a slow pipe would block the connection's keepalives.
        status = run_local(options, lambda: moves.extend(read_moves(options.file)))
        if status:
            return status

    async def reassign(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
        if options.file is None:
            known = (await client.stream(options.stream)).partitions
            numbers = options.partition or sorted(known)
            moves.extend(lc.Move(options.stream, number, options.to) for number in numbers)
        with hint_at_brokers():
            begun = await client.cluster.reassign(moves)
        await _warn_of_down_servers(client, _STILL_COUNT)
        _show_moves(output, begun, "All replicas are there already.")

    return run(options, reassign, short=True)


async def replicas(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    moves = await client.cluster.set_replication_factor(options.stream, options.count)
    await _warn_of_down_servers(client, _STILL_COUNT)
    _show_moves(output, moves, f"Every partition has {options.count} already.")


def _show_moves(output: CommandOutput, moves: Sequence[Move], nothing: str, *, planned: bool = False) -> None:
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
            output.line(f"\n{count} would move; run without --dry-run to start.")
        else:
            output.line(f"\n{count} began to move; `liftbridge cluster status --wait` waits for the end.")


async def partitions(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    await client.cluster.add_partitions(options.stream, options.count)
    output.result(
        f"stream {plain(options.stream)} has {counted(options.count, 'partition')}",
        {"stream": options.stream, "partitions": options.count},
    )
