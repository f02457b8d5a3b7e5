"""Tracks the validity of the certificates that this server uses, for metrics, warnings and reloads.

The files are read whenever the server loads them for TLS: at startup and on reloads. The dates are therefore
those of the certificates in use, even if the files have changed since.

Tests: tests/system/server/test_server_tls.py.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone
from pathlib import Path

import trio
from cryptography import x509

from liftbridge.broker.config.keys import ClusteringConfig, NatsConfig, TlsConfig
from liftbridge.broker.config.values import ConfigError

WARN_BEFORE = timedelta(days=30)
EXPIRY_CHECK_INTERVAL = 3600.0
WARNING_INTERVAL = timedelta(days=1)

logger = logging.getLogger("liftbridge")


@dataclass(frozen=True)
class CertificateInfo:
    """A file of certificates that is in use.

    Attributes:
        key: The configuration key that names the file.
        serial, begins, ends: Those of the certificate that decides whether the file is usable at all.
        first_subject, first_ends: Those of the certificate that expires first. Some peers may depend on it.
    """

    key: str
    path: Path
    serial: int
    begins: datetime
    ends: datetime
    first_subject: str
    first_ends: datetime

    def fault(self, now: datetime) -> str:
        """Return why the certificate is not valid at the time `now`, or "" if it is valid."""
        if now > self.ends:
            return f"{self.key} {self.path} expired on {_shown(self.ends)}"
        if now < self.begins:
            return f"{self.key} {self.path} is valid only from {_shown(self.begins)} on"
        return ""

    def warning(self, now: datetime) -> str:
        """Return the text that warns of the first expiry in this file."""
        if fault := self.fault(now):
            return f"{fault}: replace the file"
        when = f"expired on {_shown(self.first_ends)}"
        if now <= self.first_ends:
            when = f"expires on {_shown(self.first_ends)}, in {(self.first_ends - now).days} days"
        if self.first_ends == self.ends:
            return f"{self.key} {self.path} {when}: replace the file"
        return (
            f"the certificate {self.first_subject!r} in {self.key} {self.path} {when}: replace it, or remove "
            "it if nothing depends on it"
        )

    def __str__(self) -> str:
        return f"serial number {self.serial:x}, valid until {_shown(self.ends)}"


def _shown(time: datetime) -> str:
    return f"{time:%Y-%m-%d %H:%M} UTC"


def read_certificate(key: str, path: Path, *, authorities: bool = False) -> CertificateInfo | None:
    """Describe a PEM file, or return None if it cannot be read here. This blocks.

    A chain is usable while the server's own certificate is valid, because clients may know another way to a
    root. A file of `authorities` is usable until the last one expires, because it contains both the old and
    the new CA during a rotation.
    """
    try:
        certificates = x509.load_pem_x509_certificates(path.read_bytes())
        chosen = (
            max(certificates, key=lambda each: each.not_valid_after_utc) if authorities else certificates[0]
        )
        first = min(certificates, key=lambda each: each.not_valid_after_utc)
        return CertificateInfo(
            key,
            path,
            serial=chosen.serial_number,
            begins=chosen.not_valid_before_utc,
            ends=chosen.not_valid_after_utc,
            first_subject=first.subject.rfc4514_string(),
            first_ends=first.not_valid_after_utc,
        )
    except (OSError, ValueError) as error:
        logger.warning("cannot read the expiry date of %s %s: %s", key, path, error)
        return None


class CertificateMonitor:
    """The certificates in use. Call `read`, and then `run`.

    Attributes:
        by_key: the certificates by the configuration key of their file.
        refusal: why the last reload rejected the changed files; empty if it did not.
    """

    def __init__(self, tls: TlsConfig, clustering: ClusteringConfig, nats: NatsConfig) -> None:
        self._own: dict[str, Path | None] = {}
        self._nats: dict[str, Path | None] = {"nats.tls.cert": nats.tls_cert, "nats.tls.ca": nats.tls_ca}
        if tls.enabled:
            self._own = {
                "tls.cert": tls.cert,
                "tls.client.auth.ca": tls.client_auth_ca,
                "clustering.tls.ca": clustering.tls_ca,
            }
        self.refusal = ""
        self.by_key: dict[str, CertificateInfo] = {}
        self._warned: dict[CertificateInfo, datetime] = {}  # when each was last warned about

    def read(self) -> None:
        """Read all files. This blocks."""
        self.by_key = _read(self._own | self._nats)

    def read_again(self) -> Mapping[str, CertificateInfo]:
        """Reread the server's certificate and CA files, except those for NATS. This blocks.

        Raises ConfigError rather than replace a valid certificate with an invalid one.
        """
        new = _read(self._own)
        now = datetime.now(timezone.utc)
        for key, certificate in new.items():
            used = self.by_key.get(key)
            if (fault := certificate.fault(now)) and (used is None or not used.fault(now)):
                raise ConfigError(fault)
        return new

    def use(self, new: Mapping[str, CertificateInfo]) -> None:
        """Record that the reloaded certificates are now in use."""
        self.refusal = ""
        self.by_key = {key: each for key, each in self.by_key.items() if key in self._nats} | dict(new)

    async def run(self) -> None:
        """Warn before certificates expire, until cancelled."""
        while True:
            self._warn(datetime.now(timezone.utc))
            await trio.sleep(EXPIRY_CHECK_INTERVAL)
            # Reread the NATS certificates, because new NATS connections pick up changed files even without a
            # reload.
            new = await trio.to_thread.run_sync(_read, self._nats)
            self.by_key = {**self.by_key, **new}

    def _warn(self, now: datetime) -> None:
        self._warned = {each: when for each, when in self._warned.items() if each in self.by_key.values()}
        for certificate in self.by_key.values():
            last_warned = self._warned.get(certificate)
            warned = last_warned is not None and now < last_warned + WARNING_INTERVAL
            if certificate.first_ends > now + WARN_BEFORE or warned:
                continue
            self._warned[certificate] = now
            logger.warning("%s", certificate.warning(now))


def _read(files: Mapping[str, Path | None]) -> dict[str, CertificateInfo]:
    certificates = {}
    for key, path in files.items():
        if path is not None:
            certificate = read_certificate(key, path, authorities=key.endswith(".ca"))
            if certificate is not None:
                certificates[key] = certificate
    return certificates
