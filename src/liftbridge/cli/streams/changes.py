"""`liftbridge stream edit` and `liftbridge stream purge`."""

from __future__ import annotations

import argparse
from typing import Any

from liftbridge.admin.deferred import lc
from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.admin.formatting import plain
from liftbridge.admin.streams.removal import (
    PurgePlan,
    Removal,
    check_edit,
    lost_delayed_jobs,
    plan_edit,
    plan_purge,
    purge_before,
)
from liftbridge.admin.values import purge_limit, subject_list
from liftbridge.cli.common.output import CommandOutput
from liftbridge.cli.common.parsing import argument
from liftbridge.cli.common.session import add_yes, confirm, run, will_ask
from liftbridge.cli.streams.settings import EDITABLE, add_settings, settings_document, shown_settings
from liftbridge.protocol.names import DEAD_LETTER_SUFFIX

_NAMES = [name.replace("_", "-") for name in EDITABLE]
_MAX_NAMED_PARTITIONS = 20


def add_edit(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--reset",
        action="append",
        default=[],
        choices=_NAMES,
        metavar="SETTING",
        help="reset a setting to the server's default, such as `--reset retention-max-age`; may be repeated",
    )
    for flag, text in (
        ("--add-subject", "also record this NATS subject"),
        ("--remove-subject", "stop recording this subject, but keep its messages"),
    ):
        parser.add_argument(
            flag,
            action="extend",
            type=argument(subject_list),
            metavar="SUBJECT",
            help=f"{text}; may be repeated",
        )
    add_yes(parser)
    add_settings(parser, text="Settings that are not given stay unchanged.", create=False)


def _ask(options: argparse.Namespace, removal: Removal, question: str, done: str) -> int | None:
    """Show a removal and ask. Return None to proceed, or an exit status."""
    return confirm(options, "\n".join(map(plain, [*removal.sentences(), *question.splitlines()])), done)


def _requested_changes(options: argparse.Namespace) -> tuple[dict[str, Any], list[str]]:
    changes = {name: getattr(options, name) for name in EDITABLE if getattr(options, name) is not None}
    return changes, [name.replace("-", "_") for name in options.reset]


def edit_command(options: argparse.Namespace) -> int:
    if not will_ask(options):
        return run(options, _edit, short=True)
    plans: list[Removal] = []

    async def plan(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
        plans.append(await plan_edit(client, options.name, *_requested_changes(options)))
        if not plans[0].needs_consent:
            await _edit(options, client, output)

    async def edit(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
        await check_edit(client, plans[0], *_requested_changes(options))
        await _edit(options, client, output)

    if (status := run(options, plan, short=True)) or not plans[0].needs_consent:
        return status
    return _ask(options, plans[0], "Change the stream?", "changed") or run(options, edit, short=True)


async def _edit(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    """Change settings and subjects, and print those that have changed."""
    changes, reset = _requested_changes(options)
    added = options.add_subject or []
    removed = options.remove_subject or []
    if not (changes or reset or added or removed):
        raise CommandError("name a setting to change, such as --retention-max-age 7d", ExitStatus.USAGE)
    if removed:
        await _check_recorded(client, options.name, removed)
    settings = await client.cluster.edit_stream(
        options.name, **changes, reset=reset, add_subjects=added, remove_subjects=removed
    )
    if "retention_max_age" in {*changes, *reset}:
        for text in await lost_delayed_jobs(client, options.name, settings.retention_max_age):
            output.note(text)
    if options.name.endswith(DEAD_LETTER_SUFFIX) and any(
        changes[name] for name in changes if name.startswith("retention_")
    ):
        output.note(
            "once this retention limit removes a dead letter, its job can no longer be listed or retried"
        )
    subjects = {"added_subjects": added, "removed_subjects": removed} if added or removed else {}
    changed = {*changes, *reset, *(["subjects"] if subjects else [])} - settings.unchanged
    if output.as_json:
        document = {"stream": options.name, "changed": bool(changed), "settings": settings_document(settings)}
        output.document(document | subjects)
        return
    if not changed:
        output.line(f"stream {plain(options.name)} is unchanged, because it was like this already")
        return
    output.line(f"stream {plain(options.name)} is changed")
    for subject in added if "subjects" in changed else ():
        output.line(f"    records {plain(subject)}")
    for subject in removed:
        output.line(f"    records {plain(subject)} no more")
    for flag, value, whose in shown_settings(settings):
        if flag.replace("-", "_") in changed:
            output.line(f"    {flag} {value}{' (as the server has it)' if whose == 'server' else ''}")


async def _check_recorded(client: lc.Client, name: str, subjects: list[str]) -> None:
    """Raise CommandError if the stream does not record one of the subjects to be removed.

    The server silently ignores such a subject, so that a retried request does not fail.
    """
    recorded = (await client.stream(name)).subjects
    for subject in subjects:
        if subject not in recorded:
            text = f"stream {name!r} has no subject {subject!r}; it has {', '.join(map(repr, recorded))}"
            raise CommandError(text, ExitStatus.NOT_FOUND)


def add_purge(parser: argparse.ArgumentParser) -> None:
    limit = parser.add_mutually_exclusive_group(required=True)
    limit.add_argument(
        "--before",
        type=argument(purge_limit),
        metavar="OFFSET|TIME",
        help="remove the messages before this offset or time, such as '7d ago', in each selected partition",
    )
    limit.add_argument("--all", action="store_true", help="remove all messages")
    parser.add_argument("--dry-run", action="store_true", help="only show what would be removed")
    add_yes(parser)


def purge_command(options: argparse.Namespace) -> int:
    if options.dry_run or not will_ask(options):
        return run(options, _purge, short=True)
    plans: list[PurgePlan] = []

    async def plan(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
        plans.append(await plan_purge(client, options.name, options.before, options.partition))
        if not plans[0].removal.needs_consent:
            _print_purged(options, plans[0].partitions, output)

    async def purge(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
        await plans[0].carry_out(client)
        _print_purged(options, plans[0].partitions, output)

    if (status := run(options, plan, short=True)) or not plans[0].removal.needs_consent:
        return status
    question = _purge_question(options, plans[0])
    return _ask(options, plans[0].removal, question, "removed") or run(options, purge, short=True)


def _purge_question(options: argparse.Namespace, plan: PurgePlan) -> str:
    """Return the question, which names the partitions, because an offset applies to each of them."""
    if len(plan.partitions) == 1:
        return "Remove them?"
    numbers = [str(each.partition) for each in plan.partitions if each.removed]
    more = len(numbers) - _MAX_NAMED_PARTITIONS
    named = ", ".join(numbers[:_MAX_NAMED_PARTITIONS]) + (f" and {more:,} more" if more > 0 else "")
    question = f"Remove them from partition{'s' if numbers[1:] else ''} {named}?"
    if isinstance(options.before, int) and not options.partition:
        return f"Offset {options.before} applies to every partition; --partition selects one.\n{question}"
    return question


async def _purge(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    purged = await purge_before(
        client, options.name, options.before, options.partition, dry_run=options.dry_run
    )
    _print_purged(options, purged, output)


def _print_purged(
    options: argparse.Namespace, purged: tuple[lc.PurgedPartition, ...], output: CommandOutput
) -> None:
    if output.as_json:
        partitions = [
            {"partition": each.partition, "first_offset": each.first_offset, "removed": each.removed}
            for each in purged
        ]
        output.document({"stream": options.name, "dry_run": options.dry_run, "partitions": partitions})
        return
    verb = "would be" if options.dry_run else "are"
    for each in purged:
        what = f"{each.removed} offsets {verb} removed"
        output.line(f"partition {each.partition}: {what}, and the first one left is {each.first_offset}")
