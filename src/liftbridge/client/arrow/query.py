"""The validated arguments of `Client.table`, shared by all table sources."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Literal, TypeVar

from liftbridge.client.arrow.columns import TableColumnSpec, of_schema
from liftbridge.client.errors import NotFoundError, Reason
from liftbridge.client.values import OnGap, StopPosition, Timestamp, nanoseconds_of
from liftbridge.protocol.coverage import EARLIEST, LATEST, Period
from liftbridge.protocol.filters import SubscriptionFilter

TableStart = Literal["earliest", "latest_per_key"] | int | datetime | Timestamp
"""Where a table begins in each partition."""

_FORMS = ("bytes", "text", "base64")
_T = TypeVar("_T")


@dataclass(frozen=True)
class TableQuery:
    """The rows and columns that a table should contain. `Client.table` explains most attributes.

    Attributes:
        first, last: The offset range, inclusive. `first` is None to start at the beginning of the log.
        since, until: The time range in ns, inclusive.
        latest_per_key: Whether the table has only the newest message of each key.
        document: The type of the JSON values, if a schema was given.
    """

    stream: str
    partitions: tuple[int, ...] | None
    first: int | None
    last: int
    since: int
    until: int
    latest_per_key: bool
    filter: SubscriptionFilter
    key: str
    value: str
    document: TableColumnSpec | None
    columns: tuple[str, ...] | None
    flat: bool
    allow_nulls: bool
    on_gap: OnGap | None

    @classmethod
    def of(
        cls,
        stream: str,
        *,
        partitions: Iterable[int] | None,
        start: TableStart,
        stop: StopPosition,
        subjects: Iterable[str] | None,
        keys: Iterable[bytes] | None,
        headers: Mapping[str, bytes | None] | None,
        key: str = "bytes",
        value: str = "bytes",
        schema: object = None,
        columns: Iterable[str] | None = None,
        flat: bool = False,
        allow_nulls: bool = False,
        on_gap: OnGap | None = None,
    ) -> TableQuery:
        """Validate the arguments and build a query. Raises ValueError and TypeError."""
        if key not in _FORMS:
            raise ValueError(f'key must be "bytes", "text" or "base64", not {key!r}; to filter, use `keys=`')
        if value not in (*_FORMS, "json"):
            raise ValueError(f'value must be "bytes", "text", "base64" or "json", not {value!r}')
        if schema is not None and value not in ("bytes", "json"):
            raise ValueError(f"a schema requires JSON values, so it cannot be used with value={value!r}")
        latest_per_key = start == "latest_per_key"
        if latest_per_key and stop not in ("latest", None):
            raise ValueError("a table of the latest message per key cannot have a stop position")
        first, since = _position("start", "earliest" if latest_per_key else start, "earliest")
        last, until = _position("stop", "latest" if stop is None else stop, "latest")
        return cls(
            stream=stream,
            partitions=_distinct_items("partitions", partitions, int),
            first=first,
            last=LATEST if last is None else last,
            since=EARLIEST if since is None else since,
            until=LATEST if until is None else until,
            latest_per_key=latest_per_key,
            filter=SubscriptionFilter.of(subjects, keys, headers),
            key=key,
            value=value if schema is None else "json",
            document=None if schema is None else of_schema(schema),
            columns=_distinct_items("columns", columns, str),
            flat=flat,
            allow_nulls=allow_nulls,
            on_gap=on_gap,
        )

    @property
    def period(self) -> Period:
        return Period(self.since, self.until)

    @property
    def offsets(self) -> range:
        return range(self.first or 0, min(self.last + 1, LATEST))

    def chosen(self, existing: Collection[int]) -> list[int]:
        """Return the partitions to read. Raises NotFoundError if one is not in `existing`."""
        for number in self.partitions or ():
            if number not in existing:
                raise NotFoundError.of(
                    Reason.PARTITION_NOT_FOUND, f"stream {self.stream!r} has no partition {number}"
                )
        return sorted(existing if self.partitions is None else self.partitions)


def _position(name: str, given: object, word: str) -> tuple[int | None, int | None]:
    """Convert a position to an (offset, time) pair. Both are None if it equals the keyword `word`."""
    if isinstance(given, (datetime, Timestamp)):
        return None, max(EARLIEST, min(nanoseconds_of(given), LATEST))
    if isinstance(given, int) and given >= 0:
        return min(given, LATEST), None
    if given != word:
        raise ValueError(f'{name} of a table must be "{word}", an offset or a time, not {given!r}')
    return None, None


def _distinct_items(name: str, given: Iterable[_T] | None, kind: type[_T]) -> tuple[_T, ...] | None:
    """Validate a list argument, and return its distinct items."""
    if given is None:
        return None
    if isinstance(given, (str, bytes, int)):
        raise TypeError(f"{name} must be a list: write [{given!r}], not {given!r}")
    items = tuple(given)
    for item in items:
        if not isinstance(item, kind):
            raise TypeError(
                f"the items of {name} must be {kind.__name__}, but {item!r} is {type(item).__name__}"
            )
    return tuple(dict.fromkeys(items))
