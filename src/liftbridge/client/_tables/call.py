"""`Client.table`. It imports the code for tables when it is called, so other programs do not load it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal

if TYPE_CHECKING:
    import os
    from collections.abc import Callable, Iterable, Mapping

    from liftbridge.client._connections.routing import Router
    from liftbridge.client._subscribe.subscription import OnGap
    from liftbridge.client._tables.query import Start
    from liftbridge.client._tables.table import Table
    from liftbridge.client.options import Options
    from liftbridge.client.values import StopPosition

_NOT_OF_QUERIES = ("self", "resume", "source")


class TableCall:
    """The part of `Client` that makes tables."""

    _router: Router
    _options: Options

    async def table(
        self,
        stream: str,
        *,
        partitions: Iterable[int] | None = None,
        start: Start = "earliest",
        stop: StopPosition = "latest",
        subjects: Iterable[str] | None = None,
        keys: Iterable[bytes] | None = None,
        headers: Mapping[str, bytes | None] | None = None,
        key: Literal["bytes", "text", "base64"] = "bytes",
        value: Literal["bytes", "text", "base64", "json"] = "bytes",
        schema: object = None,
        columns: Iterable[str] | None = None,
        flat: bool = False,
        on_gap: OnGap | None = None,
        resume: bool = False,
        source: str | os.PathLike[str] | None = None,
    ) -> Table:
        """Return a stream as a table for Polars, DuckDB, pandas and pyarrow. docs/guides/tables.md explains
        it.

        The table ends with the messages that the stream has now. Each query reads them from the servers, over
        connections of its own. So the table works in any thread, and after the client is closed.

        Args:
            partitions: which ones; None for all.
            start: where to begin in each partition: "earliest", an offset or a time.
            stop: where to end, inclusive: "latest", an offset or a time.
            subjects: only messages on one of these NATS subjects; wildcards are allowed.
            keys: only messages with one of these keys.
            headers: only messages with all of these headers. A value of None stands for any value.
            key: the type of the column `key`.
            value: the type of the column `value`. With "json", each field gets a column instead, with the
                type that it has in the first 1,000 rows.
            schema: the fields of the JSON and their types, such as `{"amount": float, "tags": [str]}`.
            columns: only these columns, in this order.
            flat: headers, lists and objects become JSON text, as CSV needs it.
            on_gap: is called with a `Gap` when retention has removed rows before a query has read them. If it
                raises, the query fails.
            resume: resume partitions that are paused.
            source: read this instead of the servers: a backup file, `s3://bucket/path` or a data directory.
                `liftbridge.tables.table` does the same without a client.

        Raises:
            NotFoundError: there is no such stream or partition.
            PartitionPausedError: a partition is paused, and `resume` is False.
            ValueError, TypeError: an argument makes no sense.
            ModuleNotFoundError: only liftbridge-client is installed, not the full package.
        """
        arguments = {name: given for name, given in locals().items() if name not in _NOT_OF_QUERIES}
        from liftbridge.client._tables.query import Query
        from liftbridge.client._tables.server import table_of_servers

        if source is not None:
            from importlib.metadata import entry_points

            from anyio.to_thread import run_sync

            # The readers of files need the server's code, so the full package registers them as a plugin.
            plugins = entry_points(group="liftbridge.client")
            if "file_tables" not in plugins.names:
                raise ModuleNotFoundError(
                    "client.table(source=...) needs the full package liftbridge: run `pip install .` in the "
                    "repository of Liftbridge"
                )
            read: Callable[..., Table] = plugins["file_tables"].load().table_of_source
            return await run_sync(read, source, Query.of(**arguments), abandon_on_cancel=True)
        return await table_of_servers(self._router, self._options, Query.of(**arguments), resume=resume)
