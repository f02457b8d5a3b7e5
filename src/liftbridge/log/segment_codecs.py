"""Chooses the codec of a segment: from the options of the log if it is new, otherwise from its header.

An encrypted segment has its own data key from its creation. An existing one is opened with the master keys of
the server. If its key is wrapped with an older master key, it is wrapped again with the current one. Opening
a log thus rotates it to the new master key. If this fails, the old wrapping stays and remains valid.

Invariants:

- A log with encryption never stores records in a segment without a data key, and does not open without a
  master key.
- If the master key of a segment is missing, the log does not open, because its content is not lost and must
  not be skipped. If the data key of a segment is damaged, the log opens, and the encrypted
  batches count as damage.
"""

from __future__ import annotations

import logging
import os
import threading
import uuid
from pathlib import Path

from liftbridge._log import BatchCodec
from liftbridge.log.encryption_keys import (
    MASTER_KEY_VARIABLE,
    DamagedKeyError,
    MasterKeyring,
    MissingKeyError,
    encode_slot,
    key_of,
    needs_rewrap,
    new_data_key,
    rewrap,
    unwrap,
)
from liftbridge.log.options import LogOptions

logger = logging.getLogger("liftbridge.log")


class SegmentCodecFactory:
    """The codec factory for the segments of one log. `keyring` is None if the server has no master keys."""

    __slots__ = ("_keyring", "_options", "_partition", "_rotation_lock", "_stream_id")

    def __init__(
        self, stream_id: uuid.UUID, partition: int, options: LogOptions, keyring: MasterKeyring | None
    ) -> None:
        self._stream_id = stream_id
        self._partition = partition
        self._options = options
        self._keyring = keyring
        self._rotation_lock = threading.Lock()

    def configure(self, options: LogOptions) -> None:
        self._options = options

    def fresh(self) -> tuple[BatchCodec, bytes]:
        """Return the codec of a new segment, and the key slots for its header block.

        Raises MissingKeyError if the log is encrypted and there is no master key.
        """
        if not self._options.encryption:
            return self._codec(None), b""  # a codec is still needed to decode compressed batches
        if self._keyring is None:
            raise MissingKeyError(
                "the log is to be encrypted, and this server has no usable master key; "
                f"start it with one in {MASTER_KEY_VARIABLE}"
            )
        data_key = new_data_key()
        return self._codec(data_key), encode_slot(self._keyring.wrap(data_key))

    def of(self, block: bytes, path: Path) -> BatchCodec:
        """Return the codec of an existing segment with this header block.

        If its data key is wrapped with an older master key, it is wrapped again, and the file changes. Raises
        MissingKeyError; DamagedKeyError if the master key cannot unwrap it; LogError.
        """
        try:
            key = key_of(block, path)
        except DamagedKeyError as error:
            # Open the segment without a key. Only its encrypted batches, if it has any, are unreadable.
            logger.error("%s", error)  # noqa: TRY400
            key = None
        if key is None:
            return self._codec(None)
        data_key = unwrap(key, self._keyring, path)
        assert self._keyring is not None
        if needs_rewrap(block, key, self._keyring):
            self._rotate(path, self._keyring)
        return self._codec(data_key)

    def _codec(self, data_key: bytes | None) -> BatchCodec:
        return BatchCodec(self._stream_id, self._partition, self._options.compression, data_key)

    def _rotate(self, path: Path, keyring: MasterKeyring) -> None:
        try:
            with self._rotation_lock:
                fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)
                try:
                    rewrap(fd, path, keyring)
                    logger.debug("%s is encrypted under master key %08x from now on", path, keyring.active.id)
                finally:
                    os.close(fd)
        except OSError as error:
            # The segment can still be read, but the old master key is still needed.
            logger.warning("%s is still encrypted under an older master key: %s", path, error)
