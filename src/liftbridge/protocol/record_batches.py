"""The responses of `SubscribeBatches`.

Invariant: a response without records has the same bytes as in `Subscribe`, so handshakes, heartbeats and
reports need no code of their own.

Tests: tests/system/server/test_server_subscribe_batches.py.
"""

from __future__ import annotations

from liftbridge.protocol.names import API_SERVICE

SUBSCRIBE_BATCHES = API_SERVICE + "SubscribeBatches"
MAX_RECORD_BATCH_BYTES = 1 << 20
"""The largest response with several records. gRPC clients accept four times as much by default."""
RECORDS_TAG = b"\x6a"
"""The first byte of a response with records, and of no other response of either call."""


def max_batch_bytes(requested: int) -> int:
    """Return the size of the largest response with several records, given a request's `maxBatchBytes`."""
    return min(requested or MAX_RECORD_BATCH_BYTES, MAX_RECORD_BATCH_BYTES)
