"""`liftbridge cluster`: operator commands that manage servers and the placement of partitions.

A command only requests a change and prints the plan; the servers carry it out. Long operations continue after
the command exits. `--wait` waits for them to finish, and interrupting the wait does not cancel them.

Two actions can lose acked messages. An unclean election lists the affected partitions and asks for
confirmation; without a terminal it needs `--yes`. A removal that would lose messages is refused unless
`--accept-loss` is given.
"""

from __future__ import annotations

import argparse
import shlex
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING

from liftbridge.admin.deferred import lc
from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.admin.formatting import plain
from liftbridge.admin.upgrade import describe_upgrade, describe_versions, upgrade_document
from liftbridge.admin.values import check_text
from liftbridge.cli.clusters import moves as cluster_moves
from liftbridge.cli.clusters import setup
from liftbridge.cli.clusters.status import brokers, hint_at_brokers, status_command, wait_until_done
from liftbridge.cli.common.output import CommandOutput, note
from liftbridge.cli.common.parsing import CommandParser, argument, integer
from liftbridge.cli.common.session import (
    add_client_action,
    add_connection,
    add_partitions,
    completes,
    confirm,
    fail,
    run,
)
from liftbridge.util.formatting import counted

if TYPE_CHECKING:
    from liftbridge.client import BrokerState, BrokerStatus, ElectedLeader, PartitionStatus

_MAX_NAMED_PARTITIONS = 10


def parser() -> argparse.ArgumentParser:
    top = CommandParser(
        prog="liftbridge cluster", description="Set up, inspect and operate the servers of a cluster."
    )
    actions = top.add_subparsers(metavar="ACTION", required=True)
    setup.add_actions(actions)

    status = actions.add_parser("status", help="report whether the cluster is healthy, and list its problems")
    status.add_argument(
        "--wait", action="store_true", help="wait until the cluster is healthy and no partition is moving"
    )
    status.set_defaults(run=status_command)
    add_connection(status)
    add_client_action(actions.add_parser("brokers", help="list the servers"), brokers)

    drain = actions.add_parser("drain", help="transfer a server's leaderships to others before stopping it")
    _add_broker(drain)
    drain.add_argument(
        "--end", action="store_true", help="end the drain, so that the server may lead partitions again"
    )
    drain.add_argument("--wait", action="store_true", help="wait until the server can be stopped")
    add_client_action(drain, _drain)

    remove = actions.add_parser("remove", help="move a server's replicas to other servers and remove it")
    _add_broker(remove)
    choice = remove.add_mutually_exclusive_group()
    choice.add_argument(
        "--end", action="store_true", help="cancel the removal; replicas that have moved are not moved back"
    )
    choice.add_argument(
        "--accept-loss", action="store_true", help="accept the loss of messages that no running server has"
    )
    remove.add_argument("--wait", action="store_true", help="wait until the server is removed")
    add_client_action(remove, _remove)

    rebalance = actions.add_parser(
        "rebalance", help="spread partitions and leaders evenly, and replicas over zones"
    )
    rebalance.add_argument("--dry-run", action="store_true", help="print the plan without changing anything")
    rebalance.add_argument(
        "--end", action="store_true", help="start no further moves; moves in progress continue"
    )
    add_client_action(rebalance, cluster_moves.rebalance)

    elect = actions.add_parser(
        "elect", help="transfer leadership to the preferred leaders or to a given server"
    )
    _add_elect(elect)
    _add_placement_actions(actions)
    add_upgrade(actions)
    return top


def _add_elect(elect: argparse.ArgumentParser) -> None:
    completes(elect.add_argument("stream", nargs="?", help="name of the stream (default: all)"), "stream")
    add_partitions(elect)
    leader = elect.add_argument(
        "--leader", metavar="SERVER", help="the new leader (default: the preferred leader)"
    )
    completes(leader, "broker")
    elect.add_argument(
        "--unclean",
        action="store_true",
        help="if no replica with all acked messages is available, elect one that may lack some",
    )
    elect.add_argument("--yes", "-y", action="store_true", help="do not ask for confirmation of --unclean")
    elect.set_defaults(run=_elect_command)
    add_connection(elect)


def _add_placement_actions(actions: argparse._SubParsersAction[CommandParser]) -> None:
    reassign = actions.add_parser("reassign", help="assign the replicas of partitions manually")
    completes(reassign.add_argument("stream", nargs="?", help="name of the stream"), "stream")
    add_partitions(reassign)
    reassign.add_argument(
        "--to",
        metavar="SERVER[,SERVER...]",
        type=_servers,
        help="the servers to hold the replicas; the first becomes the leader",
    )
    file = reassign.add_argument(
        "--file",
        metavar="FILE",
        help="read moves in the format of `rebalance --dry-run --json`; - is standard input",
    )
    completes(file, "file")
    reassign.set_defaults(run=cluster_moves.reassign_command)
    add_connection(reassign)

    replicas = actions.add_parser("replicas", help="change the replication factor of a stream")
    completes(replicas.add_argument("stream", help="name of the stream"), "stream")
    replicas.add_argument("count", type=integer(1), help="number of replicas of each partition")
    add_client_action(replicas, cluster_moves.replicas)

    partitions = actions.add_parser("partitions", help="add partitions to a stream")
    completes(partitions.add_argument("stream", help="name of the stream"), "stream")
    partitions.add_argument("count", type=integer(1), help="new total number of partitions")
    add_client_action(partitions, cluster_moves.partitions)


def _add_broker(action: argparse.ArgumentParser) -> None:
    broker = action.add_argument(
        "broker", metavar="SERVER", type=argument(check_text), help="id of the server"
    )
    completes(broker, "broker")


def _servers(text: str) -> tuple[str, ...]:
    names = tuple(name.strip() for name in text.split(","))
    if not all(names) or len(set(names)) < len(names):
        raise argparse.ArgumentTypeError(
            f"{text!r} is not a list of servers: write distinct ids separated by commas"
        )
    return names


# -- draining and removing-----------------------------------------------------------------------------


async def _drain(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    broker = options.broker
    name = plain(options.broker)
    with hint_at_brokers():
        await client.cluster.drain(broker, end=options.end)
    if options.end:
        output.result(f"{name} may lead again", {"broker": broker, "state": "active"})
        return
    if not options.wait:
        text = f"{name} is draining: its partitions get other leaders where possible"
        output.result(text, {"broker": broker, "state": "draining"})
        return
    alone = await _wait_until_drained(client, broker)
    await _require_majority_without(client, broker)
    if alone:
        output.line(
            f"{name} can be stopped, but nobody else has a replica of {_partition_names(alone)}: "
            f"{'it has' if len(alone) == 1 else 'they have'} no leader meanwhile"
        )
    else:
        output.line(f"{name} leads nothing any more and can be stopped")
    left = [{"stream": stream, "partition": partition} for stream, partition in alone]
    output.document({"broker": broker, "state": "draining", "leads": left})


async def _require_majority_without(client: lc.Client, broker: str) -> None:
    """Raise CommandError if so many voters are down that the majority needs `broker`."""
    voters = [each for each in (await client.cluster.status()).brokers if each.votes]
    others = [each for each in voters if each.id != broker]
    down = sorted(plain(each.id) for each in others if each.state is lc.BrokerState.FENCED)
    if down and 2 * (len(others) - len(down)) <= len(voters):
        raise CommandError(
            f"{plain(broker)} is drained, but the majority needs its vote; start {', '.join(down)} "
            "before you stop it"
        )


def _partition_names(partitions: Sequence[tuple[str, int]]) -> str:
    """List partitions for use in a sentence, abbreviating a long list."""
    shown = [f"{plain(stream)}/{partition}" for stream, partition in partitions[:_MAX_NAMED_PARTITIONS]]
    more = len(partitions) - len(shown)
    return ", ".join(shown) + (f" and {more} more" if more else "")


async def _wait_until_drained(client: lc.Client, broker: str) -> list[tuple[str, int]]:
    """Wait until a server leads only partitions that have no other replica, and return those partitions."""
    alone: list[tuple[str, int]] = []

    async def poll() -> int:
        await _broker_in_state(client, broker, lc.BrokerState.DRAINING)
        led = [
            (info.name, partition)
            for info in (await client.metadata()).streams.values()
            for partition in info.partitions.values()
            if partition.leader == broker and not partition.paused
        ]
        alone[:] = sorted((name, each.id) for name, each in led if set(each.replicas) == {broker})
        return len(led) - len(alone)

    await wait_until_done(f"draining {plain(broker)}", poll)
    return alone


async def _broker_in_state(client: lc.Client, broker: str, state: BrokerState) -> BrokerStatus | None:
    """Return a server's status, or None once it is removed.

    Raises CommandError if the server is neither in `state` nor down: the operation was then cancelled.
    """
    found = (await client.cluster.status()).broker(broker)
    if found is not None and found.state not in (state, lc.BrokerState.FENCED):
        raise CommandError(
            f"{broker} is {found.state.value} now, because the operation was cancelled meanwhile"
        )
    return found


async def _remove(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    broker = options.broker
    name = plain(options.broker)
    with hint_at_brokers():
        given_up = await client.cluster.remove(broker, end=options.end, accept_loss=options.accept_loss)
    for each in given_up:
        note(
            f"partition {each.partition} of stream {each.stream} continues on {each.leader} without the "
            "messages that no running server had; their offsets will be used again"
        )
    await _warn_of_groups_ahead(client, given_up)
    if options.end:
        output.result(f"{name} stays", {"broker": broker, "state": "active"})
        return
    if not options.wait:
        text = f"{name} is being removed; `liftbridge cluster status` shows the progress"
        output.result(text, {"broker": broker, "state": "removing"})
        return

    reason = ""

    async def poll() -> int:
        nonlocal reason
        found = await _broker_in_state(client, broker, lc.BrokerState.REMOVING)
        if found is not None and found.hindrance != reason:
            reason = found.hindrance
            if reason:
                note(f"{name} cannot be removed yet: {reason}")
        return 0 if found is None else max(1, found.replicas)

    await wait_until_done(f"removing {name}", poll)
    output.result(f"{name} is removed and can be stopped", {"broker": broker, "state": "removed"})


async def _warn_of_groups_ahead(client: lc.Client, elected: Sequence[ElectedLeader]) -> None:
    """Warn about groups whose positions are beyond the end of partitions that have lost messages."""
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
        return fail(options, ExitStatus.USAGE, "--partition needs the name of a stream")
    if options.unclean:
        if options.stream is None:
            return fail(
                options, ExitStatus.USAGE, "--unclean needs the name of a stream, as it may lose messages"
            )
        if not options.yes and (status := _confirm_unclean_election(options)) is not None:
            return status
    return run(options, _elect, short=True)


def _confirm_unclean_election(options: argparse.Namespace) -> int | None:
    """Show what an unclean election may lose, and ask. Return None to proceed, or an exit status."""
    if options.json or not (sys.stdin.isatty() and sys.stderr.isatty()):
        text = (
            "--unclean may lose acked messages, and there is no terminal to confirm that; add --yes to "
            "proceed"
        )
        return fail(options, ExitStatus.USAGE, text)
    leaderless: list[PartitionStatus] = []

    async def poll(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
        await client.stream(options.stream)
        leaderless.extend(
            partition
            for partition in (await client.cluster.status()).troubled
            if partition.stream == options.stream and not partition.leader
            if not options.partition or partition.partition in options.partition
        )

    status = run(options, poll, short=True)
    if status:
        return status
    if not leaderless:
        note("every one of these partitions has a leader; nothing was changed")
        return ExitStatus.OK
    for partition in leaderless:
        complete = ", ".join(dict.fromkeys(partition.isr + partition.eligible)) or "nobody"
        sys.stderr.write(
            f"Partition {partition.partition} of stream {plain(partition.stream)} has no leader. "
            f"All acked messages are known to be on: {plain(complete)}.\n"
        )
    question = (
        "Another leader may lack some of them. They are then lost, even if these servers come back.\n"
        "If one of them can be started, start it instead. Elect other leaders?"
    )
    # The answer covers only these partitions, and not those that lose their leaders in the meantime.
    options.partition = [partition.partition for partition in leaderless]
    return confirm(options, question, "changed")


async def _elect(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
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
    nothing = "Every partition already has the requested leader."
    output.table(("STREAM", "PARTITION", "LEADER", "RESULT"), rows, nothing)
    if options.unclean:
        await _warn_of_groups_ahead(client, found)
    if refused := sum(bool(each.refusal) for each in found):
        raise CommandError(f"{counted(refused, 'partition')} did not get the requested leader")


def add_upgrade(actions: argparse._SubParsersAction[CommandParser]) -> None:
    upgrade = actions.add_parser(
        "upgrade", help="finish an upgrade, or hold it so that a rollback stays possible"
    )
    steps = upgrade.add_subparsers(metavar="ACTION", required=True)
    add_client_action(
        steps.add_parser("finish", help="enable the new features now; a rollback is then impossible"), _finish
    )
    add_client_action(steps.add_parser("hold", help="keep a rollback possible until `upgrade finish`"), _hold)


async def _finish(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    upgrade = await client.cluster.finish_upgrade()
    brokers = (await client.cluster.status()).brokers
    if any(broker.feature_level > upgrade.feature_level for broker in brokers):
        # A server of an older release has answered, and means the upgrade to that release.
        raise CommandError(
            "the upgrade cannot be finished while an older release runs on a server; upgrade every server "
            f"first. {describe_versions(brokers)}"
        )
    output.document(upgrade_document(upgrade))
    output.line("The upgrade is finished: all features are on, and a rollback is not possible.")


async def _hold(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    upgrade = await client.cluster.hold_upgrade()
    output.document(upgrade_document(upgrade))
    for line in describe_upgrade(upgrade):
        output.line(line)
