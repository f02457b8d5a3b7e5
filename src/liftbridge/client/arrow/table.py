"""A stream as a table, which Polars, DuckDB, pandas and pyarrow read as an Arrow C stream.

A table holds no rows. Each reader gets a scan, which takes gRPC messages from a source and has
`_table.pyx` convert them to column batches, in the thread that requests the next batch. The sources are
in `client/_tables` and `liftbridge.tables`.

Invariants:
- A scan reads nothing until its first batch is requested. DuckDB opens several scans just for their schema.
- A scan holds one batch, plus its source's read-ahead.
- A failed scan never looks complete.
- A scan fails before it hands out a batch that lacks a row or a value, unless the program has accepted that.
"""

from __future__ import annotations

import atexit
import math
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Container, Generator, Sequence
from contextlib import closing
from functools import lru_cache
from typing import NamedTuple, Protocol, TypeAlias

from liftbridge.client.arrow.columns import (
    TableColumnSpec,
    columns_of,
    has_structs,
    has_unknown_types,
    with_known_types,
)
from liftbridge.client.arrow.compiled import ArrowBatchBuilder, FilterRules, close_streams, stream_capsule
from liftbridge.client.arrow.inference import JsonTypeInferrer
from liftbridge.client.arrow.misfits import (
    ColumnTypeMismatch,
    field_without_column,
    is_kept_raw,
    misfits_of,
    refusal_text,
)
from liftbridge.client.arrow.query import TableQuery
from liftbridge.client.errors import ClientClosedError, LiftbridgeError
from liftbridge.client.values import Gap
from liftbridge.protocol.coverage import UncoveredPeriod, log_uncovered

SAMPLE_ROWS = 1000
BATCH_BYTES = 8 << 20
BATCH_SECONDS = 0.25
"""The maximum time spent on a batch, even an empty one. DuckDB notices Ctrl-C only between batches."""
LOOKAHEAD_BYTES = 64 << 20
"""If a column is null in all sampled rows, up to this many more bytes are read to infer its type."""
_PARTITION_SAMPLE_ROWS = 100
_EXIT_TIMEOUT = 2.0

_CACHED_RULES = 64  # the number of per-partition filters to cache; each can take a megabyte

_exiting = threading.Event()


class TableError(LiftbridgeError):
    """The source of a table cannot be read, or the table would be wrong. The message says what to do."""


class MessageChunk(NamedTuple):
    """Zero or more complete gRPC messages of a partition, and the fraction of the source read so far."""

    partition: int
    frames: bytes | bytearray
    done: float


SourceItem: TypeAlias = MessageChunk | Gap | UncoveredPeriod
"""Messages, offsets that were removed during the scan, or a period that the source has never had."""


class TableRowSource(Protocol):
    """A provider of a table's messages. Several threads may read it, each from the beginning."""

    partition_count: int
    """How many partitions the stream has, including those that are not read."""

    def read(self, enough: Container[int] | None = None) -> Generator[SourceItem, None, None]:
        """Yield the messages in chunks, with an empty chunk every `BATCH_SECONDS` while waiting.

        `enough` is for sampling: partitions are then yielded one after another, and each may stop early once
        the caller adds it to `enough`.
        """


class Table:
    """The rows of a stream, for any library that reads `__arrow_c_stream__`. Created by `Client.table`.

    Any number of queries may read the table, even concurrently, and all see the same rows. Rows are ordered
    within each partition, but not across partitions.

    Attributes:
        missing: The number of offsets that queries found removed by retention or a purge.
        uncovered: The parts of the period between `start` and `stop` for which a query found that messages
            may be missing, as `UncoveredPeriod` values. They are also logged.
        error: The exception of the last failed query. The querying library sees only its text.
        on_progress: An optional callback that receives the fraction read, from 0 to 1, during a query.
        on_misfit: An optional callback that decides about values that do not fit their column.
            Before every batch and at the end, it is called with each `ColumnTypeMismatch` found so far. If it
            raises, the query fails. Otherwise the values are null, as with `allow_nulls`.
    """

    def __init__(
        self,
        query: TableQuery,
        source: TableRowSource,
        check: Callable[[], None] = lambda: None,
        *,
        shares_subjects: bool = False,
    ) -> None:
        """Create the table. With `value="json"` this blocks to read a sample, which `check` may abort.

        `shares_subjects` says that the partitions add no suffix to the subjects. It matters only for files,
        because a server that has such streams applies the filter itself.
        """
        self.missing = 0
        self.uncovered: list[UncoveredPeriod] = []
        self.error: Exception | None = None
        self.on_progress: Callable[[float], None] | None = None
        self.on_misfit: Callable[[ColumnTypeMismatch], None] | None = None
        self._query = query
        self._source = source
        self._has_suffixes = source.partition_count > 1 and not shares_subjects
        self._lock = threading.RLock()  # reentrant, as the garbage collector may close a scan at any time
        self._misfits: dict[str, int] = {}
        self._rules = lru_cache(_CACHED_RULES)(lambda number: FilterRules(*query.filter.encoded(number)))
        self._shape = JsonTypeInferrer() if query.document is None and query.value == "json" else None
        if self._shape is not None:
            self._sample(self._shape, check)
            if self._is_incomplete():
                self._read_ahead(self._shape, check, LOOKAHEAD_BYTES, self._is_incomplete)
        self._columns = self._columns_named(query.columns)

    @property
    def columns(self) -> list[str]:
        """The names of the columns."""
        return [column.name for column in self._columns if column.kind != "skipped"]

    @property
    def misfits(self) -> dict[str, int]:
        """The number of values in each column that did not fit its type, and that `allow_nulls` makes null.

        "(no JSON object)" counts the messages that are not JSON objects, whose fields are all null. "(other
        fields)" counts the fields that have no column because the first 1,000 rows lack them.
        """
        with self._lock:
            return dict(self._misfits)

    def widen(self) -> bool:
        """Read all rows, and widen the inferred types of `value="json"` to fit them.

        This blocks, and no query may run meanwhile. The new types apply to later queries.

        Returns:
            Whether the columns have changed.
        """
        if self._shape is None:
            return False
        before = self._columns
        # Repeat until no type changes, because earlier rows may not fit a widened type. For example, a float
        # cannot hold large integers exactly.
        while self._read_ahead(self._shape, lambda: None, math.inf, lambda: True):
            pass
        self._columns = self._columns_named(self._query.columns)
        self._misfits = {}
        return self._columns != before

    @property
    def has_unknown_types(self) -> bool:
        """Whether a column has defaulted to text because all its values so far were null."""
        return has_unknown_types(self._columns)

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        """Return a new Arrow C stream in a PyCapsule. `requested_schema` is ignored."""
        return stream_capsule(TableScan(self))

    def __repr__(self) -> str:
        return f"<table of stream {self._query.stream!r}: {', '.join(self.columns)}>"

    def _rows(self, columns: Sequence[TableColumnSpec]) -> ArrowBatchBuilder:
        return ArrowBatchBuilder(columns, None, BATCH_BYTES)

    def _filtered(self, rows: ArrowBatchBuilder, chunk: MessageChunk) -> ArrowBatchBuilder:
        """Configure `rows` with the query's filter for the chunk's partition, and return it.

        The filter is applied here because file sources and the original server return all messages.
        """
        if self._query.filter:
            rows.set_filter(self._rules(chunk.partition if self._has_suffixes else None))
        return rows

    def _document(self) -> TableColumnSpec | None:
        """Return the type of the JSON values, or None if values are not parsed as JSON."""
        return self._query.document if self._shape is None else self._shape.column()

    def _columns_named(self, names: Sequence[str] | None) -> list[TableColumnSpec]:
        query = self._query
        return columns_of(query.key, query.value, self._document(), names, flat=query.flat)

    def _is_incomplete(self) -> bool:
        """Return whether a requested column, or its type, is still missing from the sampled rows."""
        try:
            return has_unknown_types(self._columns_named(self._query.columns))
        except ValueError:
            return True

    def _sample(self, shape: JsonTypeInferrer, check: Callable[[], None]) -> None:
        """Sample the first rows, and some rows of each partition, because partitions often differ."""
        rows = self._rows([])
        seen = Counter[int]()
        enough = set[int]()
        with closing(self._source.read(enough)) as chunks:
            for chunk in chunks:
                check()
                if not isinstance(chunk, MessageChunk) or not chunk.frames or chunk.partition in enough:
                    continue
                left = max(SAMPLE_ROWS - seen.total(), _PARTITION_SAMPLE_ROWS - seen[chunk.partition])
                values = self._filtered(rows, chunk).values(chunk.frames, left)
                for value in values:
                    shape.add_document(value)
                seen[chunk.partition] += len(values)
                if len(values) == left:
                    enough.add(chunk.partition)

    def _read_ahead(
        self, shape: JsonTypeInferrer, check: Callable[[], None], budget: float, is_needed: Callable[[], bool]
    ) -> bool:
        """Scan the source and widen the inferred types in `shape` as needed. Return whether any changed.

        Native code checks each chunk first, so Python parses only the chunks that contain a type mismatch.
        """
        document = first = shape.column()
        columns = self._json_columns()
        with closing(self._source.read()) as chunks:
            for chunk in chunks:
                check()
                if not isinstance(chunk, MessageChunk):
                    continue
                if self.on_progress is not None:
                    self.on_progress(chunk.done)
                if not self._fits(chunk, columns):
                    for value in self._filtered(self._rows([]), chunk).values(chunk.frames, sys.maxsize):
                        shape.add_document(value)
                    document = shape.column()
                    columns = self._json_columns()
                    if not is_needed():
                        break
                if (budget := budget - len(chunk.frames)) <= 0:
                    break
        return document != first

    def _json_columns(self) -> list[TableColumnSpec]:
        return [each for each in self._columns_named(None) if each.source in ("field", "document")]

    def _fits(self, chunk: MessageChunk, columns: Sequence[TableColumnSpec]) -> bool:
        rest = memoryview(chunk.frames)
        while rest:
            rows = self._filtered(self._rows(columns), chunk)
            rest = rest[rows.add(chunk.partition, rest) :]
            if rows.misfits() or rows.other_fields[0] or rows.untyped[0]:
                return False
        return True

    def _report_gap(self, gap: Gap, missing: int) -> None:
        """Report a gap that a scan has found. `missing` is that scan's total of missing offsets."""
        with self._lock:
            self.missing = max(missing, self.missing)
        if self._query.on_gap is None:
            raise TableError(
                f"retention or a purge has removed offsets {gap.first} to {gap.next - 1} of partition "
                f"{gap.partition} of stream {gap.stream!r} before the query read them; create the table "
                "again, start later, or pass on_gap= to go on without such rows"
            )
        self._query.on_gap(gap)

    def _report_uncovered(self, periods: Sequence[UncoveredPeriod]) -> None:
        """Record and log those of a scan's uncovered periods that no earlier scan has found."""
        with self._lock:
            known = set(self.uncovered)
            new = [period for period in periods if period not in known]
            self.uncovered += new
        log_uncovered(new)

    def _misfits_in(self, rows: ArrowBatchBuilder) -> list[ColumnTypeMismatch]:
        # A field that appears late does not concern chosen columns, unless it may belong inside one of them.
        wants_all = self._shape is not None and (self._query.columns is None or has_structs(self._columns))
        return misfits_of(rows, self._columns, wants_all_fields=wants_all)

    def _field_without_column(self, chunk: MessageChunk) -> str:
        document = self._document()
        if document is None or self._shape is None:
            return ""
        values = self._filtered(self._rows([]), chunk).values(chunk.frames, sys.maxsize)
        return field_without_column(values, document)

    def _report_misfits(self, rows: ArrowBatchBuilder, field: str | None) -> None:
        """Raise if the scan has found values of the wrong type, unless the program accepts them."""
        query = self._query
        for misfit in self._misfits_in(rows):
            if self.on_misfit is not None:
                self.on_misfit(misfit)
            elif not (query.allow_nulls or is_kept_raw(misfit, query.columns or ())):
                text = refusal_text(
                    misfit, self._document(), inferred=self._shape is not None, field=field or ""
                )
                raise TableError(f"stream {query.stream!r}: {text}")

    def _count_misfits(self, rows: ArrowBatchBuilder) -> None:
        """Record the type mismatches that a finished scan found.

        All scans read the same rows, so each column keeps the highest count instead of the sum.
        """
        for misfit in self._misfits_in(rows):
            with self._lock:
                self._misfits[misfit.name] = max(misfit.count, self._misfits.get(misfit.name, 0))


class TableScan:
    """One pass over a table, with the interface that `stream_capsule` expects."""

    def __init__(self, table: Table) -> None:
        self.rows = table._rows(list(map(with_known_types, table._columns)))
        self._table = table
        self._batches = self._fill_batches()

    def fill(self) -> bool:
        """Add the next batch to `rows`, or return False at the end."""
        try:
            return next(self._batches, False)
        except Exception as error:
            self._table.error = error
            raise

    def close(self) -> None:
        self._batches.close()

    def _fill_batches(self) -> Generator[bool, None, None]:
        table = self._table
        rows = self.rows
        missing = 0
        late_field: str | None = None  # the builder only counts such fields
        uncovered = list[UncoveredPeriod]()
        due = time.monotonic() + BATCH_SECONDS
        try:
            with closing(table._source.read()) as chunks:
                for chunk in chunks:
                    if _exiting.is_set():
                        raise ClientClosedError("the table cannot be read, because Python is shutting down")
                    if isinstance(chunk, Gap):
                        missing += chunk.count
                        table._report_gap(chunk, missing)
                        continue
                    if isinstance(chunk, UncoveredPeriod):
                        uncovered.append(chunk)
                        continue
                    rest = memoryview(chunk.frames)
                    while rest or time.monotonic() >= due:
                        rest = rest[table._filtered(rows, chunk).add(chunk.partition, rest) :]
                        if late_field is None and rows.other_fields[0]:
                            late_field = table._field_without_column(chunk)
                        if rows.full or time.monotonic() >= due:
                            table._report_misfits(rows, late_field)
                            yield True
                            due = time.monotonic() + BATCH_SECONDS
                    if table.on_progress is not None:
                        table.on_progress(chunk.done)
        finally:
            table._report_uncovered(uncovered)
            table._count_misfits(rows)
        table._report_misfits(rows, late_field)
        if len(rows):
            yield True


@atexit.register
def _end_scans() -> None:
    """Close all scans at exit. Native reader threads that call into Python later would crash the process."""
    _exiting.set()
    deadline = time.monotonic() + _EXIT_TIMEOUT
    while close_streams() and time.monotonic() < deadline:
        time.sleep(0.001)
