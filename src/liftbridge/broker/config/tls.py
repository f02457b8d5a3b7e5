"""Creates the TLS contexts for gRPC clients, for other servers and for NATS.

The files are read at startup. If one is missing or invalid, the functions here raise ConfigError with the key
and the path. The minimum version is TLS 1.2. A private key with a passphrase is refused, because a server
cannot prompt for it.
"""

from __future__ import annotations

import ssl
from collections.abc import Callable
from functools import partial
from pathlib import Path

from liftbridge.broker.config.keys import ClusteringConfig, NatsConfig, TlsConfig
from liftbridge.broker.config.values import ConfigError
from liftbridge.util.reloading_tls import ReloadingSSLContext, describe_tls_error, load_authorities, load_pair


def server_ssl_context(tls: TlsConfig, *, accept_no_certificate: bool = False) -> ssl.SSLContext | None:
    """Return the context for the gRPC listener (ALPN h2), or None when TLS is off.

    With client authentication, a client needs a certificate signed by `tls.client.auth.ca`. With tokens or
    `accept_no_certificate`, the certificate is optional but must be valid.
    """
    if tls.key is None or tls.cert is None:
        return None
    context = _context_with_certificate(ssl.PROTOCOL_TLS_SERVER, "h2", tls.cert, tls.key)
    if tls.client_auth_enabled:
        tokens = tls.client_authz_enabled and tls.client_authz_tokens is not None
        context.verify_mode = ssl.CERT_OPTIONAL if tokens or accept_no_certificate else ssl.CERT_REQUIRED
        # A resumed session skips the verification of the certificate chain, and would get a new ticket, so a
        # client could outlast its certificates forever. See also `accept_tls`.
        context.options |= ssl.OP_NO_TICKET
        context.num_tickets = 0
        assert tls.client_auth_ca is not None, "the configuration is checked"
        _load_authorities(partial(load_authorities, context), "tls.client.auth.ca", tls.client_auth_ca)
    return context


def http_ssl_context(tls: TlsConfig) -> ssl.SSLContext:
    """Return the context for metrics and health over HTTPS, with the certificate of the gRPC listener."""
    assert tls.key is not None, "TLS is on"
    assert tls.cert is not None, "TLS is on"
    return _context_with_certificate(ssl.PROTOCOL_TLS_SERVER, "http/1.1", tls.cert, tls.key)


def peer_ssl_context(tls: TlsConfig, clustering: ClusteringConfig) -> ssl.SSLContext | None:
    """Return the context for connections to other servers of the cluster, or None when TLS is off.

    The server presents its own certificate and verifies the other server's, including its host name. It
    trusts `clustering.tls.ca` if set, otherwise `tls.client.auth.ca`, otherwise the system's CAs.
    """
    if tls.key is None or tls.cert is None:
        return None
    context = _context_with_certificate(ssl.PROTOCOL_TLS_CLIENT, "h2", tls.cert, tls.key)
    if clustering.tls_ca is not None:
        _load_authorities(partial(load_authorities, context), "clustering.tls.ca", clustering.tls_ca)
    elif tls.client_auth_ca is not None:
        _load_authorities(partial(load_authorities, context), "tls.client.auth.ca", tls.client_auth_ca)
    else:
        context.load_default_certs(ssl.Purpose.SERVER_AUTH)
    return context


def nats_ssl_context(nats: NatsConfig) -> ssl.SSLContext | None:
    """Return the context for connections to NATS, or None when the configuration does not ask for TLS.

    A `nats.tls` key or a `tls://` URL turns TLS on. The server's certificate is verified against
    `nats.tls.ca`, or against the system's CAs. New connections pick up changed files.
    """
    pair = (nats.tls_cert, nats.tls_key)
    if pair == (None, None) and nats.tls_ca is None and not any(u.startswith("tls://") for u in nats.servers):
        return None
    context = ReloadingSSLContext()
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    if nats.tls_ca is None:
        context.load_default_certs(ssl.Purpose.SERVER_AUTH)
    else:
        _load_authorities(context.load_verify_locations, "nats.tls.ca", nats.tls_ca)
    if nats.tls_cert is not None and nats.tls_key is not None:
        _load_pair(context.load_cert_chain, "nats.tls.cert", nats.tls_cert, "nats.tls.key", nats.tls_key)
    return context


def _context_with_certificate(protocol: int, alpn: str, cert: Path, key: Path) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_alpn_protocols([alpn])
    _load_pair(partial(load_pair, context), "tls.cert", cert, "tls.key", key)
    return context


def _load_pair(load: Callable[..., None], cert_key: str, cert: Path, key_key: str, key: Path) -> None:
    _check_readable(cert_key, cert)
    _check_readable(key_key, key)
    try:
        # Without this argument, OpenSSL would prompt on the terminal for the passphrase of an encrypted key.
        load(cert, key, password="")
    except (ssl.SSLError, ValueError, OSError) as error:
        raise ConfigError(
            f"{cert_key} {cert} and {key_key} {key} cannot be used: "
            f"{_pair_fault(cert_key, cert, key_key, key) or describe_tls_error(error)}; give a certificate "
            "and its private key in PEM form, the key without a pass phrase"
        ) from None


def _pair_fault(cert_key: str, cert: Path, key_key: str, key: Path) -> str:
    """Diagnose a certificate and key file that failed to load. Returns "" if no cause is found.

    OpenSSL's own message for most of these problems is just "PEM lib".
    """
    try:
        certificates = cert.read_text("latin-1")
        private = key.read_text("latin-1")
    except OSError:
        return ""
    if "\0" in certificates + private:
        return ""  # the error of `load_pair` names this cause
    if "-----BEGIN CERTIFICATE-----" not in certificates:
        if "PRIVATE KEY-----" in certificates:
            return f"{cert_key} has a private key and no certificate"
        if "CERTIFICATE REQUEST-----" in certificates:
            return f"{cert_key} has a certificate request, which an authority still has to sign"
        return f"{cert_key} has no line -----BEGIN CERTIFICATE-----"
    if certificates.count("-----BEGIN ") != certificates.count("-----END "):
        return f"{cert_key} is incomplete: a line -----END CERTIFICATE----- is missing"
    if "PRIVATE KEY-----" not in private:
        return f"{key_key} has no private key"
    return f"{key_key} has a pass phrase" if "ENCRYPTED" in private else ""


def _load_authorities(load: Callable[..., None], key: str, path: Path) -> None:
    _check_readable(key, path)
    try:
        load(path)
    except (ssl.SSLError, ValueError, OSError) as error:
        raise ConfigError(
            f"{key} {path} cannot be used: {describe_tls_error(error)}; give certificates in PEM form"
        ) from None


def _check_readable(key: str, path: Path) -> None:
    try:
        with path.open("rb") as file:
            file.read(1)
    except OSError as error:
        raise ConfigError(f"{key}: cannot read {path}: {error.strerror or error}") from None
