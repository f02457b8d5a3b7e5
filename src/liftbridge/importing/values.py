"""Decrypts the values of encrypted streams of the original server.

That server encrypts only values, each one separately. An encrypted value has one byte with the length of a
wrapped data key, this key, a nonce of 12 bytes, and the ciphertext with its tag (AES-256-GCM). The data key
is wrapped with the master key by AES-KWP, as ours are. A server uses one data key until it stops.
"""

from __future__ import annotations

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.keywrap import InvalidUnwrap, aes_key_unwrap_with_padding

from liftbridge.importing.errors import DataImportError
from liftbridge.log.encryption_keys import MASTER_KEY_VARIABLE, MasterKeyring

_WRAPPED_KEY_BYTES = 40  # bytes of a wrapped data key
_NONCE_BYTES = 12
_MIN_ENCRYPTED_BYTES = 1 + _WRAPPED_KEY_BYTES + _NONCE_BYTES + 16
# Maximum number of cached data keys. The original creates one each time a server starts.
_MAX_CACHED_KEYS = 1024


class ValueDecryptor:
    """A callable that decrypts the stored values of the original server.

    `keyring` holds the master keys. If it is None, every encrypted value raises an error.
    """

    def __init__(self, keyring: MasterKeyring | None) -> None:
        self._masters = () if keyring is None else keyring.masters
        self._ciphers: dict[bytes, AESGCM] = {}

    def __call__(self, value: bytes) -> bytes:
        """Return the plaintext. A value that was stored before encryption was enabled is returned unchanged.

        Raises DataImportError if no master key fits.
        """
        if not is_sealed(value):
            return value
        wrapped = value[1 : 1 + _WRAPPED_KEY_BYTES]
        cipher = self._ciphers.get(wrapped) or self._unwrap(wrapped)
        if cipher is None:
            # The caller prefixes this text with the offset and file of the message.
            raise DataImportError(
                f"its value is encrypted, and {MASTER_KEY_VARIABLE} has another key or none; set it to the "
                "key of the original server, and run the command again"
            )
        nonce = 1 + _WRAPPED_KEY_BYTES
        try:
            return cipher.decrypt(value[nonce : nonce + _NONCE_BYTES], value[nonce + _NONCE_BYTES :], None)
        except InvalidTag:
            # The caller prefixes this text with the offset and file of the message.
            raise DataImportError("its encrypted value is damaged; import a copy of the directory") from None

    def opens(self, value: bytes) -> bool:
        """Return whether the value is encrypted under one of the master keys."""
        return is_sealed(value) and self._unwrap(value[1 : 1 + _WRAPPED_KEY_BYTES]) is not None

    def _unwrap(self, wrapped: bytes) -> AESGCM | None:
        for master in self._masters:
            try:
                cipher = AESGCM(aes_key_unwrap_with_padding(master.secret, wrapped))
            except (InvalidUnwrap, ValueError):
                continue
            if len(self._ciphers) >= _MAX_CACHED_KEYS:
                self._ciphers.clear()
            self._ciphers[wrapped] = cipher
            return cipher
        return None


def is_sealed(value: bytes) -> bool:
    """Return whether a value has the layout of an encrypted one. Plain text can match by chance."""
    return len(value) >= _MIN_ENCRYPTED_BYTES and value[0] == _WRAPPED_KEY_BYTES


def seems_encrypted(value: bytes) -> bool:
    """Return whether a value is probably encrypted.

    It must have the layout of an encrypted value, and binary data instead of UTF-8 text where the key would
    be.
    """
    if not is_sealed(value):
        return False
    try:
        value[1 : 1 + _WRAPPED_KEY_BYTES].decode()
    except UnicodeDecodeError:
        return True
    return False
