"""`liftbridge table`: writes a stream to a Parquet, Arrow or CSV file."""

from __future__ import annotations

import argparse
import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

from liftbridge.admin.deferred import lc
from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.admin.export.misfits import TypeMismatchPolicy
from liftbridge.admin.export.table_file import TableExportOptions, write_table
from liftbridge.admin.formatting import plain
from liftbridge.admin.values import check_text, raw_bytes, read_position, stop_position
from liftbridge.cli.common.output import CommandOutput
from liftbridge.cli.common.parsing import CommandParser, argument, integer
from liftbridge.cli.common.session import add_connection, completes, run, run_local
from liftbridge.cli.messages.filters import add_header_filter, headers_of
from liftbridge.util.formatting import counted
from liftbridge.util.progress import ProgressBar

if TYPE_CHECKING:
    from liftbridge.client.arrow.table import Table

FORMATS = {".parquet": "parquet", ".arrow": "arrow", ".feather": "arrow", ".csv": "csv"}
_FORMS = ("bytes", "text", "base64")


def parser() -> argparse.ArgumentParser:
    top = CommandParser(
        prog="liftbridge table",
        description="Write the current messages of a stream to a Parquet, Arrow or CSV file.",
        epilog="This command needs pyarrow, which the `tables` extra installs.",
    )
    completes(top.add_argument("stream", type=argument(check_text), help="name of the stream"), "stream")
    to = top.add_argument(
        "--to", metavar="FILE", required=True, help="the file to write; - for standard output"
    )
    completes(to, "file")
    top.add_argument(
        "--format", choices=("parquet", "arrow", "csv"), help="file format (default: from the file extension)"
    )
    top.add_argument(
        "--exact",
        action="store_true",
        help="in CSV, do not prefix text that looks like a formula with an apostrophe",
    )
    source = top.add_argument(
        "--source",
        metavar="PATH",
        help="read from this backup file, s3://BUCKET/PATH or data directory instead of a server",
    )
    completes(source, "file")
    top.add_argument("--resume", action="store_true", help="resume paused partitions")
    _add_rows(top.add_argument_group("rows", "A message is written only if it matches all of these filters."))
    _add_columns(top.add_argument_group("columns"))
    add_connection(top)
    top.set_defaults(run=_run)
    return top


def _add_rows(group: argparse._ArgumentGroup) -> None:
    group.add_argument(
        "--partition",
        "-p",
        type=integer(0),
        action="append",
        metavar="N",
        help="read this partition; may be repeated (default: all)",
    )
    group.add_argument(
        "--from",
        dest="start",
        type=argument(read_position),
        default="earliest",
        metavar="POSITION",
        help="start position: an offset, a time such as '1h ago', or latest-per-key for the current values "
        "of a keyed stream (default: earliest)",
    )
    group.add_argument(
        "--until",
        dest="stop",
        type=argument(stop_position),
        default="latest",
        metavar="POSITION",
        help="stop position, inclusive (default: latest)",
    )
    group.add_argument(
        "--subject",
        action="append",
        type=argument(check_text),
        help="only this NATS subject, wildcards allowed; may be repeated",
    )
    group.add_argument("--key", action="append", type=raw_bytes, help="only this key; may be repeated")
    add_header_filter(group)
    group.add_argument(
        "--allow-gaps",
        action="store_true",
        help="go on without the rows that retention or a purge removes meanwhile, instead of failing",
    )


def _add_columns(group: argparse._ArgumentGroup) -> None:
    group.add_argument(
        "--key-as", choices=_FORMS, help="type of the key column (default: bytes, or text in CSV)"
    )
    group.add_argument(
        "--value-as",
        choices=(*_FORMS, "json"),
        help="type of the value column; json makes a column of each field (default: bytes, or text in CSV)",
    )
    group.add_argument(
        "--schema",
        type=argument(_schema),
        metavar="JSON",
        help='JSON fields and their types, such as {"amount": "float", "tags": ["str"]}',
    )
    group.add_argument(
        "--column",
        action="append",
        metavar="NAME",
        help="write only this column; may be repeated (default: all)",
    )
    group.add_argument(
        "--allow-nulls",
        action="store_true",
        help="write null for values that do not fit their column, instead of failing",
    )


def _schema(text: str) -> object:
    try:
        return json.loads(text.removeprefix("\ufeff"))  # Windows editors add a byte order mark
    except (ValueError, RecursionError) as error:
        raise ValueError(f'it is not valid JSON ({error}); write it as \'{{"amount": "float"}}\'') from None


def _run(options: argparse.Namespace) -> int:
    output = CommandOutput(as_json=options.json)
    made = list["Table"]()

    def prepare() -> None:
        _check(options, output)
        if options.source is not None:
            from liftbridge.tables import table

            with _wrong_arguments():
                made.append(table(options.stream, source=options.source, **_arguments(options, output)))

    async def ask(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
        with _wrong_arguments():
            made.append(
                await client.table(options.stream, resume=options.resume, **_arguments(options, output))
            )

    with output.warnings_as_notes():
        status = run_local(options, prepare)
        if status == ExitStatus.OK and not made:
            status = run(options, ask)
        return status or run_local(options, lambda: _write(options, made[0], output))


def _check(options: argparse.Namespace, output: CommandOutput) -> None:
    """Choose the format, and reject invalid options before anything is read."""
    options.format = options.format or FORMATS.get(Path(options.to).suffix.lower())
    if options.format is None:
        text = f"{options.to} does not end in .parquet, .arrow or .csv: rename it, or give --format"
        raise CommandError(text, ExitStatus.USAGE)
    if options.format == "csv" and "bytes" in (options.key_as, options.value_as):
        raise CommandError("CSV cannot have bytes in a column: choose text or base64", ExitStatus.USAGE)
    if options.to == "-" and output.terminal and options.format != "csv":
        raise CommandError(
            f"{options.format} cannot be written to a terminal: name a file with --to", ExitStatus.USAGE
        )
    if options.source is not None and os.path.realpath(options.source) == os.path.realpath(options.to):
        raise CommandError("--to would replace --source: name another file", ExitStatus.USAGE)
    try:
        import pyarrow  # noqa: F401
    except ImportError as error:
        text = f"this command needs pyarrow ({error}): run `pip install '.[tables]'` in the repository"
        raise CommandError(text) from None


def _arguments(options: argparse.Namespace, output: CommandOutput) -> dict[str, Any]:
    """Return the keyword arguments for `Client.table`."""

    def on_gap(gap: lc.Gap) -> None:
        text = (
            f"retention or a purge has removed offsets {gap.first} to {gap.next - 1} of partition "
            f"{gap.partition} before they were read"
        )
        if not options.allow_gaps:
            raise CommandError(f"{text}; run the command again, start later, or give --allow-gaps")
        output.note(text)

    flat = options.format == "csv"
    form = "text" if flat else "bytes"
    headers = headers_of(options)
    if headers is None:
        raise CommandError(
            "--header gives two values for one name, so no message can match; give one", ExitStatus.USAGE
        )
    return {
        "partitions": options.partition,
        "start": options.start,
        "stop": options.stop,
        "subjects": options.subject,
        "keys": options.key,
        "headers": headers,
        "key": options.key_as or form,
        "value": options.value_as or (form if options.schema is None else "json"),
        "schema": options.schema,
        "columns": options.column,
        "flat": flat,
        "on_gap": on_gap,
    }


@contextmanager
def _wrong_arguments() -> Iterator[None]:
    try:
        yield
    except (ValueError, TypeError) as error:
        raise CommandError(str(error), ExitStatus.USAGE) from error


def _write(options: argparse.Namespace, table: Table, output: CommandOutput) -> None:
    progress = ProgressBar(100, plain(options.stream), tell=lambda done, _: output.note(f"{done} % are done"))
    encoded = [name for name in ("key", "value") if getattr(options, f"{name}_as") == "base64"]
    file = TableExportOptions(
        options.to, options.format, options.allow_nulls, options.exact, encoded, output.terminal
    )
    table.on_misfit = policy = TypeMismatchPolicy(options.to, options.allow_nulls, options.column or ())
    table.on_progress = lambda share: progress.update(int(100 * share))
    try:
        with progress:
            rows = write_table(table, file, output.note)
    except BrokenPipeError:
        raise
    except OSError as error:
        raise CommandError(f"{options.to} was not written: {error.strerror or error}") from error
    for note in policy.notes():
        output.note(note)
    if options.to != "-":
        output.result(
            f"{counted(rows, 'row')} of stream {plain(options.stream)} written to {plain(options.to)}",
            {
                "file": options.to,
                "rows": rows,
                "columns": table.columns,
                "misfits": table.misfits,
                "missing": table.missing,
                "uncovered": [asdict(period) for period in table.uncovered],
            },
        )
