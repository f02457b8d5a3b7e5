"""`liftbridge apply`: makes a cluster as a file declares it, or shows the differences.

It never asks a question, so it behaves the same on a terminal and in CI. `admin/declared` has the logic, and
is imported only when the command runs, because it is too slow for `--help`.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from liftbridge.admin.deferred import lc
from liftbridge.admin.errors import CommandError, ExitStatus, explain, unreadable_file_error
from liftbridge.admin.formatting import as_json, plain
from liftbridge.cli.common.output import CommandOutput
from liftbridge.cli.common.parsing import CommandParser
from liftbridge.cli.common.session import add_connection, completes, run, run_local
from liftbridge.util.formatting import counted
from liftbridge.util.limited_files import read_text, utf8_text

if TYPE_CHECKING:
    from liftbridge.admin.declared.applying import ApplyPlan
    from liftbridge.admin.declared.cluster_file import ClusterFile
    from liftbridge.admin.declared.comparison import StreamChange
    from liftbridge.admin.declared.yaml_nodes import Mistake

_AGAIN = "run the command again to make the remaining changes"


class _PersistentOutput(CommandOutput):
    """Output whose reader may exit. That ends other commands with success, which would be untrue here."""

    def write(self, data: bytes) -> None:
        with suppress(BrokenPipeError):
            super().write(data)

    def note(self, text: str, uncovered: Sequence[Mapping[str, object]] = ()) -> None:
        with suppress(BrokenPipeError):
            super().note(text, uncovered)


def parser() -> argparse.ArgumentParser:
    top = CommandParser(
        prog="liftbridge apply",
        description="Create and edit the streams, queue settings, mirrors and grants that a YAML file "
        "declares. No stream is ever deleted.",
        epilog="`liftbridge export` prints such a file for an existing cluster.",
    )
    file = top.add_argument(
        "--file", "-f", required=True, action="append", help="the file, or - for standard input"
    )
    completes(file, "file")
    top.add_argument(
        "--dry-run",
        action="store_true",
        help=f"only print the differences, and exit with status {ExitStatus.DIFFERENT:d} if there are any",
    )
    top.add_argument(
        "--yes",
        "-y",
        action="store_true",
        help="also delete messages, and prune administrators or all grants",
    )
    grants = top.add_mutually_exclusive_group()
    grants.add_argument("--prune-grants", action="store_true", help="remove the grants that the file lacks")
    grants.add_argument(
        "--without-grants", action="store_true", help="skip the grants, as for a server without authorization"
    )
    add_connection(top)
    top.set_defaults(run=_command)
    return top


def _command(options: argparse.Namespace) -> int:
    from liftbridge.admin.declared.applying import plan_apply
    from liftbridge.admin.declared.yaml_nodes import MistakesError

    files: list[ClusterFile] = []
    plans: list[ApplyPlan] = []

    async def apply(options: argparse.Namespace, client: lc.Client, _: CommandOutput) -> None:
        output = _PersistentOutput(as_json=options.json)
        try:
            plans.append(
                await plan_apply(client, files[0], prune_grants=options.prune_grants, dry_run=options.dry_run)
            )
        except MistakesError as error:
            raise _report_mistakes(options, error.mistakes) from None
        with output.warnings_as_notes():
            await _apply(options, client, output, plans[0])

    status = run_local(options, lambda: files.append(_read(options))) or run(options, apply)
    if not status and not plans:
        return ExitStatus.USAGE  # the reader of the mistakes has exited
    return status or (ExitStatus.DIFFERENT if options.dry_run and plans[0].count else ExitStatus.OK)


def _read(options: argparse.Namespace) -> ClusterFile:
    from liftbridge.admin.declared.cluster_file import MAX_FILE_BYTES, read_cluster_file
    from liftbridge.admin.declared.yaml_nodes import MistakesError

    name, *others = options.file
    if others:
        raise CommandError("give --file only once, since one file declares the cluster", ExitStatus.USAGE)
    try:
        file = read_cluster_file(_text_of(name, MAX_FILE_BYTES))
    except OSError as error:
        raise unreadable_file_error(name, error) from None
    except MistakesError as error:
        raise _report_mistakes(options, error.mistakes) from None
    if options.prune_grants and file.grants is None:
        text = f"{name} has no key `grants`, so --prune-grants would remove them all; check the file"
        raise CommandError(text, ExitStatus.USAGE)
    if options.without_grants:
        file.grants = None
    return file


def _text_of(name: str, limit: int) -> str:
    if name != "-":
        return read_text(Path(name), limit)
    if len(data := sys.stdin.buffer.read(limit + 1)) > limit:
        raise CommandError(f"standard input has more than {limit:,} bytes; split the file", ExitStatus.USAGE)
    try:
        return utf8_text(data)
    except ValueError as error:
        raise CommandError(f"standard input: {error}", ExitStatus.USAGE) from None


def _report_mistakes(options: argparse.Namespace, mistakes: Sequence[Mistake]) -> CommandError:
    """Print mistakes in the form that editors understand, and return the error that ends the command."""
    from liftbridge.admin.declared.cluster_file import MAX_SHOWN_MISTAKES

    name = "stdin" if options.file == ["-"] else options.file[0]
    for line, cause in mistakes[:MAX_SHOWN_MISTAKES]:
        if options.json:
            sys.stderr.write(as_json({"file": name, "line": line, "mistake": cause}).decode())
        else:
            sys.stderr.write(plain(f"{name}:{line}: {cause}") + "\n")
    text = f"nothing was changed, because {name} has {counted(len(mistakes), 'mistake')}"
    return CommandError(text, ExitStatus.USAGE)


async def _apply(
    options: argparse.Namespace, client: lc.Client, output: CommandOutput, plan: ApplyPlan
) -> None:
    for text in plan.warnings:
        output.note(text)
    for name in plan.unmentioned:
        output.note(f"the file does not mention {name}, which stays as it is")
    for grant in plan.unmentioned_grants:
        output.note(f"the file does not mention grant {grant}; --prune-grants removes it")
    lacks_consent = plan.hazard and not options.yes
    if options.dry_run or lacks_consent:
        for change in plan.streams:
            _print_stream(output, plan, change)
        _print_grants(output, plan)
    if options.dry_run:
        consent = f"; applying needs --yes, because {plan.hazard}" if lacks_consent else ""
        summary = f"{counted(plan.count, 'change')} to apply{consent}"
    elif lacks_consent:
        raise CommandError(f"nothing was changed, because {plan.hazard}; add --yes to accept that")
    else:
        await _carry_out(client, output, plan, may_remove=options.yes)
        summary = f"applied {counted(plan.count, 'change')}"
    document = {"changes": plan.count, "dry_run": options.dry_run, "deletes_messages": plan.removes_messages}
    output.result(summary if plan.count else "no changes", document)


async def _carry_out(client: lc.Client, output: CommandOutput, plan: ApplyPlan, *, may_remove: bool) -> None:
    from liftbridge.admin.declared.applying import change_streams

    failures: list[ExitStatus] = []

    def report(change: StreamChange, error: Exception | None) -> None:
        if error is None:
            _print_stream(output, plan, change)
        else:
            status, text = _explained(error)
            failures.append(status)
            output.note(f"{change.declared.title} in line {change.declared.lines['']} has failed: {text}")

    try:
        await change_streams(client, plan, report, may_remove=may_remove)
        if not failures and (plan.add_grants or plan.remove_grants):
            changed = await client.cluster.change_grants(add=plan.add_grants, remove=plan.remove_grants)
            _print_grants(output, plan)
            if changed.removed and changed.warnings:  # as in `grant --remove`
                text = f"the file is applied, but {'; '.join(changed.warnings)}"
                raise CommandError(text, ExitStatus.UNHEALTHY)
            for text in changed.warnings:
                if text not in plan.warnings:
                    output.note(text)
    except lc.LiftbridgeError as error:
        status, text = _explained(error)
        raise CommandError(f"the file is not fully applied: {text}; {_AGAIN}", status) from error
    if failures:
        grants = ", so no grant was changed" if plan.add_grants or plan.remove_grants else ""
        text = f"{len(failures)} of {counted(len(plan.streams), 'stream')} failed{grants}"
        raise CommandError(f"{text}; remove the causes above, and {_AGAIN}", failures[0])


def _explained(error: Exception) -> tuple[ExitStatus, str]:
    return explain(error) or (ExitStatus.FAILED, str(error))


def _print_stream(output: CommandOutput, plan: ApplyPlan, change: StreamChange) -> None:
    declared = change.declared
    removal = plan.removals.get(declared.name)
    sentences = [] if removal is None else removal.sentences()
    lines = [f"{'+' if change.present is None else '~'} {declared.title}"]
    lines += [
        f"    {key}: {'' if before is None else f'{before} -> '}{after}"
        for key, before, after in change.differences
    ]
    lines += [f"    ! {text}" for text in (*change.cautions, *sentences)]
    document = {
        "action": "create" if change.present is None else "edit",
        "mirror" if declared.source else "stream": declared.name,
        "differences": [each._asdict() for each in change.differences],
        "cautions": change.cautions,
        "removal": sentences,
    }
    output.result("\n".join(map(plain, lines)), document)


def _print_grants(output: CommandOutput, plan: ApplyPlan) -> None:
    for sign, action, grants in (("+", "create", plan.add_grants), ("-", "remove", plan.remove_grants)):
        for grant in grants:
            output.result(plain(f"{sign} grant {grant}"), {"action": action, "grant": grant._asdict()})
