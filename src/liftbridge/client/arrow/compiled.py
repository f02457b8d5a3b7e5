"""Imports of the compiled table code, with a helpful error for liftbridge-client, which lacks it."""

try:
    from liftbridge.native._table import (
        ArrowBatchBuilder,
        FilterRules,
        PartitionScanCursor,
        close_streams,
        stream_capsule,
    )
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        "client.table needs the full package liftbridge, because liftbridge-client has no compiled code: run "
        "`pip uninstall liftbridge-client`, then `pip install .` in the repository of Liftbridge",
        name=error.name,
    ) from None

__all__ = ["FilterRules", "ArrowBatchBuilder", "PartitionScanCursor", "close_streams", "stream_capsule"]
