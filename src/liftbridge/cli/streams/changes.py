"""`liftbridge stream edit` and `liftbridge stream purge`."""

from __future__ import annotations

import argparse
from contextlib import suppress
from datetime import datetime, timedelta

from liftbridge.cli.common.deferred import lc
from liftbridge.cli.common.exits import CommandError, Exit
from liftbridge.cli.common.output import Output, plain
from liftbridge.cli.common.session import confirm, run
from liftbridge.cli.common.values import argument, stop_position, subject_list
from liftbridge.cli.streams.settings import (
    EDITABLE,
    add_settings,
    duration_text,
    settings_document,
    shown_settings,
)
from liftbridge.util.words import DEAD_LETTER_SUFFIX

_NAMES = [name.replace("_", "-") for name in EDITABLE]


def add_edit(parser: argparse.ArgumentParser) -> None:
    """Add the flags of `edit`."""
    parser.add_argument(
        "--reset",
        action="append",
        default=[],
        choices=_NAMES,
        metavar="SETTING",
        help="follow the server's configuration again, such as `--reset retention-max-age`; may be repeated",
    )
    for flag, text in (
        ("--add-subject", "record this NATS subject, too"),
        ("--remove-subject", "record this subject no more; its messages stay"),
    ):
        parser.add_argument(
            flag,
            action="extend",
            type=argument(subject_list),
            metavar="SUBJECT",
            help=f"{text}; may be repeated",
        )
    add_settings(parser, text="What is left out stays as it is.", create=False)


async def edit(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
    """Change settings and subjects, and print those that have changed."""
    changes = {name: getattr(options, name) for name in EDITABLE if getattr(options, name) is not None}
    reset = [name.replace("-", "_") for name in options.reset]
    added, removed = options.add_subject or [], options.remove_subject or []
    if not (changes or reset or added or removed):
        raise CommandError("say what to change, such as --retention-max-age 7d", Exit.USAGE)
    if removed:
        await _check_recorded(client, options.name, removed)
    settings = await client.cluster.edit_stream(
        options.name, **changes, reset=reset, add_subjects=added, remove_subjects=removed
    )
    if "retention_max_age" in {*changes, *reset} and settings.retention_max_age:
        await _note_delayed_jobs(client, output, options.name, settings.retention_max_age)
    if options.name.endswith(DEAD_LETTER_SUFFIX) and any(
        changes[name] for name in changes if name.startswith("retention_")
    ):
        output.note(
            "dead letters that this limit removes before their jobs can no longer be listed or retried"
        )
    subjects = {"added_subjects": added, "removed_subjects": removed} if added or removed else {}
    if output.as_json:
        output.document({"stream": options.name, "settings": settings_document(settings), **subjects})
        return
    output.line(f"stream {plain(options.name)} is changed")
    for subject in added:
        output.line(f"    records {plain(subject)}")
    for subject in removed:
        output.line(f"    records {plain(subject)} no more")
    for flag, value, whose in shown_settings(settings):
        if flag.replace("-", "_") in {*changes, *reset}:
            output.line(f"    {flag} {value}{' (as the server has it)' if whose == 'server' else ''}")


async def _note_delayed_jobs(client: lc.Client, output: Output, name: str, retention: timedelta) -> None:
    """Warn if the new retention removes delayed jobs before they are due."""
    with suppress(lc.RpcError):  # the server may have no queues, or the client no right to see them
        for queue in await client.cluster.queues(name):
            if (delay := timedelta(seconds=queue.longest_delay)) > retention:
                output.note(
                    f"queue {queue.group!r} has jobs with a delay of {duration_text(delay)}, and this "
                    "retention removes them before they are due; raise --retention-max-age to keep them"
                )


async def _check_recorded(client: lc.Client, name: str, subjects: list[str]) -> None:
    """Raise CommandError for a subject that a stream lacks. Servers accept it, because calls are repeated."""
    recorded = (await client.stream(name)).subjects
    for subject in subjects:
        if subject not in recorded:
            text = f"stream {name!r} has no subject {subject!r}; it has {', '.join(map(repr, recorded))}"
            raise CommandError(text, Exit.NOT_FOUND)


def add_purge(parser: argparse.ArgumentParser) -> None:
    """Add the flags of `purge`."""
    limit = parser.add_mutually_exclusive_group(required=True)
    limit.add_argument(
        "--before",
        type=argument(_limit),
        metavar="OFFSET|TIME",
        help="remove messages with lower offsets, or older ones, such as '7d ago'",
    )
    limit.add_argument("--all", action="store_true", help="remove all messages")
    parser.add_argument("--dry-run", action="store_true", help="only tell what would be removed")
    parser.add_argument("--yes", "-y", action="store_true", help="do not ask, even on a terminal")


def _limit(text: str) -> int | datetime | lc.Timestamp:
    limit = stop_position(text)
    if limit is None or isinstance(limit, str):
        raise ValueError(f"{text!r} is neither an offset nor a time; --all removes all messages")
    return limit


def purge_command(options: argparse.Namespace) -> int:
    """Ask, unless it is a dry run, and purge."""
    refusal = None
    if not options.dry_run:
        what = "all messages" if options.all else "these messages"
        refusal = confirm(options, f"Remove {what} of stream {plain(options.name)}?", "removed")
    return run(options, _purge, short=True) if refusal is None else refusal


async def _purge(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
    before = options.before
    purged = await client.cluster.purge_stream(
        options.name,
        before_offset=before if isinstance(before, int) else None,
        before_time=None if isinstance(before, int) else before,
        everything=options.all,
        partitions=options.partition,
        dry_run=options.dry_run,
    )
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
