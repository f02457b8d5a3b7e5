"""Decrypts the values of encrypted streams of the original server.

It encrypts values only, each by itself. An encrypted value has one byte with the length of a wrapped data
key, this key, a nonce of 12 bytes, and the ciphertext with its tag (AES-256-GCM). The data key is wrapped
with the master key by AES-KWP, as ours are. A server uses one data key until it stops.
"""

from __future__ import annotations

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.keywrap import InvalidUnwrap, aes_key_unwrap_with_padding

from liftbridge.importing.errors import ImportingError
from liftbridge.log.encryption_keys import VARIABLE, Keyring

_WRAPPED = 40  # bytes of a wrapped data key
_NONCE = 12
_LEAST = 1 + _WRAPPED + _NONCE + 16
# Data keys that are remembered; the original has one for each run of a server.
_KEPT = 1024


class Values:
    """Decrypts values. Call it with a stored value.

    `keyring` has the master keys. None if there are none; then every encrypted value is an error.
    """

    def __init__(self, keyring: Keyring | None) -> None:
        self._masters = () if keyring is None else keyring.masters
        self._ciphers: dict[bytes, AESGCM] = {}

    def __call__(self, value: bytes) -> bytes:
        """Return the plain value. One that was stored before the encryption was switched on stays as it is.

        Raises ImportingError if no master key fits.
        """
        if not is_sealed(value):
            return value
        wrapped = value[1 : 1 + _WRAPPED]
        cipher = self._ciphers.get(wrapped) or self._unwrap(wrapped)
        if cipher is None:
            raise ImportingError(
                f"it is encrypted, and {VARIABLE} has another key or none; set it to the key of the original "
                "server, and run the command again"
            )
        nonce = 1 + _WRAPPED
        try:
            return cipher.decrypt(value[nonce : nonce + _NONCE], value[nonce + _NONCE :], None)
        except InvalidTag:
            raise ImportingError("its encrypted value is damaged; import a copy of the directory") from None

    def opens(self, value: bytes) -> bool:
        """Whether the value is encrypted with one of the master keys."""
        return is_sealed(value) and self._unwrap(value[1 : 1 + _WRAPPED]) is not None

    def _unwrap(self, wrapped: bytes) -> AESGCM | None:
        for master in self._masters:
            try:
                cipher = AESGCM(aes_key_unwrap_with_padding(master.secret, wrapped))
            except (InvalidUnwrap, ValueError):
                continue
            if len(self._ciphers) >= _KEPT:
                self._ciphers.clear()
            self._ciphers[wrapped] = cipher
            return cipher
        return None


def is_sealed(value: bytes) -> bool:
    """Whether a value has the form of an encrypted one. Text can have it, too."""
    return len(value) >= _LEAST and value[0] == _WRAPPED


def seems_encrypted(value: bytes) -> bool:
    """Whether a value is likely to be encrypted: a wrapped key is no text."""
    if not is_sealed(value):
        return False
    try:
        value[1 : 1 + _WRAPPED].decode()
    except UnicodeDecodeError:
        return True
    return False
