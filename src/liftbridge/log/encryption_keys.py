"""Master keys, and the per-segment data keys that the master keys encrypt.

A master key has 16 or 32 bytes that an operator has chosen: the text of LIFTBRIDGE_ENCRYPTION_KEY, and one
line of a file for each older key. Master keys never encrypt messages directly. Every segment has its own data
key, 32 random bytes. It is stored in the header block of the segment, wrapped with a master key by AES-KWP
(RFC 5649). Rotating the master key therefore rewrites only a few bytes per segment, not the whole log.

The header block has two slots for the wrapped key, so that the old one stays until the new one is on disk.
Each slot begins a 512-byte sector of its own, at 1024 and 2048, and is zero when it is free. Little-endian:

    0    8s  magic, "LBDATKEY"
    8   u16  slot version, 1
   10   u16  length of the wrapped key
   12   u32  id of the master key
   16   u64  sequence number, from 1; the slot with the higher number is current
   24  64s   wrapped key, padded with zeros
   88   u32  CRC-32C of everything before

The id of a master key is the beginning of its hash. It only says which key to try. The integrity check of
AES-KWP shows whether it is the right one. So the id reveals no more than the wrapped key does.

Invariants:

- After a crash at any moment of a rotation, one slot is intact and has the data key of the segment.
- A slot that is neither free nor intact never means "not encrypted".
"""

from __future__ import annotations

import codecs
import hashlib
import os
import struct
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from liftbridge._log import SEGMENT_HEADER_BYTES, crc32c
from liftbridge.log.errors import LogError
from liftbridge.log.files import sync_data
from liftbridge.util.durable_files import write_all

MASTER_KEY_VARIABLE = "LIFTBRIDGE_ENCRYPTION_KEY"
OLD_KEYS_SETTING = "streams.encryption.old.keys.file"
MAX_OLD_KEYS_BYTES = 65536
SLOT_POSITIONS = (1024, 2048)
SLOT_BYTES = 512
DATA_KEY_BYTES = 32

_KEY_SIZES = (16, 32)
_ID_DOMAIN = b"liftbridge master key id\0"
_MAGIC = b"LBDATKEY"
_SLOT_VERSION = 1
_FIELDS = struct.Struct("<8sHHIQ64s")
_CHECKSUM = struct.Struct("<I")
_WRAPPED_ROOM = 64


class MasterKeyError(ValueError):
    """A master key is missing or unusable. The message names the key and the remedy."""


class MissingKeyError(LogError):
    """The server does not have the master key that an encrypted log needs."""


class DamagedKeyError(LogError):
    """The wrapped data key of a segment is damaged. Its encrypted batches cannot be read."""


class _UnknownKeySlotError(ValueError):
    """A key slot is intact, but was written in a newer format."""


@dataclass(frozen=True)
class MasterKey:
    """A key that wraps data keys. `id` is a number from 1 to 2^32 - 1."""

    id: int
    secret: bytes = field(repr=False)

    @classmethod
    def of(cls, secret: bytes, origin: str) -> MasterKey:
        """Create a key from 16 or 32 bytes. Otherwise raises MasterKeyError, which names their `origin`."""
        if len(secret) not in _KEY_SIZES:
            raise MasterKeyError(
                f"{origin}: invalid AES key size: {len(secret)} bytes; "
                "a key is a string of exactly 16 or 32 bytes"
            )
        (number,) = struct.unpack_from("<I", hashlib.sha256(_ID_DOMAIN + secret).digest())
        return cls(number or 1, secret)


@dataclass(frozen=True)
class WrappedKey:
    """A data key in a slot (0 or 1), wrapped with the master key `key_id`."""

    key_id: int
    wrapped: bytes
    sequence: int = 1
    slot: int = 0


class MasterKeyring:
    """The master keys of a server. The active one wraps new data keys, older ones only unwrap existing ones.

    Raises MasterKeyError if two different keys have the same id.
    """

    def __init__(self, active: MasterKey, older: Iterable[MasterKey] = ()) -> None:
        self.active = active
        self._keys = {active.id: active}
        for key in older:
            if self._keys.setdefault(key.id, key).secret != key.secret:
                raise MasterKeyError(
                    f"two different master keys have the id {key.id:08x}; replace one of them with a new key"
                )

    @classmethod
    def load(cls, environ: Mapping[str, str], old_keys: Path | None = None) -> MasterKeyring:
        """Load the active key from LIFTBRIDGE_ENCRYPTION_KEY, and older keys from the file `old_keys`.

        The file has one key per line. Empty lines are ignored. Raises MasterKeyError.
        """
        text = environ.get(MASTER_KEY_VARIABLE, "")
        if not text:
            raise MasterKeyError(
                f"{MASTER_KEY_VARIABLE} is not set (invalid AES key size: 0 bytes); "
                "set it to a string of exactly 16 or 32 bytes, the same at every start"
            )
        active = MasterKey.of(os.fsencode(text), MASTER_KEY_VARIABLE)
        return cls(active, [] if old_keys is None else _read_old_keys(old_keys))

    @property
    def masters(self) -> tuple[MasterKey, ...]:
        """All master keys, the active one first."""
        return tuple(self._keys.values())

    def __contains__(self, key_id: int) -> bool:
        return key_id in self._keys

    def wrap(self, data_key: bytes) -> WrappedKey:
        from cryptography.hazmat.primitives.keywrap import aes_key_wrap_with_padding

        return WrappedKey(self.active.id, aes_key_wrap_with_padding(self.active.secret, data_key))

    def unwrap(self, key: WrappedKey, path: Path) -> bytes:
        """Return the data key of a segment file. Raises MissingKeyError, DamagedKeyError."""
        from cryptography.hazmat.primitives.keywrap import InvalidUnwrap, aes_key_unwrap_with_padding

        master = self._keys.get(key.key_id)
        if master is None:
            raise _missing_key_error(key, path)
        try:
            data_key = aes_key_unwrap_with_padding(master.secret, key.wrapped)
        except InvalidUnwrap:
            data_key = b""
        if len(data_key) != DATA_KEY_BYTES:
            raise DamagedKeyError(
                f"{path}: the key of the segment does not unwrap with master key {key.key_id:08x}, which "
                "its header names as the wrapping key; restore the file from a copy, or delete the stream "
                "and lose its messages"
            )
        return data_key


def new_data_key() -> bytes:
    return os.urandom(DATA_KEY_BYTES)


def unwrap(key: WrappedKey, keyring: MasterKeyring | None, path: Path) -> bytes:
    """Like `MasterKeyring.unwrap`, but also accept a server that has no master keys."""
    if keyring is None:
        raise _missing_key_error(key, path)
    return keyring.unwrap(key, path)


def _missing_key_error(key: WrappedKey, path: Path) -> MissingKeyError:
    return MissingKeyError(
        f"{path}: the segment is encrypted, and this server does not have master key {key.key_id:08x}; "
        f"start it with that key in {MASTER_KEY_VARIABLE}, or, if it is an older one, in the file named by "
        f"{OLD_KEYS_SETTING}"
    )


def _read_old_keys(path: Path) -> list[MasterKey]:
    try:
        with path.open("rb") as file:
            content = file.read(MAX_OLD_KEYS_BYTES + 1)
    except OSError as error:
        raise MasterKeyError(f"cannot read the old keys in {path}: {error.strerror or error}") from None
    if len(content) > MAX_OLD_KEYS_BYTES:
        raise MasterKeyError(
            f"{path}: a file of old keys may be at most {MAX_OLD_KEYS_BYTES // 1024} KiB long"
        )
    if b"\0" in content:  # no variable can hold such a key
        raise MasterKeyError(f"{path} has NUL bytes, as UTF-16 does; save the file as UTF-8")
    # The file is not decoded, because a key may have any other bytes.
    lines = enumerate(content.removeprefix(codecs.BOM_UTF8).splitlines(), start=1)
    return [MasterKey.of(line, f"{path}, line {number}") for number, line in lines if line.strip()]


# ---- slots ----


def encode_slot(key: WrappedKey) -> bytes:
    assert 0 < len(key.wrapped) <= _WRAPPED_ROOM, (
        f"a wrapped key of {len(key.wrapped)} bytes does not fit into a key slot"
    )
    fields = _FIELDS.pack(_MAGIC, _SLOT_VERSION, len(key.wrapped), key.key_id, key.sequence, key.wrapped)
    return (fields + _CHECKSUM.pack(crc32c(fields))).ljust(SLOT_BYTES, b"\0")


def decode_slots(block: bytes) -> WrappedKey | None:
    """Return the current key in a header block, or None if both slots are free.

    Raises ValueError if the key is damaged, or if its format is unknown.
    """
    slots = [block[position : position + SLOT_BYTES] for position in SLOT_POSITIONS]
    keys = [key for slot, sector in enumerate(slots) if (key := _decode_slot(sector, slot)) is not None]
    if keys:
        return max(keys, key=lambda key: key.sequence)
    if b"".join(slots).strip(b"\0"):
        raise ValueError("the wrapped key of the segment is damaged")
    return None


def _decode_slot(sector: bytes, slot: int) -> WrappedKey | None:
    """Return the key in a sector, or None if it is free or damaged."""
    if len(sector) != SLOT_BYTES:
        return None
    fields = sector[: _FIELDS.size]
    if not fields.strip(b"\0") or _CHECKSUM.unpack_from(sector, _FIELDS.size) != (crc32c(fields),):
        return None
    magic, version, length, key_id, sequence, wrapped = _FIELDS.unpack(fields)
    if magic != _MAGIC or version != _SLOT_VERSION or length > _WRAPPED_ROOM:
        raise _UnknownKeySlotError(
            "the segment's key is in a format that this version does not know; use the newer version"
        )
    return WrappedKey(key_id, wrapped[:length], sequence, slot)


def key_of(block: bytes, path: Path) -> WrappedKey | None:
    """Return the wrapped key in the header block of a segment file, or None if the segment is not encrypted.

    Raises DamagedKeyError if the slots are damaged, LogError if a later version has written them.
    """
    try:
        return decode_slots(block)
    except _UnknownKeySlotError as error:
        raise LogError(f"{path}: {error}") from None
    except ValueError as error:
        raise DamagedKeyError(
            f"{path}: {error}; restore the file from a copy, or delete the stream and lose its messages"
        ) from None


def needs_rewrap(block: bytes, key: WrappedKey, keyring: MasterKeyring) -> bool:
    """Return whether a segment's key is wrapped with an old master key, or a rotation is unfinished."""
    position = SLOT_POSITIONS[1 - key.slot]
    return key.key_id != keyring.active.id or bool(block[position : position + SLOT_BYTES].strip(b"\0"))


def rewrap(fd: int, path: Path, keyring: MasterKeyring) -> None:
    """Wrap the data key of a segment file with the active master key, and delete the old wrapping. Blocks.

    Also completes an interrupted call. `fd` is open for writing, and the change is synced. Raises
    MissingKeyError, DamagedKeyError or OSError. The segment stays readable after an OSError.
    """
    block = os.pread(fd, SEGMENT_HEADER_BYTES, 0)
    key = key_of(block, path)
    if key is None:
        return
    other = 1 - key.slot
    if key.key_id != keyring.active.id:
        fresh = keyring.wrap(keyring.unwrap(key, path))
        slot = WrappedKey(fresh.key_id, fresh.wrapped, key.sequence + 1, other)
        write_all(fd, encode_slot(slot), SLOT_POSITIONS[other])
        sync_data(fd)
        other = key.slot
    elif not needs_rewrap(block, key, keyring):
        return
    # Clear the other slot, which holds the key wrapped with the old master key, or a partial write.
    write_all(fd, bytes(SLOT_BYTES), SLOT_POSITIONS[other])
    sync_data(fd)
