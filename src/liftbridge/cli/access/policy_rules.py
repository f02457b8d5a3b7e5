"""`liftbridge policy-rules`: prints the rules that a policy lacks for the existing streams and groups.

It uses only calls that the previous release answers, so that the policy can be completed before an upgrade.
"""

from __future__ import annotations

import argparse
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from liftbridge.admin.deferred import lc
from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.cli.common.output import CommandOutput
from liftbridge.cli.common.parsing import CommandParser
from liftbridge.cli.common.session import add_connection, completes, run
from liftbridge.protocol.names import RESERVED_NAMES

if TYPE_CHECKING:
    from liftbridge.broker.offline.policy_rules import MissingRules


def parser() -> argparse.ArgumentParser:
    top = CommandParser(
        prog="liftbridge policy-rules",
        description="Print the lines that an authorization policy lacks for the subjects of the existing "
        "streams, and for the existing consumer groups and work queues. Review them, and append them to the "
        "policy. The command fails if the policy has a line that can never apply.",
    )
    for name in ("model", "policy"):
        text = f"the servers' tls.client.authz.{name} file"
        flag = top.add_argument(f"--{name}", type=Path, required=name == "policy", metavar="FILE", help=text)
        completes(flag, "file")
    add_connection(top)
    top.set_defaults(run=lambda options: run(options, _print_rules, short=True))
    return top


async def _print_rules(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    rules = _read(options.model, options.policy)
    streams = (await client.metadata()).streams
    groups = await client.cluster.groups()
    if groups.incomplete:
        raise CommandError(
            f"not all groups are known: {groups.incomplete}; try again when `cluster status` is clear",
            ExitStatus.UNAVAILABLE,
        )
    queues = await client.cluster.queues()
    read_by = {
        name: {each.stream for each in group.positions}.union(*(each.streams for each in group.members))
        for name, group in groups.groups.items()
    }
    members = await _connected_members(client, set().union(*read_by.values()) & streams.keys(), output)
    for name, stream in sorted(streams.items()):
        if name not in RESERVED_NAMES:
            is_mirror = stream.mirror is not None
            about = f"stream {name}: the clients that may create {'or promote ' if is_mirror else ''}it"
            partitions = 1 if await _shares_subjects(client, stream) else len(stream.partitions)
            lines = rules.for_stream(name, stream.subjects, partitions=partitions, is_mirror=is_mirror)
            _print(output, about, lines)
    uncertain = "the clients that may read its streams. Remove those that do not use it"
    for name, read in sorted(read_by.items()):
        found = rules.for_group(name, sorted(read), members[name], is_queue=False)
        _print(output, f"group {name!r}: {'its members' if members[name] else uncertain}", found.needed)
        about = f"group {name!r}: other clients that may read its streams. Enable those that use it at times"
        _print(output, about, found.possible, is_needed=False)
    for queue in queues:
        found = rules.for_group(queue.group, [queue.stream], (), is_queue=True)
        _print(output, f"queue {queue.group!r}: {uncertain}", found.needed)
    if rules.idle:
        listed = "; ".join(rules.idle)
        raise CommandError(
            f"{listed}; a server refuses such lines, so correct or remove them", ExitStatus.FAILED
        )


def _read(model: Path | None, policy: Path) -> MissingRules:
    from liftbridge.broker.config import ConfigError
    from liftbridge.broker.offline.policy_rules import MissingRules

    try:
        return MissingRules(model, policy)
    except ConfigError as error:
        raise CommandError(str(error), ExitStatus.USAGE) from error


async def _shares_subjects(client: lc.Client, stream: lc.StreamInfo) -> bool:
    """Return whether the partitions of a stream record its subjects without a number."""
    if len(stream.partitions) == 1 or not any("*" in each or ">" in each for each in stream.subjects):
        return False  # a key comes only from a subject with a wildcard
    described = await client.cluster.streams([stream.name])
    return any(each.settings and each.settings.key_from_subject for each in described.values())


async def _connected_members(
    client: lc.Client, streams: set[str], output: CommandOutput
) -> defaultdict[str, set[str]]:
    """Return the names of the clients that read in each group now, or nothing if some are unknown."""
    members: defaultdict[str, set[str]] = defaultdict(set)
    for stream in sorted(streams):
        readers = await client.cluster.readers(stream)
        if readers.incomplete:
            output.note(
                f"the members of groups are not known, so all readers get rules: {readers.incomplete[0]}"
            )
            return defaultdict(set)
        for subscription in readers.subscriptions:
            if subscription.group and subscription.client:
                members[subscription.group].add(subscription.client)
    return members


def _print(output: CommandOutput, about: str, lines: Sequence[str], *, is_needed: bool = True) -> None:
    if lines:
        text = "\n".join([f"# {about}", *(line if is_needed else f"# {line}" for line in lines)])
        output.result(text, {"about": about, "rules": lines, "needed": is_needed})
