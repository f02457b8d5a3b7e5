"""`liftbridge cluster`: commands for operators, which change the brokers of a cluster and the places of
partitions.

The servers decide and act. A command states the desired result and prints what they plan. Long operations
have only started when a command ends, and continue without it. `--wait` waits until they are finished, and
interrupting it stops nothing else.

Two actions can lose acked messages. An unclean election lists the partitions and the replicas that may lack
messages, and asks for confirmation; without a terminal it needs `--yes`. A removal that would lose messages
is refused with the list of the partitions, unless it has `--accept-loss`.
"""

from __future__ import annotations

import argparse
import shlex
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING

from liftbridge.cli.clusters import moves as cluster_moves
from liftbridge.cli.clusters.status import brokers, hint_at_brokers, status_command, wait_until_done
from liftbridge.cli.clusters.upgrade import add_upgrade
from liftbridge.cli.common.deferred import lc
from liftbridge.cli.common.exits import CommandError, Exit
from liftbridge.cli.common.output import Output, counted, note, plain
from liftbridge.cli.common.session import (
    Parser,
    add_call,
    add_connection,
    add_partitions,
    completes,
    confirm,
    fail,
    run,
)
from liftbridge.cli.common.values import argument, check_text, whole

if TYPE_CHECKING:
    from liftbridge.client import BrokerState, BrokerStatus, ElectedLeader, PartitionStatus

_SHOWN = 10  # partitions that a sentence names


def parser() -> argparse.ArgumentParser:
    top = Parser(prog="liftbridge cluster", description="Look at the servers of a cluster and operate them.")
    actions = top.add_subparsers(metavar="ACTION", required=True)

    status = actions.add_parser("status", help="tell whether all is well, and what is not")
    status.add_argument("--wait", action="store_true", help="wait until all is well and nothing moves")
    status.set_defaults(run=status_command)
    add_connection(status)
    add_call(actions.add_parser("brokers", help="list the servers"), brokers)

    drain = actions.add_parser("drain", help="have others lead what a server leads, before it is stopped")
    _add_broker(drain)
    drain.add_argument("--end", action="store_true", help="it may lead again")
    drain.add_argument("--wait", action="store_true", help="wait until it can be stopped")
    add_call(drain, _drain)

    remove = actions.add_parser("remove", help="move what a server has to others, and forget it")
    _add_broker(remove)
    choice = remove.add_mutually_exclusive_group()
    choice.add_argument("--end", action="store_true", help="it stays after all; what has moved has moved")
    choice.add_argument(
        "--accept-loss", action="store_true", help="give up the messages that no running server has"
    )
    remove.add_argument("--wait", action="store_true", help="wait until it is forgotten")
    add_call(remove, _remove)

    rebalance = actions.add_parser("rebalance", help="spread partitions and leaders evenly")
    rebalance.add_argument("--dry-run", action="store_true", help="print the plan, change nothing")
    rebalance.add_argument(
        "--end", action="store_true", help="begin no more moves; those that have begun go on"
    )
    add_call(rebalance, cluster_moves.rebalance)

    elect = actions.add_parser("elect", help="have partitions led by their preferred leaders, or by another")
    _add_elect(elect)
    _add_placing(actions)
    add_upgrade(actions)
    return top


def _add_elect(elect: argparse.ArgumentParser) -> None:
    completes(elect.add_argument("stream", nargs="?", help="name of the stream (default: all)"), "stream")
    add_partitions(elect)
    leader = elect.add_argument(
        "--leader", metavar="SERVER", help="who is to lead from now on (default: the preferred one)"
    )
    completes(leader, "broker")
    elect.add_argument(
        "--unclean",
        action="store_true",
        help="where nobody is left who has everything, let one lead who may lack acked messages",
    )
    elect.add_argument("--yes", "-y", action="store_true", help="do not ask what --unclean may lose")
    elect.set_defaults(run=_elect_command)
    add_connection(elect)


def _add_placing(actions: argparse._SubParsersAction[Parser]) -> None:
    reassign = actions.add_parser("reassign", help="place the replicas of partitions by hand")
    completes(reassign.add_argument("stream", nargs="?", help="name of the stream"), "stream")
    add_partitions(reassign)
    reassign.add_argument(
        "--to", metavar="SERVER[,SERVER...]", type=_servers, help="who is to have them; the first one leads"
    )
    file = reassign.add_argument(
        "--file", metavar="FILE", help="moves as `rebalance --dry-run --json` prints them, - for a pipe"
    )
    completes(file, "file")
    reassign.set_defaults(run=cluster_moves.reassign_command)
    add_connection(reassign)

    replicas = actions.add_parser("replicas", help="change how many replicas a stream has")
    completes(replicas.add_argument("stream", help="name of the stream"), "stream")
    replicas.add_argument("count", type=whole(1), help="how many there are to be of each partition")
    add_call(replicas, cluster_moves.replicas)

    partitions = actions.add_parser("partitions", help="give a stream more partitions")
    completes(partitions.add_argument("stream", help="name of the stream"), "stream")
    partitions.add_argument("count", type=whole(1), help="how many there are to be in all")
    add_call(partitions, cluster_moves.partitions)


def _add_broker(action: argparse.ArgumentParser) -> None:
    broker = action.add_argument("broker", metavar="SERVER", type=argument(check_text), help="its id")
    completes(broker, "broker")


def _servers(text: str) -> tuple[str, ...]:
    names = tuple(name.strip() for name in text.split(","))
    if not all(names) or len(set(names)) < len(names):
        raise argparse.ArgumentTypeError(f"{text!r} are no servers: write ids with commas, each once")
    return names


# -- servers that go -----------------------------------------------------------------------------------


async def _drain(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
    broker, name = options.broker, plain(options.broker)
    with hint_at_brokers():
        await client.cluster.drain(broker, end=options.end)
    if options.end:
        output.result(f"{name} may lead again", {"broker": broker, "state": "active"})
        return
    if not options.wait:
        text = f"{name} is draining: others lead what it leads, as far as they can"
        output.result(text, {"broker": broker, "state": "draining"})
        return
    alone = await _drained(client, broker)
    if alone:
        output.line(
            f"{name} can be stopped, but nobody else has a replica of {_named(alone)}: "
            f"{'it has' if len(alone) == 1 else 'they have'} no leader meanwhile"
        )
    else:
        output.line(f"{name} leads nothing any more and can be stopped")
    left = [{"stream": stream, "partition": partition} for stream, partition in alone]
    output.document({"broker": broker, "state": "draining", "leads": left})


def _named(partitions: Sequence[tuple[str, int]]) -> str:
    """Partitions in a sentence, the first few of many."""
    shown = [f"{plain(stream)}/{partition}" for stream, partition in partitions[:_SHOWN]]
    more = len(partitions) - len(shown)
    return ", ".join(shown) + (f" and {more} more" if more else "")


async def _drained(client: lc.Client, broker: str) -> list[tuple[str, int]]:
    """Wait until a server leads nothing that another could; returns what no other has a replica of."""
    alone: list[tuple[str, int]] = []

    async def look() -> int:
        await _still(client, broker, lc.BrokerState.DRAINING)
        led = [
            (info.name, partition)
            for info in (await client.metadata()).streams.values()
            for partition in info.partitions.values()
            if partition.leader == broker and not partition.paused
        ]
        alone[:] = sorted((name, each.id) for name, each in led if set(each.replicas) == {broker})
        return len(led) - len(alone)

    await wait_until_done(f"draining {plain(broker)}", look)
    return alone


async def _still(client: lc.Client, broker: str, state: BrokerState) -> BrokerStatus | None:
    """A server while it is drained or removed, None when it is forgotten. Raises CommandError when it is not
    any more: somebody has changed his mind."""
    found = (await client.cluster.status()).broker(broker)
    if found is not None and found.state not in (state, lc.BrokerState.FENCED):
        raise CommandError(f"{broker} is {found.state.value} now, as somebody has ended that meanwhile")
    return found


async def _remove(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
    broker, name = options.broker, plain(options.broker)
    with hint_at_brokers():
        given_up = await client.cluster.remove(broker, end=options.end, accept_loss=options.accept_loss)
    for each in given_up:
        note(
            f"partition {each.partition} of stream {each.stream} continues on {each.leader} without the "
            "messages that no running server had; their offsets will be used again"
        )
    await _note_groups_ahead(client, given_up)
    if options.end:
        output.result(f"{name} stays", {"broker": broker, "state": "active"})
        return
    if not options.wait:
        text = f"{name} is being removed; `liftbridge cluster status` tells how far that is"
        output.result(text, {"broker": broker, "state": "removing"})
        return

    reason = ""

    async def look() -> int:
        nonlocal reason
        found = await _still(client, broker, lc.BrokerState.REMOVING)
        if found is not None and found.hindrance != reason:
            reason = found.hindrance
            if reason:
                note(f"{name} cannot be removed yet: {reason}")
        return 0 if found is None else max(1, found.replicas)

    await wait_until_done(f"removing {name}", look)
    output.result(f"{name} is removed and can be stopped", {"broker": broker, "state": "removed"})


async def _note_groups_ahead(client: lc.Client, elected: Sequence[ElectedLeader]) -> None:
    """Name the groups whose positions lie beyond the end of partitions that have lost messages."""
    shortened = {(each.stream, each.partition) for each in elected if each.leader}
    if not shortened:
        return
    try:
        groups = (await client.cluster.groups()).groups
    except lc.RpcError as error:
        note(f"groups that had read the lost messages may skip new ones, and cannot be listed: {error}")
        return
    for name, group in groups.items():
        for each in group.positions:
            ahead = each.position is not None and each.end is not None and each.position > each.end
            if ahead and (each.stream, each.partition) in shortened:
                place = f"--stream {each.stream} --partition {each.partition}"
                note(
                    f"group {name} had read up to offset {each.position} and may skip new messages; stop its "
                    f"members and run `liftbridge group reset {shlex.quote(name)} {place} --to earliest`"
                )


# -- leaders -------------------------------------------------------------------------------------------


def _elect_command(options: argparse.Namespace) -> int:
    if options.partition and options.stream is None:
        return fail(options, Exit.USAGE, "--partition needs the name of a stream")
    if options.unclean:
        if options.stream is None:
            return fail(options, Exit.USAGE, "--unclean needs the name of a stream, as it may lose messages")
        if not options.yes and (status := _agreed(options)) is not None:
            return status
    return run(options, _elect, short=True)


def _agreed(options: argparse.Namespace) -> int | None:
    """Say what may be lost and ask; None to go on, else the exit status."""
    if options.json or not (sys.stdin.isatty() and sys.stderr.isatty()):
        text = "--unclean may lose acked messages, and nobody can be asked here; --yes says that it may"
        return fail(options, Exit.USAGE, text)
    leaderless: list[PartitionStatus] = []

    async def look(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
        await client.stream(options.stream)
        leaderless.extend(
            partition
            for partition in (await client.cluster.status()).troubled
            if partition.stream == options.stream and not partition.leader
            if not options.partition or partition.partition in options.partition
        )

    status = run(options, look, short=True)
    if status:
        return status
    if not leaderless:
        note("every one of these partitions has a leader; nothing was changed")
        return Exit.OK
    for partition in leaderless:
        complete = ", ".join(dict.fromkeys(partition.isr + partition.eligible)) or "nobody"
        sys.stderr.write(
            f"Partition {partition.partition} of stream {plain(partition.stream)} has no leader. "
            f"All acked messages are known to be on: {plain(complete)}.\n"
        )
    question = (
        "Another leader may lack some of them. They are then lost, also when these servers come back.\n"
        "If one of them can be started, start it instead. Elect other leaders?"
    )
    return confirm(options, question, "changed")


async def _elect(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
    with hint_at_brokers():
        found = await client.cluster.elect(
            options.stream or "", options.partition, leader=options.leader or "", unclean=options.unclean
        )
    for each in found:
        output.document(
            {
                "stream": each.stream,
                "partition": each.partition,
                "leader": each.leader or None,
                "refusal": each.refusal or None,
            }
        )
    rows = [(each.stream, each.partition, each.leader or "-", each.refusal or "elected") for each in found]
    nothing = "Every partition is led by whom it should be already."
    output.table(("STREAM", "PARTITION", "LEADER", "RESULT"), rows, nothing)
    if options.unclean:
        await _note_groups_ahead(client, found)
    if refused := sum(bool(each.refusal) for each in found):
        verb = "has" if refused == 1 else "have"
        raise CommandError(f"{counted(refused, 'partition')} {verb} not got the leader that was wanted")
