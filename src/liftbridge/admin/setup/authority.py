"""The certificate authority (CA) of a cluster: a new one or the operator's own, and what it issues.

Invariants:
- A certificate is handed out only after a handshake with the strict checks of Python 3.13 has accepted it,
  as a server's and as a client's. A CA that is unfit for this is therefore found before any file is written.
- No certificate outlives a CA of its chain.

Tests: tests/cli/clusters/test_cli_setup.py.
"""

from __future__ import annotations

import ipaddress
import secrets
import ssl
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from liftbridge.util.limited_files import read_limited
from liftbridge.util.passphrase import PassphraseCallback

CA_LIFETIME = timedelta(days=3650)
LIFETIME = timedelta(days=365)
# A new certificate is also valid on a host whose clock is behind, even by a wrong time zone.
_BACKDATING = timedelta(days=1)
_MAX_FILE_BYTES = 1 << 20
_HANDSHAKE_FLIGHTS = 4
_PEM = serialization.Encoding.PEM

PrivateKey = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey


@dataclass(frozen=True)
class CertificateAuthority:
    """A key that signs, and its `chain` of certificates: its own first, and the root last."""

    key: PrivateKey
    chain: tuple[x509.Certificate, ...]

    @classmethod
    def create(cls) -> CertificateAuthority:
        key = ec.generate_private_key(ec.SECP256R1())
        # Two CAs with one name would confuse a client that trusts both.
        name = _name(f"liftbridge CA {secrets.token_hex(4)}")
        certificate = (
            _builder(name, name, key, datetime.now(timezone.utc) + CA_LIFETIME)
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(_key_usage(is_ca=True), critical=True)
            .sign(key, hashes.SHA256())
        )
        return cls(key, (certificate,))

    @classmethod
    def load(cls, certificates: Path, key_file: Path) -> CertificateAuthority:
        """Read a CA. Its certificates may be in any order. Raises OSError and ValueError."""
        others = read_certificates(certificates)
        key = _load_key(key_file)
        chain = [each for each in others if each.public_key() == key.public_key()][:1]
        if not chain:
            raise ValueError(
                f"{key_file} is not the key of a certificate in {certificates}; name the CA's key"
            )
        while (last := chain[-1]).issuer != last.subject:
            issuer = next(
                (each for each in others if each.subject == last.issuer and each not in chain), None
            )
            if issuer is None:
                raise ValueError(
                    f"{certificates} lacks the certificate of {last.issuer.rfc4514_string()}, which has "
                    "signed this CA; append the certificates up to the root"
                )
            chain.append(issuer)
        return cls(key, tuple(chain))

    @property
    def key_pem(self) -> str:
        return _key_pem(self.key)

    @property
    def chain_pem(self) -> str:
        return pem_of(self.chain)

    @property
    def root_pem(self) -> str:
        """What servers and clients have to trust."""
        return pem_of(self.chain[-1:])

    def expiry(self) -> datetime:
        """Return when a certificate that is issued now expires."""
        return min(datetime.now(timezone.utc) + LIFETIME, *(each.not_valid_after_utc for each in self.chain))

    def issue(self, name: str, addresses: Sequence[str]) -> str:
        """Return a certificate with its chain and a new key, in PEM form. Raises ValueError."""
        if (ends := self.expiry()) <= datetime.now(timezone.utc):
            raise ValueError(f"the CA expired on {ends:%Y-%m-%d}; docs/operations/security.md replaces one")
        key = ec.generate_private_key(ec.SECP256R1())
        # The servers are each other's clients, and so are their NATS servers.
        uses = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
        names = x509.SubjectAlternativeName(map(_alternative_name, dict.fromkeys(addresses)))
        certificate = (
            _builder(_name(name), self.chain[0].subject, key, ends)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_key_usage(is_ca=False), critical=True)
            .add_extension(x509.ExtendedKeyUsage(uses), critical=False)
            .add_extension(names, critical=False)
            .add_extension(self._identifier(), critical=False)
            .sign(self.key, hashes.SHA256())
        )
        issued = pem_of([certificate, *self.chain[:-1]]) + _key_pem(key)
        try:
            _shake_hands(issued, self.root_pem, addresses[0])
        except ssl.SSLError as error:
            raise ValueError(
                f"clients would refuse this CA's certificate for {addresses[0]} "
                f"({getattr(error, 'verify_message', error.reason)}); use a CA that may sign certificates "
                "for servers and clients with that name, or let `cluster init` create one"
            ) from None
        return issued

    def _identifier(self) -> x509.AuthorityKeyIdentifier:
        """Name the key as its own certificate does, since there are several ways to derive that name."""
        try:
            own = self.chain[0].extensions.get_extension_for_class(x509.SubjectKeyIdentifier)
        except x509.ExtensionNotFound:
            return x509.AuthorityKeyIdentifier.from_issuer_public_key(self.key.public_key())
        return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(own.value)


def read_certificates(file: Path) -> list[x509.Certificate]:
    """Read a PEM file. Raises OSError and ValueError."""
    content = read_limited(file, _MAX_FILE_BYTES)
    try:
        return x509.load_pem_x509_certificates(content)
    except ValueError:
        raise ValueError(f"{file} has no certificate in PEM form; name the file of the CA") from None


def _load_key(file: Path) -> PrivateKey:
    content = read_limited(file, _MAX_FILE_BYTES)
    phrase = PassphraseCallback(file, None)().encode() if b"ENCRYPTED" in content else None
    try:
        key = serialization.load_pem_private_key(content, phrase)
    except (ValueError, TypeError, UnsupportedAlgorithm):
        cause = "another pass phrase" if phrase is not None else "no private key in PEM form"
        raise ValueError(f"{file} has {cause}; name the CA's key") from None
    if not isinstance(key, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey):
        raise ValueError(f"{file} has a kind of key that some clients lack; use a CA with RSA or ECDSA")  # noqa: TRY004
    return key


def _builder(
    subject: x509.Name, issuer: x509.Name, key: PrivateKey, ends: datetime
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(datetime.now(timezone.utc) - _BACKDATING)
        .not_valid_after(ends)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])


def _alternative_name(address: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(address))
    except ValueError:
        return x509.DNSName(address)


def _key_usage(*, is_ca: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not is_ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        encipher_only=False,
        decipher_only=False,
    )


def pem_of(certificates: Sequence[x509.Certificate]) -> str:
    return "".join(each.public_bytes(_PEM).decode() for each in certificates)


def _key_pem(key: PrivateKey) -> str:
    return key.private_bytes(_PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()).decode()


def _shake_hands(issued: str, root: str, address: str) -> None:
    """Connect two ends in memory that both have the certificate. Raises ssl.SSLError."""
    client, server = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    with tempfile.NamedTemporaryFile("w") as file:  # `ssl` takes a key only from a file
        file.write(issued)
        file.flush()
        for context in (client, server):
            context.load_cert_chain(file.name)
            context.load_verify_locations(cadata=root)
            context.verify_mode = ssl.CERT_REQUIRED
            context.verify_flags |= ssl.VERIFY_X509_STRICT
    requests, responses = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = (
        client.wrap_bio(responses, requests, server_hostname=address),
        server.wrap_bio(requests, responses, server_side=True),
    )
    for end in ends * _HANDSHAKE_FLIGHTS:
        with suppress(ssl.SSLWantReadError):
            end.do_handshake()
