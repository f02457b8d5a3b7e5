"""A stream as a table: an object that Polars, DuckDB, pandas and pyarrow read as an Arrow C stream.

A table keeps no rows. Each reader gets a scan, which takes gRPC messages from a source, and lets `_table.pyx`
make batches of columns from them. That happens in the thread that asks for the next batch. The sources are in
`table_server.py` and in `liftbridge.tables`.

Invariants:

- A scan reads nothing before its first batch is asked for. DuckDB opens several just for their schema.
- A scan holds one batch, and what its source has read ahead.
- A scan that fails never looks complete. What a scan leaves out is counted and logged.
"""

from __future__ import annotations

import atexit
import logging
import math
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Container, Generator, Sequence
from contextlib import closing
from functools import lru_cache
from typing import NamedTuple, Protocol

from liftbridge.client._tables.columns import Column, columns_of, has_unknown_types
from liftbridge.client._tables.core import FilterRules, Rows, close_streams, stream_capsule
from liftbridge.client._tables.inference import Shape
from liftbridge.client._tables.misfits import Misfit, misfits_of, python_advice
from liftbridge.client._tables.query import Query
from liftbridge.client.errors import ClientClosedError, LiftbridgeError
from liftbridge.client.values import Gap

SAMPLE_ROWS = 1000
BATCH_BYTES = 8 << 20
BATCH_SECONDS = 0.25
"""A batch ends after so long, even without rows: DuckDB notices Ctrl-C only between two batches."""
LOOKAHEAD_BYTES = 64 << 20
"""How far a new table reads beyond its sample, for a column whose type the sample does not reveal."""
_PARTITION_SAMPLE_ROWS = 100
_EXIT_SECONDS = 2.0

_CACHED_RULES = 64  # for so many partitions, because the subjects of a filter can take a megabyte

logger = logging.getLogger("liftbridge.client")
_exiting = threading.Event()


class TableError(LiftbridgeError):
    """The source of a table cannot be read. The text says where, and what to do."""


class Piece(NamedTuple):
    """Whole gRPC messages of a partition, perhaps none, and the share of the source that is read by now."""

    partition: int
    frames: bytes | bytearray
    done: float


class Source(Protocol):
    """The messages in the range of a table. Several threads may read them, each from the beginning."""

    partition_count: int
    """How many partitions the stream has, including those that are not read."""

    def read(self, enough: Container[int] | None = None) -> Generator[Piece | Gap, None, None]:
        """Yield the messages. While it waits for them, it yields an empty piece every `BATCH_SECONDS`.

        `enough` is for a sample: partitions come one after the other, and each may end when it is in there.
        """


class Table:
    """Rows of a stream, for everything that reads `__arrow_c_stream__`; made by `Client.table`.

    Any number of queries may read it, also at the same time, and all see the same rows. They are in the order
    of their offsets within a partition. Between partitions there is no order.

    Attributes:
        missing: how many offsets retention or a purge has removed since the table was made, as far as queries
            have noticed.
        error: why the last query that failed could not read the table. Its reader gets only the text.
        on_progress: a function of yours. While a query runs, it gets the share that is read, from 0 to 1.
        on_misfit: a function of yours instead of the warnings. Before each batch and at the end, it gets
            each `Misfit` so far. If it raises, the query fails.
    """

    def __init__(self, query: Query, source: Source, check: Callable[[], None] = lambda: None) -> None:
        """Blocks while it reads a sample for `value="json"`. `check` is called meanwhile, and may raise."""
        self.missing = 0
        self.error: Exception | None = None
        self.on_progress: Callable[[float], None] | None = None
        self.on_misfit: Callable[[Misfit], None] | None = None
        self._query = query
        self._source = source
        self._lock = threading.RLock()  # the garbage collector may close a scan while another one holds it
        self._misfits: dict[str, int] = {}
        self._rules = lru_cache(_CACHED_RULES)(lambda number: FilterRules(*query.filter.encoded(number)))
        self._shape = Shape() if query.document is None and query.value == "json" else None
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
        """How many values are null because they did not fit, by column, as far as queries have read.

        "(no JSON object)" counts messages whose fields are all null for that reason. "(other fields)" counts
        fields without a column, because the first 1,000 rows do not have them.
        """
        with self._lock:
            return dict(self._misfits)

    def widen(self) -> bool:
        """Read all rows, and widen the inferred types of `value="json"` to fit them. This blocks.

        Returns whether the columns have changed. They are for later queries; no query may run meanwhile.
        """
        if self._shape is None:
            return False
        before = self._columns
        # A wider type may not fit the rows before it, as a float does not fit large integers.
        while self._read_ahead(self._shape, lambda: None, math.inf, lambda: True):
            pass
        self._columns, self._misfits = self._columns_named(self._query.columns), {}
        return self._columns != before

    @property
    def has_unknown_types(self) -> bool:
        """Whether a column is text only because no row has revealed its type so far."""
        return has_unknown_types(self._columns)

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        """Return a new Arrow C stream in a PyCapsule. `requested_schema` is ignored."""
        return stream_capsule(_Scan(self))

    def __repr__(self) -> str:
        return f"<table of stream {self._query.stream!r}: {', '.join(self.columns)}>"

    def _rows(self, columns: Sequence[Column]) -> Rows:
        return Rows(columns, None, BATCH_BYTES)

    def _filtered(self, rows: Rows, piece: Piece) -> Rows:
        """Prepare rows for a piece. They check the filter, because files and older servers send
        everything."""
        if self._query.filter:
            rows.set_filter(self._rules(piece.partition if self._source.partition_count > 1 else None))
        return rows

    def _document(self) -> Column | None:
        """The type of the JSON in values; None if they are not read as JSON."""
        return self._query.document if self._shape is None else self._shape.column()

    def _columns_named(self, names: Sequence[str] | None) -> list[Column]:
        query = self._query
        return columns_of(query.key, query.value, self._document(), names, flat=query.flat)

    def _is_incomplete(self) -> bool:
        """Whether further rows could reveal a column that was asked for, or its type."""
        try:
            return has_unknown_types(self._columns_named(self._query.columns))
        except ValueError:
            return True

    def _sample(self, shape: Shape, check: Callable[[], None]) -> None:
        """Look at the first rows, and at some of each partition, because those often differ."""
        rows, seen, enough = self._rows([]), Counter[int](), set[int]()
        with closing(self._source.read(enough)) as pieces:
            for piece in pieces:
                check()
                if isinstance(piece, Gap) or not piece.frames or piece.partition in enough:
                    continue
                left = max(SAMPLE_ROWS - seen.total(), _PARTITION_SAMPLE_ROWS - seen[piece.partition])
                values = self._filtered(rows, piece).values(piece.frames, left)
                for value in values:
                    shape.add_document(value)
                seen[piece.partition] += len(values)
                if len(values) == left:
                    enough.add(piece.partition)

    def _read_ahead(
        self, shape: Shape, check: Callable[[], None], budget: float, is_needed: Callable[[], bool]
    ) -> bool:
        """Add the values that do not fit their types to the shape. Returns whether a type has changed.

        The C core checks each piece, so that Python parses only those with such a value.
        """
        document = first = shape.column()
        columns = self._json_columns()
        with closing(self._source.read()) as pieces:
            for piece in pieces:
                check()
                if isinstance(piece, Gap):
                    continue
                if self.on_progress is not None:
                    self.on_progress(piece.done)
                if not self._fits(piece, columns):
                    for value in self._filtered(self._rows([]), piece).values(piece.frames, sys.maxsize):
                        shape.add_document(value)
                    document, columns = shape.column(), self._json_columns()
                    if not is_needed():
                        break
                if (budget := budget - len(piece.frames)) <= 0:
                    break
        return document != first

    def _json_columns(self) -> list[Column]:
        return [each for each in self._columns_named(None) if each.source in ("field", "document")]

    def _fits(self, piece: Piece, columns: Sequence[Column]) -> bool:
        rest = memoryview(piece.frames)
        while rest:
            rows = self._filtered(self._rows(columns), piece)
            rest = rest[rows.add(piece.partition, rest) :]
            if rows.misfits() or rows.other_fields[0] or rows.untyped[0]:
                return False
        return True

    def _note_gap(self, gap: Gap, missing: int) -> None:
        """A scan has met a gap, and lacks so many offsets in all."""
        with self._lock:
            is_news, self.missing = missing > self.missing, max(missing, self.missing)
        if is_news:
            logger.warning(
                "the table of stream %r lacks offsets %d to %d of partition %d: retention or a purge has "
                "removed them. Begin later, or let the stream keep more",
                *(gap.stream, gap.first, gap.next - 1, gap.partition),
            )
        if self._query.on_gap is not None:
            self._query.on_gap(gap)

    def _misfits_in(self, rows: Rows) -> list[Misfit]:
        return misfits_of(rows, self._columns, inferred=self._shape is not None)

    def _report_misfits(self, rows: Rows) -> None:
        """A scan is about to hand over a batch."""
        if self.on_misfit is not None:
            for misfit in self._misfits_in(rows):
                self.on_misfit(misfit)

    def _count_misfits(self, rows: Rows) -> None:
        """A scan has ended. All scans read the same rows, so the highest count is the best one."""
        for misfit in self._misfits_in(rows):
            with self._lock:
                if misfit.count <= self._misfits.get(misfit.name, 0):
                    continue
                self._misfits[misfit.name] = misfit.count
            if self.on_misfit is None:
                advice = python_advice(misfit, self._document())
                logger.warning("the table of stream %r: %s; %s", self._query.stream, misfit.summary, advice)


class _Scan:
    """One pass over a table, as `stream_capsule` needs it."""

    def __init__(self, table: Table) -> None:
        self.rows = table._rows(table._columns)
        self._table = table
        self._batches = self._fill_batches()

    def fill(self) -> bool:
        """Add the next batch to `rows`. False at the end."""
        try:
            return next(self._batches, False)
        except Exception as error:
            self._table.error = error
            raise

    def close(self) -> None:
        """Stop reading."""
        self._batches.close()

    def _fill_batches(self) -> Generator[bool, None, None]:
        table, rows = self._table, self.rows
        missing, due = 0, time.monotonic() + BATCH_SECONDS
        try:
            with closing(table._source.read()) as pieces:
                for piece in pieces:
                    if _exiting.is_set():
                        raise ClientClosedError("Python is ending")
                    if isinstance(piece, Gap):
                        missing += piece.count
                        table._note_gap(piece, missing)
                        continue
                    rest = memoryview(piece.frames)
                    while rest or time.monotonic() >= due:
                        rest = rest[table._filtered(rows, piece).add(piece.partition, rest) :]
                        if rows.full or time.monotonic() >= due:
                            table._report_misfits(rows)
                            yield True
                            due = time.monotonic() + BATCH_SECONDS
                    if table.on_progress is not None:
                        table.on_progress(piece.done)
        finally:
            table._count_misfits(rows)
        table._report_misfits(rows)
        if len(rows):
            yield True


@atexit.register
def _end_scans() -> None:
    """Let the threads of readers leave Python before it ends. They would crash the process afterwards."""
    _exiting.set()
    deadline = time.monotonic() + _EXIT_SECONDS
    while close_streams() and time.monotonic() < deadline:
        time.sleep(0.001)
