"""`Client.table`. The table code is imported on first use, so that other programs do not load it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal

if TYPE_CHECKING:
    import os
    from collections.abc import Callable, Iterable, Mapping

    from liftbridge.client._connections.routing import RpcRouter
    from liftbridge.client.arrow.query import TableStart
    from liftbridge.client.arrow.table import Table
    from liftbridge.client.options import Options
    from liftbridge.client.values import OnGap, StopPosition

_NON_QUERY_ARGUMENTS = ("self", "resume", "source")


class ClientTableMixin:
    """The table method of `Client`."""

    _router: RpcRouter
    _options: Options

    async def table(
        self,
        stream: str,
        *,
        partitions: Iterable[int] | None = None,
        start: TableStart = "earliest",
        stop: StopPosition = "latest",
        subjects: Iterable[str] | None = None,
        keys: Iterable[bytes] | None = None,
        headers: Mapping[str, bytes | None] | None = None,
        key: Literal["bytes", "text", "base64"] = "bytes",
        value: Literal["bytes", "text", "base64", "json"] = "bytes",
        schema: object = None,
        columns: Iterable[str] | None = None,
        flat: bool = False,
        allow_nulls: bool = False,
        on_gap: OnGap | None = None,
        resume: bool = False,
        source: str | os.PathLike[str] | None = None,
    ) -> Table:
        """Return a stream as a table for Polars, DuckDB, pandas and pyarrow (docs/guides/tables.md).

        The table ends at the stream's current last message. Each query reads the messages from the servers
        over its own connections, so the table works in any thread, even after the client is closed.

        Args:
            partitions: The partitions to read. Defaults to all.
            start: Where to start in each partition: "earliest", an offset or a time. "latest_per_key" selects
                the current values of a keyed stream, which are read at once and kept in memory.
            stop: Where to stop, inclusive: "latest", an offset or a time.
            subjects: Include only messages with one of these NATS subjects. Wildcards are allowed.
            keys: Include only messages with one of these keys.
            headers: Include only messages with all of these headers. None matches any value.
            key: The type of the column `key`.
            value: The type of the column `value`. With "json", each JSON field becomes a column instead, and
                its type is inferred from the first 1,000 rows. A query fails at a later row that does not
                fit, and `Table.widen` then infers the types from all rows.
            schema: The JSON fields and their types, such as `{"amount": float, "tags": [str]}`.
            columns: The columns to include, in this order.
            flat: Convert headers, lists and objects to JSON text, as CSV requires.
            allow_nulls: Read a value that does not fit its column as null, and leave out fields that have no
                column, instead of failing the query. `Table.misfits` counts them.
            on_gap: Called with a `Gap` when retention has removed rows before a query read them. The query
                then goes on, unless this raises an exception. Without it, the query fails.
            resume: Resume paused partitions.
            source: A backup file, `s3://bucket/path` or data directory to read instead of the servers.
                `liftbridge.tables.table` does the same without a client.

        Raises:
            NotFoundError: The stream or partition does not exist.
            PartitionPausedError: A partition is paused, and `resume` is False.
            ValueError: An argument has an invalid value.
            TypeError: An argument has the wrong type.
            ModuleNotFoundError: Only liftbridge-client is installed, not the full package.
        """
        arguments = {name: given for name, given in locals().items() if name not in _NON_QUERY_ARGUMENTS}
        from liftbridge.client._tables.server import table_of_servers
        from liftbridge.client.arrow.query import TableQuery

        if source is not None:
            from importlib.metadata import entry_points

            from anyio.to_thread import run_sync

            # Reading files needs server code, which the client must not import. The full package therefore
            # registers the file readers as an entry point.
            plugins = entry_points(group="liftbridge.client")
            if "file_tables" not in plugins.names:
                raise ModuleNotFoundError(
                    "client.table(source=...) needs the full package liftbridge: run `pip install .` in the "
                    "repository of Liftbridge"
                )
            read: Callable[..., Table] = plugins["file_tables"].load().table_of_source
            return await run_sync(read, source, TableQuery.of(**arguments), abandon_on_cancel=True)
        return await table_of_servers(self._router, self._options, TableQuery.of(**arguments), resume=resume)
