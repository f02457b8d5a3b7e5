"""Writes a table to a Parquet, Arrow or CSV file with pyarrow, which is an optional dependency.

Invariants:
- A file gets its final name only when it is complete. If the output is a pipe, the file footer is omitted
  after an error, so that the reader cannot mistake partial output for a complete file.
- No value is written as null or omitted because of its type, unless `--allow-nulls` is given.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO

from liftbridge.admin.errors import CommandError
from liftbridge.admin.export.misfits import TypeMismatchError
from liftbridge.admin.formatting import plain
from liftbridge.util.durable_files import replacing
from liftbridge.util.formatting import counted

if TYPE_CHECKING:
    from liftbridge.client.arrow.table import Table


_ROW_GROUP_BYTES = 64 << 20


@dataclass(frozen=True)
class TableExportOptions:
    """The destination and format of an exported table."""

    path: str
    """A file name, or `-` for standard output."""
    format: str
    allow_nulls: bool
    exact: bool
    """Do not escape CSV cells that look like formulas."""
    base64_columns: Sequence[str]
    stdout_is_terminal: bool


def write_table(table: Table, options: TableExportOptions, warn: Callable[[str], None]) -> int:
    """Write all rows and return their number.

    The column types inferred from the first rows usually fit all rows, so they are tried first. If they do
    not, the types are widened and the file is written again.
    """
    # Infer the types from all rows first if a second attempt is impossible: a pipe cannot be rewritten, and
    # with nulls a type that is too narrow would not raise the error that triggers the retry.
    if _is_pipe(options.path) or options.allow_nulls:
        _widen(table)
    else:
        try:
            return _write_file(table, options, warn)
        except TypeMismatchError as error:
            if not (error.misfit.source in ("field", "document") and _widen(table)):
                raise
    return _write_file(table, options, warn)


def _widen(table: Table) -> bool:
    try:
        return table.widen()
    except ValueError as error:  # the columns inferred from all rows differ from those of the first rows
        raise CommandError(
            f"the inferred columns changed after reading all rows: {error}; or give the columns with --schema"
        ) from error


def _write_file(table: Table, options: TableExportOptions, warn: Callable[[str], None]) -> int:
    table.error = None
    try:
        with _opened(options.path) as file:
            gate = _WriteDiscardingFile(file, shown=options.path == "-" and options.stdout_is_terminal)
            return _write_rows(table, gate, options, warn)
    except OSError:
        if table.error is not None:  # pyarrow keeps only the message of the original exception
            raise table.error from None
        raise


def _is_pipe(name: str) -> bool:
    """Return whether the output is a pipe or a device, which must not be replaced by a new file."""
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


class _WriteDiscardingFile:
    """A file wrapper that discards all writes except those made inside a `passing()` block.

    This keeps pyarrow from appending the file footer after an error.

    If `shown` is true, the file is a terminal, and control characters are escaped.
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


def _write_rows(
    table: Table, gate: _WriteDiscardingFile, options: TableExportOptions, warn: Callable[[str], None]
) -> int:
    import pyarrow as pa
    from pyarrow import csv, parquet

    from liftbridge.admin.export.table_formulas import FormulaEscaper

    form = options.format
    rows = 0
    with pa.RecordBatchReader.from_stream(table) as batches:
        escaper = None
        if form == "csv" and not options.exact:
            escaper = FormulaEscaper(batches.schema, options.base64_columns)
        with gate.passing():
            if form == "parquet":
                writer = parquet.ParquetWriter(gate, batches.schema, compression="zstd")
            elif form == "csv":
                writer = csv.CSVWriter(gate, escaper.schema if escaper else batches.schema)
            else:
                writer = pa.ipc.new_file(gate, batches.schema)
        for group in _row_groups(batches, _ROW_GROUP_BYTES if form == "parquet" else 0):
            part = pa.Table.from_batches(group)
            with gate.passing():
                writer.write_table(escaper.escaped(part) if escaper else part)
            rows += sum(map(len, group))
        with gate.passing():
            writer.close()
    if escaper and escaper.changed:
        warn(
            f"{counted(escaper.changed, 'cell')} got an apostrophe, so that spreadsheets see no formula; "
            "--exact leaves it out"
        )
    return rows


def _row_groups(batches: Any, size: int) -> Iterator[list[Any]]:
    """Group record batches into about `size` bytes each, since small row groups make Parquet slow to read."""
    group = []
    collected = 0
    for batch in batches:
        group.append(batch)
        collected += batch.nbytes
        if collected >= size:
            yield group
            group = []
            collected = 0
    if group:
        yield group
