"""Gives a follower its leader's saved producer table, when it has copied a log that lacks some messages.

As the next leader, the follower could otherwise not tell a new message from a retry of a removed one, and
would have to refuse both (`log/deduplication.py`).

Tests: tests/virtual/test_virtual_removed_numbers.py.
"""

from __future__ import annotations

import struct
import uuid
from collections.abc import Callable

import trio

from liftbridge.broker.replication.replica import PartitionReplica
from liftbridge.broker.requests import BYTES, Codec, NoResponse, PeerRequest, RequestRouter
from liftbridge.core.metadata.model import PartitionKey
from liftbridge.log import LogClosedError

# The follower copies nothing while it waits, and has to stay in sync.
TIMEOUT = 2.0
MAX_TABLE_BYTES = 32 << 20  # a response may have 36 MiB

_KEY = struct.Struct("<16sI")


def _encode_key(key: PartitionKey) -> bytes:
    return _KEY.pack(key[0].bytes, key[1])


def _decode_key(data: bytes) -> PartitionKey:
    stream_id, partition = _KEY.unpack(data)
    return uuid.UUID(bytes=stream_id), partition


SAVED_PRODUCERS = PeerRequest("replication.producers", Codec(_encode_key, _decode_key), BYTES, is_bulk=True)


async def ask_producers(requests: RequestRouter, server: str, key: PartitionKey) -> bytes | None:
    """Return a server's saved table of a partition, b"" if it has none, or None if it does not answer."""
    answer = await requests.ask(server, SAVED_PRODUCERS, key, TIMEOUT)
    return None if isinstance(answer, NoResponse) else answer


async def answer_producers(
    find: Callable[[PartitionKey], PartitionReplica | None], key: PartitionKey
) -> bytes:
    """Answer `ask_producers`. `find` returns this server's replica of a partition."""
    replica = find(key)
    if replica is None:
        return b""
    try:
        content = await trio.to_thread.run_sync(replica.log.export_producers)
    except LogClosedError:
        return b""
    return content if len(content) <= MAX_TABLE_BYTES else b""
