"""Converts the ids of erased messages to the form that version 0.5 recognises.

In a keyed log, the hash of an id covers the key of its message (`native/log/message_ids.h`). Version 0.5
hashes only the id, and may lead again until the upgrade is finished. Current servers accept both forms.

Tests: tests/system/clustering/test_keyed_upgrade.py.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from xxhash import xxh64_intdigest

from liftbridge._log import RecordFilter
from liftbridge.broker.partitions.reading.decoding import messages_in
from liftbridge.core.metadata.erasures import ERASED_ID
from liftbridge.log import CorruptBatchError, Log
from liftbridge.protocol.names import MESSAGE_ID_HEADER


def ids_without_keys(log: Log, entries: Iterable[bytes]) -> list[bytes]:
    """Convert `ERASED_ID` entries. One whose message is gone or damaged stays as it is. Blocks."""
    anything = RecordFilter()
    converted = []
    anything.keep_placeholders()
    for offset, timestamp, scoped, crc in map(ERASED_ID.unpack, entries):
        digest = scoped
        frames = b""
        if offset >= log.start_offset:
            with suppress(CorruptBatchError):
                frames = log.reader.read_frames(offset, offset + 1, b"", only=anything)[0]
        for message in messages_in(frames):
            if message_id := message.headers.get(MESSAGE_ID_HEADER):
                digest = xxh64_intdigest(message_id)
            elif message.key:  # an expired message is read without its headers
                digest ^= xxh64_intdigest(message.key)
        converted.append(ERASED_ID.pack(offset, timestamp, digest, crc))
    return converted
