"""What the tests of tables share. pyarrow and Polars are slow to import, so they load on first use."""

from __future__ import annotations

import json
import signal
from collections.abc import Iterable
from typing import Any

from liftbridge.client import Outgoing


def __getattr__(name: str) -> Any:
    """Provide the module `polars`."""
    if name != "polars":
        raise AttributeError(name)
    import polars

    # Polars installs a handler for Ctrl-C on import. Other tests in this process need that of Python.
    signal.signal(signal.SIGINT, signal.getsignal(signal.SIGINT))
    return polars


def read(table: Any) -> Any:
    """All rows as a pyarrow table, which pyarrow has checked."""
    import pyarrow as pa

    found = pa.RecordBatchReader.from_stream(table).read_all()
    found.validate(full=True)
    return found


def rows(table: Any) -> list[dict[str, Any]]:
    """All rows in the order of partition and offset, with times in nanoseconds."""
    found = read(table).sort_by([("partition", "ascending"), ("offset", "ascending")])
    place = found.column_names.index("timestamp")
    return found.set_column(place, "timestamp", found["timestamp"].cast("int64")).to_pylist()


def offsets(table: Any) -> list[int]:
    return read(table)["offset"].to_pylist()


def publish(client: Any, stream: str, messages: Iterable[bytes | Outgoing]) -> None:
    with client.publisher(stream) as publisher:
        publisher.send_batch(messages)


def orders(count: int, partitions: int = 1) -> list[Outgoing]:
    """Messages with JSON, keys and headers."""
    return [
        Outgoing(
            json.dumps({"id": number, "amount": number / 4, "tags": ["new"] * (number % 3)}).encode(),
            (b"eu", b"us", b"")[number % 3],
            {"trace": b"%d" % (number % 4)} if number % 2 else {},
            number % partitions,
        )
        for number in range(count)
    ]


def subscribed(client: Any, stream: str) -> list[dict[str, Any]]:
    """What `rows` should return, from subscriptions."""
    found = []
    for number in sorted(client.stream(stream).partitions):
        with client.subscribe(stream, number, start="earliest", stop="latest") as messages:
            found += [
                {
                    "partition": number,
                    "offset": each.offset,
                    "timestamp": each.timestamp,
                    "subject": each.subject,
                    "key": each.key or None,
                    "value": each.value,
                    "headers": sorted(
                        item for item in each.headers.items() if item[0] not in ("subject", "reply")
                    ),
                }
                for each in messages
            ]
    return found
