"""What the console can change. Each action has the command line that does the same, and a preview where the
cluster can make one.

The page shows the command line while somebody fills in a form, also in a console that may not change
anything.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import asdict, dataclass
from datetime import datetime
from typing import Any

from liftbridge import client as lc
from liftbridge.cli.common.exits import CommandError
from liftbridge.cli.common.values import subject_list
from liftbridge.cli.consumers.group_members import delete_group
from liftbridge.cli.publishing import publish_again
from liftbridge.console import queue_actions as queues
from liftbridge.console.answers import RefusedError
from liftbridge.console.arguments import OFFERED, Arguments, setting, setting_flag
from liftbridge.console.command_line import Command, Flags, flag, switch
from liftbridge.console.findings import counted, subject
from liftbridge.util.quantities import INT64_MAX

Document = dict[str, object]
_SHOWN = 200
"""Moves and partitions of a plan that the page gets; it gets the number of all."""


@dataclass(frozen=True)
class Action:
    """Something that can be changed.

    Attributes:
        command: makes the command line from the arguments, and so checks them.
        run: does it; returns what to tell, with the sentence `done`.
        plan: says what `run` would do, and changes nothing.
        shows: whether the lists of the page change, so that a new look at the cluster is worth waiting for.
    """

    command: Callable[[Arguments], Command]
    run: Callable[[lc.Client, Arguments], Awaitable[Document]]
    plan: Callable[[lc.Client, Arguments], Awaitable[Document]] | None = None
    shows: bool = True


def _partition_flags(given: Arguments) -> Flags:
    return tuple(("--partition", str(number)) for number in given.wholes("partitions"))


# -- streams -------------------------------------------------------------------------------------------


def _create_command(given: Arguments) -> Command:
    name = given.text("name")
    flags = (
        *(("--subject", subject) for subject in _subjects(given) if _subjects(given) != [name]),
        *flag("--partitions", given.whole("partitions", 1, 1), 1),
        *flag("--replication-factor", given.whole("replicas", 1, -1), 1),
        *flag("--group", given.text("group", "")),
        *_setting_flags(given),
    )
    return Command("stream create", (name,), flags)


def _subjects(given: Arguments) -> list[str]:
    return subject_list(given.text("subject", given.text("name")))


def _settings(given: Arguments) -> dict[str, Any]:
    return {name: setting(name, text) for name, text in given.texts("settings").items()}


def _setting_flags(given: Arguments) -> Flags:
    _settings(given)  # raises what is wrong with them
    return tuple(setting_flag(name, text) for name, text in given.texts("settings").items())


async def _create(client: lc.Client, given: Arguments) -> Document:
    name = given.text("name")
    await client.create_stream(
        name,
        _subjects(given),
        partitions=given.whole("partitions", 1, 1),
        replication_factor=given.whole("replicas", 1, -1),
        group=given.text("group", ""),
        **_settings(given),
    )
    return {"done": f"Stream {name} records {', '.join(_subjects(given))}"}


async def _delete(client: lc.Client, given: Arguments) -> Document:
    await client.delete_stream(given.text("name"))
    return {"done": f"Stream {given.text('name')} is deleted"}


async def _pause(client: lc.Client, given: Arguments) -> Document:
    name, partitions = given.text("name"), given.wholes("partitions")
    await client.pause_stream(name, partitions)
    return {"done": f"{subject(name, partitions)} paused"}


async def _resume(client: lc.Client, given: Arguments) -> Document:
    name, partitions = given.text("name"), given.wholes("partitions")
    known = (await client.stream(name)).partitions
    for number in partitions or sorted(known):
        if number in known and known[number].paused:
            # A subscription resumes a partition without a message.
            async with client.subscribe(name, number, start="new", resume=True):
                pass
    return {"done": f"{subject(name, partitions)} resumed"}


async def _readonly(client: lc.Client, given: Arguments) -> Document:
    name, partitions, off = given.text("name"), given.wholes("partitions"), given.switch("off")
    await client.set_readonly(name, partitions, readonly=not off)
    return {"done": f"{subject(name, partitions)} {'writable' if off else 'read-only'}"}


def _readonly_command(given: Arguments) -> Command:
    flags = _partition_flags(given) + switch("--off", given.switch("off"))
    return Command("stream readonly", (given.text("name"),), flags)


async def _add_partitions(client: lc.Client, given: Arguments) -> Document:
    name, count = given.text("name"), given.whole("partitions", least=1)
    await client.cluster.add_partitions(name, count)
    return {"done": f"Stream {name} has {counted(count, 'partition')}"}


async def _replicas(client: lc.Client, given: Arguments) -> Document:
    name, count = given.text("name"), given.whole("replicas", least=1)
    moves = await client.cluster.set_replication_factor(name, count)
    return {"done": f"{counted(len(moves), 'partition')} of {name} began to change"}


def _edit_command(given: Arguments) -> Command:
    reset = tuple(("--reset", name.replace("_", "-")) for name in _reset_settings(given))
    flags = _setting_flags(given) + reset
    if not flags:
        raise RefusedError(400, "nothing is changed yet")
    return Command("stream edit", (given.text("name"),), flags)


def _reset_settings(given: Arguments) -> list[str]:
    """The settings that are to follow the server's configuration again."""
    names = sorted(given.texts("reset"))
    for name in names:
        if name not in OFFERED:
            raise RefusedError(400, f"streams have no setting {name[:60]!r}")
    return names


async def _edit(client: lc.Client, given: Arguments) -> Document:
    name = given.text("name")
    await client.cluster.edit_stream(name, **_settings(given), reset=_reset_settings(given))
    return {"done": f"The settings of {name} are changed"}


def _purge_command(given: Arguments) -> Command:
    if given.switch("everything"):
        limit = switch("--all")
    else:
        _purge_limit(given)
        limit = flag("--before", given.text("before"))
    return Command("stream purge", (given.text("name"),), _partition_flags(given) + limit + switch("--yes"))


def _purge_limit(given: Arguments) -> int | datetime:
    limit = given.position("before")
    if not isinstance(limit, (int, datetime)):
        raise RefusedError(400, "before is neither an offset nor a time")
    return limit


async def _purged(client: lc.Client, given: Arguments, *, dry_run: bool = True) -> Document:
    limit = None if given.switch("everything") else _purge_limit(given)
    found = await client.cluster.purge_stream(
        given.text("name"),
        before_offset=limit if isinstance(limit, int) else None,
        before_time=limit if isinstance(limit, datetime) else None,
        everything=given.switch("everything"),
        partitions=given.wholes("partitions"),
        dry_run=dry_run,
    )
    return {"removed": sum(each.removed for each in found), "partitions": len(found)}


async def _purge(client: lc.Client, given: Arguments) -> Document:
    found = await _purged(client, given, dry_run=False)
    return {"done": f"{found['removed']:,} messages of {given.text('name')} are removed", **found}


# -- messages ------------------------------------------------------------------------------------------


def _publish_command(given: Arguments) -> Command:
    key, partition = given.text("key", ""), given.whole("partition", -1, -1)
    flags = (
        *switch("--stream"),
        *flag("--key", key),
        *(("--header", f"{name}={value}") for name, value in given.texts("headers").items()),
        *flag("--partition", partition, -1),
        *flag("--partitioner", "key" if key and partition < 0 else ""),
    )
    return Command("publish", (given.text("stream"), given.text("value", "")), flags)


async def _publish(client: lc.Client, given: Arguments) -> Document:
    stream, key = given.text("stream"), given.text("key", "")
    partition = given.whole("partition", -1, -1)
    ack = await client.publish(
        stream,
        given.text("value", "").encode(),
        key=key.encode(),
        headers={name: value.encode() for name, value in given.texts("headers").items()},
        partition=partition if partition >= 0 else None,
        partitioner=lc.by_key if key and partition < 0 else None,
    )
    assert ack is not None, "the ack policy asks for one"
    return {
        "done": f"Stored in partition {ack.partition} of {stream} at offset {ack.offset}",
        "partition": ack.partition,
        "offset": ack.offset,
        "time": ack.reception_timestamp / 1e6,
        "took": max(0, ack.commit_timestamp - ack.reception_timestamp) / 1e6,
    }


def _again_command(given: Arguments) -> Command:
    flags = (
        ("--partition", str(given.whole("partition"))),
        *flag("--to", given.text("to", "")),
        *switch("--no-ttl", given.switch("no_ttl")),
    )
    return Command(
        "stream publish-again", (given.text("name"), str(given.whole("offset", most=INT64_MAX))), flags
    )


async def _prepared(client: lc.Client, given: Arguments) -> publish_again.Again:
    place = given.text("name"), given.whole("partition"), given.whole("offset", most=INT64_MAX)
    try:
        return await publish_again.prepare(
            client, *place, given.text("to", ""), no_ttl=given.switch("no_ttl")
        )
    except CommandError as error:
        raise RefusedError(404, str(error)) from error


async def _again_plan(client: lc.Client, given: Arguments) -> Document:
    again = await _prepared(client, given)
    return {
        "stream": again.stream,
        "partition": again.partition,
        "subject": again.subject,
        "left_out": again.left_out,
        "ttl": None if again.ttl is None else again.ttl.decode(errors="replace"),
        "job": None if again.job is None else again.job._asdict(),
    }


async def _again(client: lc.Client, given: Arguments) -> Document:
    again = await _prepared(client, given)
    if (job := again.job) is not None:
        try:
            outcome = await publish_again.retry(client, job)
        except CommandError as error:
            raise RefusedError(409, str(error)) from error
        place = {"stream": job.stream, "partition": job.partition, "offset": job.offset}
        return {"done": outcome[0].upper() + outcome[1:], **place}
    ack = await publish_again.publish(client, again)
    done = f"Stored in {publish_again.place_of(ack)}"
    return {"done": done, "stream": ack.stream, "partition": ack.partition, "offset": ack.offset}


# -- groups --------------------------------------------------------------------------------------------


def _reset_command(given: Arguments) -> Command:
    given.position("to")  # raises what is wrong with it
    flags = flag("--to", given.text("to")) + flag("--stream", given.text("stream", ""))
    return Command("group reset", (given.text("group"),), flags)


async def _changed_positions(client: lc.Client, given: Arguments, *, dry_run: bool = True) -> Document:
    to = given.position("to")
    changed = await client.cluster.reset_group(
        given.text("group"),
        "latest" if isinstance(to, str) and to != "earliest" else to,
        stream=given.text("stream", ""),
        dry_run=dry_run,
    )
    return {"count": len(changed), "positions": [asdict(each) for each in changed[:_SHOWN]]}


async def _reset(client: lc.Client, given: Arguments) -> Document:
    found = await _changed_positions(client, given, dry_run=False)
    return {"done": f"Group {given.text('group')} continues at its new positions", **found}


async def _delete_group(client: lc.Client, given: Arguments) -> Document:
    name = given.text("group")
    if not await delete_group(client, name):
        raise RefusedError(404, f"there is no group {name!r}", "It may have been deleted meanwhile.")
    return {"done": f"Group {name} is deleted"}


# -- servers -------------------------------------------------------------------------------------------


def _server_command(action: str) -> Callable[[Arguments], Command]:
    return lambda given: Command(action, (given.text("server"),), switch("--end", given.switch("end")))


async def _drain(client: lc.Client, given: Arguments) -> Document:
    server, end = given.text("server"), given.switch("end")
    await client.cluster.drain(server, end=end)
    return {"done": f"{server} may lead again" if end else f"{server} hands its leaderships to others"}


async def _remove(client: lc.Client, given: Arguments) -> Document:
    server, end = given.text("server"), given.switch("end")
    await client.cluster.remove(server, end=end)
    return {"done": f"{server} stays" if end else f"The replicas of {server} began to move"}


async def _rebalance(client: lc.Client, given: Arguments) -> Document:
    moves = await client.cluster.rebalance(end=given.switch("end"))
    if given.switch("end"):
        return {"done": "No more moves begin"}
    return {"done": f"{counted(len(moves), 'partition')} began to move" if moves else "Nothing has to move"}


async def _rebalance_plan(client: lc.Client, given: Arguments) -> Document:
    if given.switch("end"):
        return {}
    moves = await client.cluster.rebalance(dry_run=True)
    shown = [
        {"stream": move.stream, "partition": move.partition, "before": move.before, "after": move.replicas}
        for move in moves[:_SHOWN]
    ]
    return {"count": len(moves), "moves": shown}


def _elect_command(given: Arguments) -> Command:
    leader = flag("--leader", given.text("leader", ""))
    if stream := given.text("stream", ""):
        return Command("cluster elect", (stream,), _partition_flags(given) + leader)
    return Command("cluster elect", (), leader)


async def _elect(client: lc.Client, given: Arguments) -> Document:
    stream = given.text("stream", "")
    partitions = given.wholes("partitions") if stream else ()
    found = await client.cluster.elect(stream, partitions, leader=given.text("leader", ""))
    refused = [each for each in found if each.refusal]
    if refused:
        first = refused[0]
        raise RefusedError(
            409,
            f"{counted(len(refused), 'partition')} kept the old leader: {first.stream}/{first.partition}: "
            f"{first.refusal}",
        )
    changed = f"{counted(len(found), 'partition')} got another leader"
    return {"done": changed if found else "All leaders are right already"}


def _named(action: str) -> Callable[[Arguments], Command]:
    """A command on a stream or some of its partitions."""
    return lambda given: Command(action, (given.text("name"),), _partition_flags(given))


def _counting(action: str, name: str) -> Callable[[Arguments], Command]:
    return lambda given: Command(action, (given.text("name"), str(given.whole(name, least=1))))


ACTIONS: dict[str, Action] = {
    "create-stream": Action(_create_command, _create),
    "delete-stream": Action(
        lambda given: Command("stream delete", (given.text("name"),), switch("--yes")), _delete
    ),
    "edit-stream": Action(_edit_command, _edit),
    "purge-stream": Action(_purge_command, _purge, _purged),
    "pause-stream": Action(_named("stream pause"), _pause),
    "resume-stream": Action(_named("stream resume"), _resume),
    "readonly-stream": Action(_readonly_command, _readonly),
    "add-partitions": Action(_counting("cluster partitions", "partitions"), _add_partitions),
    "set-replicas": Action(_counting("cluster replicas", "replicas"), _replicas),
    "publish": Action(_publish_command, _publish, shows=False),
    "publish-again": Action(_again_command, _again, _again_plan, shows=False),
    "reset-group": Action(_reset_command, _reset, _changed_positions),
    "delete-group": Action(lambda given: Command("group delete", (given.text("group"),)), _delete_group),
    "retry-queue": Action(queues.command("queue retry"), queues.retry_dead_jobs, shows=False),
    "purge-queue": Action(queues.command("queue purge", queues.purge_flags), queues.purge),
    "retry-job": Action(queues.command("queue retry", queues.job_flags), queues.retry_job, shows=False),
    "drop-job": Action(queues.command("queue drop", queues.job_flags), queues.drop_job, shows=False),
    "pause-queue": Action(queues.command("queue pause"), queues.pause, shows=False),
    "resume-queue": Action(queues.command("queue resume"), queues.resume, shows=False),
    "drain": Action(_server_command("cluster drain"), _drain),
    "remove": Action(_server_command("cluster remove"), _remove),
    "rebalance": Action(
        lambda given: Command("cluster rebalance", (), switch("--end", given.switch("end"))),
        _rebalance,
        _rebalance_plan,
    ),
    "elect": Action(_elect_command, _elect),
}
"""By the name in the URL."""
