"""The changes that the console can make, each with its equivalent command line.

The page displays the command line while the user fills in a form, even if the console is read-only. If a
dialog also shows what the change would do, the action only makes a plan, and the plan is carried out
(`plans.py`).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from liftbridge import client as lc
from liftbridge.admin.command_line import CommandLine, Flags, flag, switch
from liftbridge.admin.errors import CommandError
from liftbridge.admin.publishing import republish
from liftbridge.admin.reading.subscriptions import resume_partitions
from liftbridge.admin.streams import removal
from liftbridge.admin.streams.contents import fetch_contents, partitions_of, sum_messages
from liftbridge.admin.streams.creation import describe_raised_values
from liftbridge.admin.streams.erasure import erase_key
from liftbridge.admin.values import after_offset, subject_list
from liftbridge.console import queue_actions as queues
from liftbridge.console.arguments import OFFERED_SETTINGS, ActionArguments, setting, setting_flag
from liftbridge.console.message_model import uncovered_documents
from liftbridge.console.plans import ActionPlan, Document
from liftbridge.console.responses import ApiError
from liftbridge.console.wording import counted, sentence_start
from liftbridge.util.quantities import INT64_MAX

_MAX_PLAN_ROWS = 200
"""The maximum number of partition moves or group positions that the preview of an action lists."""


@dataclass(frozen=True)
class ConsoleAction:
    """A change that users can make through the console.

    Attributes:
        command: validates the arguments and builds the equivalent command line.
        run: makes the change, and returns a result whose `done` field is a sentence for the user.
        plan: instead of `run`, finds out what the change would do, without changing anything.
        refreshes: whether to poll the cluster again before responding, so that the page shows the change.
    """

    command: Callable[[ActionArguments], CommandLine]
    run: Callable[[lc.Client, ActionArguments], Awaitable[Document]] | None = None
    plan: Callable[[lc.Client, ActionArguments], Awaitable[ActionPlan]] | None = None
    refreshes: bool = True


def _partition_flags(given: ActionArguments) -> Flags:
    return tuple(("--partition", str(number)) for number in given.integers("partitions"))


# -- streams -------------------------------------------------------------------------------------------


def _create_command(given: ActionArguments) -> CommandLine:
    name = given.text("name")
    flags = (
        *(("--subject", subject) for subject in _subjects(given) if _subjects(given) != [name]),
        *flag("--partitions", given.integer("partitions", 1, 1), 1),
        *flag("--replication-factor", given.integer("replicas", 0, -1), 0),
        *flag("--group", given.text("group", "")),
        *_setting_flags(given),
    )
    return CommandLine("stream create", (name,), flags)


def _subjects(given: ActionArguments) -> list[str]:
    return subject_list(given.text("subject", given.text("name")))


def _settings(given: ActionArguments) -> dict[str, Any]:
    return {name: setting(name, text) for name, text in given.texts("settings").items()}


def _setting_flags(given: ActionArguments) -> Flags:
    _settings(given)  # validates the settings
    return tuple(setting_flag(name, text) for name, text in given.texts("settings").items())


async def _create(client: lc.Client, given: ActionArguments) -> Document:
    name = given.text("name")
    replicas = given.integer("replicas", 0, -1)
    settings = _settings(given)
    await client.create_stream(
        name,
        _subjects(given),
        partitions=given.integer("partitions", 1, 1),
        replication_factor=replicas,
        group=given.text("group", ""),
        **settings,
    )
    done = f"Stream {name} records {', '.join(_subjects(given))}"
    with suppress(lc.LiftbridgeError):  # the stream exists now, even if the login may not describe it
        done += f", with {counted(len((await client.stream(name)).partitions[0].replicas), 'replica')}"
    note = await describe_raised_values(client, name, replicas, settings.get("min_isr"))
    return {"done": done, "warnings": [note]} if note else {"done": done}


async def _plan_deletion(client: lc.Client, given: ActionArguments) -> ActionPlan:
    name = given.text("name")

    async def count() -> tuple[int, int | None]:
        info = await client.stream(name)
        partitions = partitions_of(info, await fetch_contents(client, [name]) or {})
        return info.creation_timestamp, sum_messages(each.total for each in partitions).messages

    created, shown = await count()

    async def delete() -> Document:
        created_now, now = await count()
        if created_now != created or (
            shown is not None and (now is None or removal.has_outgrown(shown, now))
        ):
            raise removal.PlanOutdatedError("the stream has other messages than were shown")
        await client.delete_stream(name)
        return {"done": f"Stream {name} is deleted"}

    return ActionPlan({"messages": shown}, delete)


async def _pause(client: lc.Client, given: ActionArguments) -> Document:
    name = given.text("name")
    partitions = given.integers("partitions")
    await client.pause_stream(name, partitions)
    return {"done": f"{sentence_start(name, partitions)} paused"}


async def _resume(client: lc.Client, given: ActionArguments) -> Document:
    name = given.text("name")
    partitions = given.integers("partitions")
    known = (await client.stream(name)).partitions
    paused = [number for number in partitions or sorted(known) if number in known and known[number].paused]
    await resume_partitions(client, name, paused)
    return {"done": f"{sentence_start(name, partitions)} resumed"}


async def _readonly(client: lc.Client, given: ActionArguments) -> Document:
    name = given.text("name")
    partitions = given.integers("partitions")
    off = given.switch("off")
    await client.set_readonly(name, partitions, readonly=not off)
    return {"done": f"{sentence_start(name, partitions)} {'writable' if off else 'read-only'}"}


def _readonly_command(given: ActionArguments) -> CommandLine:
    flags = _partition_flags(given) + switch("--off", given.switch("off"))
    return CommandLine("stream readonly", (given.text("name"),), flags)


async def _add_partitions(client: lc.Client, given: ActionArguments) -> Document:
    name = given.text("name")
    count = given.integer("partitions", minimum=1)
    await client.cluster.add_partitions(name, count)
    return {"done": f"Stream {name} has {counted(count, 'partition')}"}


async def _replicas(client: lc.Client, given: ActionArguments) -> Document:
    name = given.text("name")
    count = given.integer("replicas", minimum=1)
    moves = await client.cluster.set_replication_factor(name, count)
    return {"done": f"{counted(len(moves), 'partition')} of {name} began to change"}


def _edit_command(given: ActionArguments) -> CommandLine:
    reset = tuple(("--reset", name.replace("_", "-")) for name in _reset_settings(given))
    flags = _setting_flags(given) + reset
    if not flags:
        raise ApiError(400, "no setting has been changed yet")
    return CommandLine("stream edit", (given.text("name"),), flags)


def _reset_settings(given: ActionArguments) -> list[str]:
    """Return the settings that are to be reset to the server's defaults."""
    names = sorted(given.texts("reset"))
    for name in names:
        if name not in OFFERED_SETTINGS:
            raise ApiError(400, f"streams have no setting {name[:60]!r}")
    return names


async def _plan_edit(client: lc.Client, given: ActionArguments) -> ActionPlan:
    name = given.text("name")
    settings = _settings(given)
    reset = _reset_settings(given)
    shown = await removal.plan_edit(client, name, settings, reset)

    async def edit() -> Document:
        await removal.check_edit(client, shown, settings, reset)
        await client.cluster.edit_stream(name, **settings, reset=reset)
        return {"done": f"The settings of {name} are changed"}

    return ActionPlan(_removal_document(shown), edit)


def _removal_document(shown: removal.Removal) -> Document:
    return {"removed": shown.messages, "sentences": shown.sentences()}


def _purge_command(given: ActionArguments) -> CommandLine:
    if given.switch("everything"):
        limit = switch("--all")
    else:
        given.purge_limit("before")
        limit = flag("--before", given.text("before"))
    return CommandLine(
        "stream purge", (given.text("name"),), _partition_flags(given) + limit + switch("--yes")
    )


async def _plan_purge(client: lc.Client, given: ActionArguments) -> ActionPlan:
    name = given.text("name")
    limit = None if given.switch("everything") else given.purge_limit("before")
    plan = await removal.plan_purge(client, name, limit, given.integers("partitions"))

    async def purge() -> Document:
        await plan.carry_out(client)
        removed = plan.removal.messages
        return {"done": f"Up to {removed:,} messages of {name} are removed", "removed": removed}

    return ActionPlan(_removal_document(plan.removal), purge)


def _erase_key_command(given: ActionArguments) -> CommandLine:
    return CommandLine("stream erase-key", (given.text("name"), given.text("key")), switch("--yes"))


async def _erase_key(client: lc.Client, given: ActionArguments) -> Document:
    report = await erase_key(client, given.text("name"), given.text("key").encode(), wait=5)
    if not report.complete:
        raise ApiError(409, report.summary)
    return {"done": "; ".join([report.summary, *report.notes])}


# -- messages ------------------------------------------------------------------------------------------


def _publish_command(given: ActionArguments) -> CommandLine:
    key = given.text("key", "")
    partition = given.integer("partition", -1, -1)
    headers = [("--header", f"{name}={value.decode()}") for name, value in given.headers("headers").items()]
    if after := given.text("after", ""):
        words = given.text("stream"), given.text("key"), given.text("value", "")
        return CommandLine("append", words, (("--after", after), *headers))
    flags = (
        *switch("--stream"),
        *flag("--key", key),
        *headers,
        *flag("--partition", partition, -1),
        *flag("--partitioner", "key" if key and partition < 0 else ""),
    )
    return CommandLine("publish", (given.text("stream"), given.text("value", "")), flags)


async def _publish(client: lc.Client, given: ActionArguments) -> Document:
    stream = given.text("stream")
    key = given.text("key", "")
    partition = given.integer("partition", -1, -1)
    value = given.text("value", "").encode()
    headers = given.headers("headers")
    if after := given.text("after", ""):
        try:
            ack = await client.append(
                stream, key.encode(), [value], after=after_offset(after), headers=headers
            )
        except ValueError as error:
            raise ApiError(400, str(error)) from None
    else:
        ack = await client.publish(
            stream,
            value,
            key=key.encode(),
            headers=headers,
            partition=partition if partition >= 0 else None,
            partitioner=lc.by_key if key and partition < 0 else None,
        )
    return {
        "done": f"Stored in partition {ack.partition} of {stream} at offset {ack.offset}",
        "partition": ack.partition,
        "offset": ack.offset,
        "time": ack.reception_timestamp / 1e6,
        "took": max(0, ack.commit_timestamp - ack.reception_timestamp) / 1e6,
    }


def _republish_command(given: ActionArguments) -> CommandLine:
    flags = (
        ("--partition", str(given.integer("partition"))),
        *flag("--to", given.text("to", "")),
        *switch("--no-ttl", given.switch("no_ttl")),
    )
    return CommandLine(
        "stream publish-again", (given.text("name"), str(given.integer("offset", maximum=INT64_MAX))), flags
    )


async def _prepare_republish(client: lc.Client, given: ActionArguments) -> republish.RepublishPlan:
    place = given.text("name"), given.integer("partition"), given.integer("offset", maximum=INT64_MAX)
    try:
        return await republish.prepare(client, *place, given.text("to", ""), no_ttl=given.switch("no_ttl"))
    except CommandError as error:
        raise ApiError(404, str(error)) from error


async def _plan_republish(client: lc.Client, given: ActionArguments) -> ActionPlan:
    plan = await _prepare_republish(client, given)
    document: Document = {
        "stream": plan.stream,
        "partition": plan.partition,
        "subject": plan.subject,
        "left_out": plan.left_out,
        "ttl": None if plan.ttl is None else plan.ttl.decode(errors="replace"),
        "job": None if plan.job is None else plan.job._asdict(),
    }

    async def publish() -> Document:
        # The message is read again, so that one that has been erased meanwhile does not come back.
        if (now := await _prepare_republish(client, given)) != plan:
            raise removal.PlanOutdatedError("the message or its destination has changed")
        return await _republish(client, now)

    return ActionPlan(document, publish)


async def _republish(client: lc.Client, plan: republish.RepublishPlan) -> Document:
    if (job := plan.job) is not None:
        try:
            outcome = await republish.retry(client, job)
        except CommandError as error:
            raise ApiError(409, str(error)) from error
        place = {"stream": job.stream, "partition": job.partition, "offset": job.offset}
        return {"done": outcome[0].upper() + outcome[1:], **place}
    ack = await republish.publish(client, plan)
    done = f"Stored in {republish.describe_ack(ack)}"
    return {"done": done, "stream": ack.stream, "partition": ack.partition, "offset": ack.offset}


# -- groups --------------------------------------------------------------------------------------------


def _reset_command(given: ActionArguments) -> CommandLine:
    given.position("to")  # validates the position
    flags = flag("--to", given.text("to")) + flag("--stream", given.text("stream", ""))
    return CommandLine("group reset", (given.text("group"),), flags)


async def _plan_reset(client: lc.Client, given: ActionArguments) -> ActionPlan:
    group = given.text("group")
    to = given.position("to")
    planned = await client.cluster.reset_group(
        group,
        "latest" if isinstance(to, str) and to != "earliest" else to,
        stream=given.text("stream", ""),
        dry_run=True,
    )
    changed = [each for each in planned if each.before != each.after]
    positions = [
        {"stream": each.stream, "partition": each.partition, "before": each.before, "after": each.after}
        for each in changed[:_MAX_PLAN_ROWS]
    ]
    uncovered = uncovered_documents(period for each in planned for period in each.uncovered)
    document: Document = {"count": len(changed), "positions": positions, "uncovered": uncovered}

    async def reset() -> Document:
        # A target such as "latest" may mean other offsets by now, so the group is reset to the shown ones.
        offsets = {(each.stream, each.partition): each.after + 1 for each in planned}
        await client.cluster.reset_group(group, offsets)
        return {"done": f"Group {group} continues at its new positions", **document}

    return ActionPlan(document, reset)


async def _delete_group(client: lc.Client, given: ActionArguments) -> Document:
    name = given.text("group")
    if not await client.cluster.delete_group(name):
        raise ApiError(404, f"there is no group {name!r}", "It may have been deleted meanwhile.")
    return {"done": f"Group {name} is deleted"}


# -- servers -------------------------------------------------------------------------------------------


def _server_command(action: str) -> Callable[[ActionArguments], CommandLine]:
    return lambda given: CommandLine(action, (given.text("server"),), switch("--end", given.switch("end")))


async def _drain(client: lc.Client, given: ActionArguments) -> Document:
    server = given.text("server")
    end = given.switch("end")
    await client.cluster.drain(server, end=end)
    return {
        "done": f"{server} may lead again" if end else f"{server} transfers its leaderships to other servers"
    }


async def _remove(client: lc.Client, given: ActionArguments) -> Document:
    server = given.text("server")
    end = given.switch("end")
    await client.cluster.remove(server, end=end)
    return {"done": f"{server} stays" if end else f"The replicas of {server} began to move"}


async def _plan_rebalance(client: lc.Client, given: ActionArguments) -> ActionPlan:
    async def end() -> Document:
        await client.cluster.rebalance(end=True)
        return {"done": "No further moves will start"}

    if given.switch("end"):
        return ActionPlan({}, end)
    moves = await client.cluster.rebalance(dry_run=True)
    shown = [
        {"stream": move.stream, "partition": move.partition, "before": move.before, "after": move.replicas}
        for move in moves[:_MAX_PLAN_ROWS]
    ]

    async def rebalance() -> Document:
        if await client.cluster.rebalance(dry_run=True) != moves:
            raise removal.PlanOutdatedError("other partitions would move than were shown")
        begun = await client.cluster.rebalance() if moves else ()
        return {
            "done": f"{counted(len(begun), 'partition')} began to move" if begun else "Nothing has to move"
        }

    return ActionPlan({"count": len(moves), "moves": shown}, rebalance)


def _elect_command(given: ActionArguments) -> CommandLine:
    leader = flag("--leader", given.text("leader", ""))
    if stream := given.text("stream", ""):
        return CommandLine("cluster elect", (stream,), _partition_flags(given) + leader)
    return CommandLine("cluster elect", (), leader)


async def _elect(client: lc.Client, given: ActionArguments) -> Document:
    stream = given.text("stream", "")
    partitions = given.integers("partitions") if stream else ()
    found = await client.cluster.elect(stream, partitions, leader=given.text("leader", ""))
    refused = [each for each in found if each.refusal]
    if refused:
        first = refused[0]
        raise ApiError(
            409,
            f"{counted(len(refused), 'partition')} kept the old leader: {first.stream}/{first.partition}: "
            f"{first.refusal}",
        )
    changed = f"{counted(len(found), 'partition')} got another leader"
    return {"done": changed if found else "All partitions already have the requested leader"}


def _stream_command(action: str) -> Callable[[ActionArguments], CommandLine]:
    """Return the command line builder for an action on a stream or on some of its partitions."""
    return lambda given: CommandLine(action, (given.text("name"),), _partition_flags(given))


def _count_command(action: str, name: str) -> Callable[[ActionArguments], CommandLine]:
    return lambda given: CommandLine(action, (given.text("name"), str(given.integer(name, minimum=1))))


ACTIONS: dict[str, ConsoleAction] = {
    "create-stream": ConsoleAction(_create_command, _create),
    "delete-stream": ConsoleAction(
        lambda given: CommandLine("stream delete", (given.text("name"),), switch("--yes")),
        plan=_plan_deletion,
    ),
    "edit-stream": ConsoleAction(_edit_command, plan=_plan_edit),
    "erase-key": ConsoleAction(_erase_key_command, _erase_key),
    "purge-stream": ConsoleAction(_purge_command, plan=_plan_purge),
    "pause-stream": ConsoleAction(_stream_command("stream pause"), _pause),
    "resume-stream": ConsoleAction(_stream_command("stream resume"), _resume),
    "readonly-stream": ConsoleAction(_readonly_command, _readonly),
    "add-partitions": ConsoleAction(_count_command("cluster partitions", "partitions"), _add_partitions),
    "set-replicas": ConsoleAction(_count_command("cluster replicas", "replicas"), _replicas),
    "publish": ConsoleAction(_publish_command, _publish, refreshes=False),
    "publish-again": ConsoleAction(_republish_command, plan=_plan_republish, refreshes=False),
    "reset-group": ConsoleAction(_reset_command, plan=_plan_reset),
    "delete-group": ConsoleAction(
        lambda given: CommandLine("group delete", (given.text("group"),)), _delete_group
    ),
    "retry-queue": ConsoleAction(queues.command("queue retry"), plan=queues.plan_retry, refreshes=False),
    "purge-queue": ConsoleAction(queues.command("queue purge", queues.purge_flags), plan=queues.plan_purge),
    "retry-job": ConsoleAction(
        queues.command("queue retry", queues.job_flags), queues.retry_job, refreshes=False
    ),
    "drop-job": ConsoleAction(
        queues.command("queue drop", queues.job_flags), queues.drop_job, refreshes=False
    ),
    "pause-queue": ConsoleAction(queues.command("queue pause"), queues.pause, refreshes=False),
    "resume-queue": ConsoleAction(queues.command("queue resume"), queues.resume, refreshes=False),
    "drain": ConsoleAction(_server_command("cluster drain"), _drain),
    "remove": ConsoleAction(_server_command("cluster remove"), _remove),
    "rebalance": ConsoleAction(
        lambda given: CommandLine("cluster rebalance", (), switch("--end", given.switch("end"))),
        plan=_plan_rebalance,
    ),
    "elect": ConsoleAction(_elect_command, _elect),
}
"""All actions, keyed by their name in the URL."""
