"""`liftbridge table`: writes a stream to a Parquet, Arrow or CSV file. pyarrow, an extra, does the writing.

Invariants:
- A file gets its name when it is complete. After an error, a pipe gets no footer, so its reader does not take
  a part for the whole.
- No value is written as null or left out because of its type, unless `--allow-nulls` is given.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO

from liftbridge.cli.common.deferred import lc
from liftbridge.cli.common.exits import CommandError, Exit
from liftbridge.cli.common.output import Output, counted, plain
from liftbridge.cli.common.session import Parser, add_connection, completes, ending, run
from liftbridge.cli.common.values import argument, check_text, raw_bytes, start_position, stop_position, whole
from liftbridge.cli.reading.messages import add_header_filter, headers_of
from liftbridge.cli.reading.table_misfits import MisfitError, MisfitPolicy
from liftbridge.util.durable_files import replacing
from liftbridge.util.progress import ProgressBar

if TYPE_CHECKING:
    from liftbridge.client._tables.table import Table

FORMATS = {".parquet": "parquet", ".arrow": "arrow", ".feather": "arrow", ".csv": "csv"}
_FORMS = ("bytes", "text", "base64")
_ROW_GROUP_BYTES = 64 << 20


def parser() -> argparse.ArgumentParser:
    top = Parser(
        prog="liftbridge table",
        description="Write the messages that a stream has now to a Parquet, Arrow or CSV file.",
        epilog="It needs pyarrow: pip install 'liftbridge[tables]'.",
    )
    completes(top.add_argument("stream", type=argument(check_text)), "stream")
    to = top.add_argument(
        "--to", metavar="FILE", required=True, help="the file to write; - for standard output"
    )
    completes(to, "file")
    top.add_argument(
        "--format", choices=("parquet", "arrow", "csv"), help="(default: by the name of the file)"
    )
    top.add_argument(
        "--exact", action="store_true", help="in CSV, put no apostrophe before text that looks like a formula"
    )
    source = top.add_argument(
        "--source",
        metavar="PATH",
        help="read this backup file, s3://BUCKET/PATH or data directory; no server is needed",
    )
    completes(source, "file")
    top.add_argument("--resume", action="store_true", help="resume partitions that are paused")
    _add_rows(top.add_argument_group("rows", "A message is written when all of these fit."))
    _add_columns(top.add_argument_group("columns"))
    add_connection(top)
    top.set_defaults(run=_run)
    return top


def _add_rows(group: argparse._ArgumentGroup) -> None:
    group.add_argument(
        "--partition",
        "-p",
        type=whole(0),
        action="append",
        metavar="N",
        help="may be repeated (default: all)",
    )
    group.add_argument(
        "--from",
        dest="start",
        type=argument(start_position),
        default="earliest",
        metavar="POSITION",
        help="begin there: an offset, or a time such as '1h ago' (default: earliest)",
    )
    group.add_argument(
        "--until",
        dest="stop",
        type=argument(stop_position),
        default="latest",
        metavar="POSITION",
        help="end there, inclusive (default: latest)",
    )
    group.add_argument(
        "--subject",
        action="append",
        type=argument(check_text),
        help="this NATS subject, wildcards allowed; may be repeated: any of them",
    )
    group.add_argument(
        "--key", action="append", type=raw_bytes, help="this key; may be repeated: any of them"
    )
    add_header_filter(group)


def _add_columns(group: argparse._ArgumentGroup) -> None:
    group.add_argument("--key-as", choices=_FORMS, help="type of the keys (default: bytes, in CSV text)")
    group.add_argument(
        "--value-as",
        choices=(*_FORMS, "json"),
        help="type of the values; json gives each field a column (default: bytes, in CSV text)",
    )
    group.add_argument(
        "--schema",
        type=argument(_schema),
        metavar="JSON",
        help='fields of the JSON and their types, such as {"amount": "float", "tags": ["str"]}',
    )
    group.add_argument(
        "--column", action="append", metavar="NAME", help="only this column; may be repeated (default: all)"
    )
    group.add_argument(
        "--allow-nulls",
        action="store_true",
        help="write null for values that do not fit their column, instead of failing",
    )


def _schema(text: str) -> object:
    try:
        return json.loads(text.removeprefix("\ufeff"))  # from a file that Windows has saved
    except (ValueError, RecursionError) as error:
        raise ValueError(f'it is no JSON ({error}); write it as \'{{"amount": "float"}}\'') from None


def _run(options: argparse.Namespace) -> int:
    output, made = Output(as_json=options.json), list["Table"]()

    def prepare() -> None:
        _check(options, output)
        if options.source is not None:
            from liftbridge.tables import table

            with _wrong_arguments():
                made.append(table(options.stream, source=options.source, **_arguments(options)))

    async def ask(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
        with _wrong_arguments():
            made.append(await client.table(options.stream, resume=options.resume, **_arguments(options)))

    with _warnings_as_notes(output):
        status = ending(options, prepare)
        if status == Exit.OK and not made:
            status = run(options, ask)
        return status or ending(options, lambda: _write(options, made[0], output))


def _check(options: argparse.Namespace, output: Output) -> None:
    """Choose the format, and refuse what cannot work before anything is read."""
    options.format = options.format or FORMATS.get(Path(options.to).suffix.lower())
    if options.format is None:
        text = f"{options.to} does not end in .parquet, .arrow or .csv: rename it, or give --format"
        raise CommandError(text, Exit.USAGE)
    if options.format == "csv" and "bytes" in (options.key_as, options.value_as):
        raise CommandError("CSV cannot have bytes: choose text or base64", Exit.USAGE)
    if options.to == "-" and output.terminal and options.format != "csv":
        raise CommandError(f"{options.format} is no text for a terminal: name a file with --to", Exit.USAGE)
    if options.source is not None and os.path.realpath(options.source) == os.path.realpath(options.to):
        raise CommandError("--to would replace --source: name another file", Exit.USAGE)
    try:
        import pyarrow  # noqa: F401
    except ImportError as error:
        text = f"this command needs pyarrow ({error}): pip install 'liftbridge[tables]'"
        raise CommandError(text) from None


def _arguments(options: argparse.Namespace) -> dict[str, Any]:
    """Those of `Client.table`."""
    flat = options.format == "csv"
    form = "text" if flat else "bytes"
    headers = headers_of(options)
    if headers is None:
        raise CommandError("--header has two values for one name, and no message has; give one", Exit.USAGE)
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
    }


@contextmanager
def _wrong_arguments() -> Iterator[None]:
    try:
        yield
    except (ValueError, TypeError) as error:
        raise CommandError(str(error), Exit.USAGE) from error


@contextmanager
def _warnings_as_notes(output: Output) -> Iterator[None]:
    import logging

    class Notes(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            if sys.stderr.isatty():
                sys.stderr.write("\r\x1b[K")  # remove the progress bar
            output.note(record.getMessage())

    logger, handler = logging.getLogger("liftbridge.client"), Notes(logging.WARNING)
    logger.addHandler(handler)
    try:
        yield
    finally:
        logger.removeHandler(handler)


def _write(options: argparse.Namespace, table: Table, output: Output) -> None:
    progress = ProgressBar(100, plain(options.stream), tell=lambda done, _: output.note(f"{done} % are done"))
    table.on_misfit = policy = MisfitPolicy(options)
    table.on_progress = lambda share: progress.update(int(100 * share))
    try:
        with progress:
            rows = _write_with_fitting_types(options, table, output)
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
            },
        )


def _write_with_fitting_types(options: argparse.Namespace, table: Table, output: Output) -> int:
    """The types of the first rows usually fit all, so a file is first written with them."""
    # A pipe cannot be written twice, and in the other cases no error would show that a type is too narrow.
    if _is_pipe(options.to) or options.allow_nulls or table.has_unknown_types:
        _widen(table)
    else:
        try:
            return _write_file(options, table, output)
        except MisfitError as error:
            if not (error.misfit.source in ("field", "document") and _widen(table)):
                raise
    return _write_file(options, table, output)


def _widen(table: Table) -> bool:
    try:
        return table.widen()
    except ValueError as error:  # later rows have turned the fields into one column of JSON, or the reverse
        raise CommandError(f"with all rows, {error}; or give the columns with --schema") from error


def _write_file(options: argparse.Namespace, table: Table, output: Output) -> int:
    table.error = None
    try:
        with _opened(options.to) as file:
            gate = _Gate(file, shown=options.to == "-" and output.terminal)
            return _write_rows(table, gate, options, output)
    except OSError:
        if table.error is not None:  # pyarrow has only its text
            raise table.error from None
        raise


def _is_pipe(name: str) -> bool:
    """Whether the output is a pipe or a device, which a new file must not replace."""
    return name == "-" or (Path(name).exists() and not Path(name).is_file())


@contextmanager
def _opened(name: str) -> Iterator[BinaryIO]:
    path = Path(name)
    if name == "-":
        with os.fdopen(os.dup(1), "wb") as file:
            yield file
    elif _is_pipe(name):
        with path.open("wb") as file:
            yield file
    else:
        with replacing(Path(os.path.realpath(path))) as replacement:
            yield replacement


class _Gate:
    """A file that drops what is written outside of `passing`. After an error, pyarrow would add a footer.

    `shown` says that the file is a terminal, which must not get control characters from messages.
    """

    closed = False

    def __init__(self, file: BinaryIO, *, shown: bool) -> None:
        self._file = file
        self._shown = shown
        self._passing = False

    @contextmanager
    def passing(self) -> Iterator[None]:
        try:
            self._passing = True
            yield
        finally:
            self._passing = False

    def write(self, data: bytes) -> None:
        if self._passing and self._shown:
            lines = bytes(data).decode(errors="backslashreplace").split("\n")
            self._file.write("\n".join(map(plain, lines)).encode())
        elif self._passing:
            self._file.write(data)


def _write_rows(table: Table, gate: _Gate, options: argparse.Namespace, output: Output) -> int:
    """Write all rows, and return their number."""
    import pyarrow as pa
    from pyarrow import csv, parquet

    from liftbridge.cli.reading.table_csv import InertCsvWriter

    form, rows = options.format, 0
    encoded = [
        name for name, kind in (("key", options.key_as), ("value", options.value_as)) if kind == "base64"
    ]
    with pa.RecordBatchReader.from_stream(table) as batches:
        with gate.passing():
            if form == "parquet":
                writer = parquet.ParquetWriter(gate, batches.schema, compression="zstd")
            elif form == "csv" and not options.exact:
                writer = InertCsvWriter(gate, batches.schema, encoded)
            else:
                writer = (csv.CSVWriter if form == "csv" else pa.ipc.new_file)(gate, batches.schema)
        for group in _groups(batches, _ROW_GROUP_BYTES if form == "parquet" else 0):
            with gate.passing():
                writer.write_table(pa.Table.from_batches(group))
            rows += sum(map(len, group))
        with gate.passing():
            writer.close()
    if isinstance(writer, InertCsvWriter) and writer.changed:
        output.note(
            f"{counted(writer.changed, 'cell')} got an apostrophe, so that spreadsheets see no formula; "
            "--exact leaves it out"
        )
    return rows


def _groups(batches: Any, size: int) -> Iterator[list[Any]]:
    """Batches that have about so many bytes together. Readers of Parquet are slow with small row groups."""
    group, collected = [], 0
    for batch in batches:
        group.append(batch)
        collected += batch.nbytes
        if collected >= size:
            yield group
            group, collected = [], 0
    if group:
        yield group
