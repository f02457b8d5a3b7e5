"""A stream as a table: an object that Polars, DuckDB, pandas and pyarrow read as an Arrow C stream.

A table keeps no rows. Each reader gets a scan, which takes gRPC messages from a source, and lets `_table.pyx`
make batches of columns from them. That happens in the thread that asks for the next batch. The sources are in
`table_server.py` and in `liftbridge.tables`.

Invariants:

- A scan reads nothing before its first batch is asked for. DuckDB opens several just for their schema.
- A scan holds one batch, and what its source has read ahead.
- A scan that fails never looks complete. What a scan leaves out is counted and logged.

Tests: tests/client/test_client_table.py.
"""

from __future__ import annotations

import atexit
import logging
import threading
import time
from collections import Counter
from collections.abc import Callable, Container, Generator, Mapping, Sequence
from contextlib import closing
from typing import NamedTuple, Protocol

from liftbridge._table import FilterRules, Rows, close_streams, stream_capsule
from liftbridge.client.errors import ClientClosedError, LiftbridgeError
from liftbridge.client.table_columns import Column, columns_of
from liftbridge.client.table_inference import Shape
from liftbridge.client.table_query import Query
from liftbridge.client.values import Gap

SAMPLE_ROWS = 1000
BATCH_BYTES = 8 << 20
BATCH_SECONDS = 0.25
"""A batch ends after so long, even without rows: DuckDB notices Ctrl-C only between two batches."""
NO_OBJECT = "(no JSON object)"
OTHER_FIELDS = "(other fields)"
_PARTITION_SAMPLE_ROWS = 100
_EXIT_SECONDS = 2.0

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
    """

    def __init__(self, query: Query, source: Source, check: Callable[[], None] = lambda: None) -> None:
        """Blocks while it reads a sample for `value="json"`. `check` is called meanwhile, and may raise."""
        self.missing = 0
        self.error: Exception | None = None
        self.on_progress: Callable[[float], None] | None = None
        self._query = query
        self._source = source
        self._lock = threading.RLock()  # the garbage collector may close a scan while another one holds it
        self._misfits: dict[str, int] = {}
        document = query.document
        if document is None and query.value == "json":
            document = self._infer(check)
        self._columns = columns_of(query.key, query.value, document, query.columns, flat=query.flat)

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

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        """Return a new Arrow C stream in a PyCapsule. `requested_schema` is ignored."""
        return stream_capsule(_Scan(self))

    def __repr__(self) -> str:
        return f"<table of stream {self._query.stream!r}: {', '.join(self.columns)}>"

    def _rows(self, columns: Sequence[Column]) -> Rows:
        """The rows check the filter themselves, because files and older servers send all messages."""
        wanted = self._query.filter
        return Rows(columns, FilterRules(*wanted.encoded()) if wanted else None, BATCH_BYTES)

    def _infer(self, check: Callable[[], None]) -> Column:
        """Look at the first rows, and at some of each partition, because those often differ."""
        shape, rows, seen, enough = Shape(), self._rows([]), Counter[int](), set[int]()
        with closing(self._source.read(enough)) as pieces:
            for piece in pieces:
                check()
                if isinstance(piece, Gap) or not piece.frames or piece.partition in enough:
                    continue
                left = max(SAMPLE_ROWS - seen.total(), _PARTITION_SAMPLE_ROWS - seen[piece.partition])
                values = rows.values(piece.frames, left)
                for value in values:
                    shape.add_document(value)
                seen[piece.partition] += len(values)
                if len(values) == left:
                    enough.add(piece.partition)
        return shape.column()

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

    def _note_misfits(self, found: Mapping[str, tuple[int, int, int]]) -> None:
        """A scan has ended. All scans read the same rows, so the highest count is the best one."""
        for name, (count, partition, offset) in found.items():
            with self._lock:
                if count <= self._misfits.get(name, 0):
                    continue
                self._misfits[name] = count
            logger.warning(
                "the table of stream %r: %s (%d in all, such as at offset %d of partition %d)",
                *(self._query.stream, _misfit_text(name), count, offset, partition),
            )


def _misfit_text(name: str) -> str:
    if name == NO_OBJECT:
        return "messages that are no JSON objects have only nulls; the column raw_value shows them"
    if name == OTHER_FIELDS:
        return f"fields that the first {SAMPLE_ROWS:,} rows do not have are left out; name them in a schema"
    return f"values that do not fit column {name!r} are null; choose another type for it"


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
                        rest = rest[rows.add(piece.partition, rest) :]
                        if rows.full or time.monotonic() >= due:
                            yield True
                            due = time.monotonic() + BATCH_SECONDS
                    if table.on_progress is not None:
                        table.on_progress(piece.done)
        finally:
            inferred = {OTHER_FIELDS: rows.other_fields} if table._query.document is None else {}
            table._note_misfits({**rows.misfits(), NO_OBJECT: rows.no_objects, **inferred})
        if len(rows):
            yield True


@atexit.register
def _end_scans() -> None:
    """Let the threads of readers leave Python before it ends. They would crash the process afterwards."""
    _exiting.set()
    deadline = time.monotonic() + _EXIT_SECONDS
    while close_streams() and time.monotonic() < deadline:
        time.sleep(0.001)
