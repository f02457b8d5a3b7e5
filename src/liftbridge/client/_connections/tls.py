"""Creates the TLS context of a client, which picks up renewed files (`util/reloading_tls.py`)."""

from __future__ import annotations

import os
import ssl
from os import PathLike, fspath

from liftbridge.util.passphrase import PassphraseCallback
from liftbridge.util.reloading_tls import ReloadingSSLContext


def tls_context(
    *,
    ca: str | PathLike[str] | None = None,
    certificate: str | PathLike[str] | None = None,
    key: str | PathLike[str] | None = None,
    password: str | None = None,
) -> ssl.SSLContext:
    """Create a TLS context for `connect(..., tls=...)` that reloads its files when they change.

    Args:
        ca: A file with the CA certificates for verifying servers. Defaults to those of the system.
        certificate: A file with this client's certificate, for mutual TLS.
        key: A file with the private key. Not needed if the certificate file contains the key.
        password: The passphrase of an encrypted key. Defaults to prompting on the terminal.

    Raises:
        OSError: A file cannot be read.
        ssl.SSLError: A file has invalid contents.
        ValueError: `key` is given without `certificate`, the passphrase is wrong, or there is no terminal to
            prompt for it.
    """
    if key is not None and certificate is None:
        raise ValueError("a key needs a certificate: pass certificate=... as well")
    context = ReloadingSSLContext()
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    if ca is None:
        context.load_default_certs()
    else:
        context.load_verify_locations(ca)
    if certificate is not None:
        phrase = PassphraseCallback(key or certificate, password)
        try:
            context.load_cert_chain(certificate, key, phrase)
        except ssl.SSLError as error:
            if not phrase.was_needed:
                raise
            raise ValueError(
                f"the pass phrase of the key in {fspath(key or certificate)} is wrong"
            ) from error
    context.set_alpn_protocols(["h2"])
    if keylog := os.environ.get("SSLKEYLOGFILE"):
        context.keylog_filename = keylog
    return context
