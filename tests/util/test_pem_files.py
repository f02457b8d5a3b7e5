"""Certificates and keys as authorities and editors deliver them, used in real handshakes."""

import ssl
from contextlib import suppress

import pytest
import trustme
from cryptography import x509

from liftbridge.util.pem_files import load_authorities, load_pair, read_certificates

CA = trustme.CA()
MIDDLE = CA.create_child_ca()
PAIR = MIDDLE.issue_cert("localhost")
OWN, *CHAIN = [pem.bytes().decode() for pem in PAIR.cert_chain_pems]
KEY = PAIR.private_key_pem.bytes().decode()
ROOT = CA.cert_pem.bytes().decode()


def shake(server: ssl.SSLContext, client: ssl.SSLContext) -> None:
    """Raises ssl.SSLError if one side refuses the other."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = [
        client.wrap_bio(to_client, to_server, server_hostname="localhost"),
        server.wrap_bio(to_server, to_client, server_side=True),
    ]
    while ends:
        for end in list(ends):
            with suppress(ssl.SSLWantReadError):
                end.do_handshake()
                ends.remove(end)


def clean(text: str) -> bytes:
    return text.encode()


def with_mark(text: str) -> bytes:
    return text.encode("utf-8-sig")


def utf16(text: str) -> bytes:
    return text.replace("\n", "\r\n").encode("utf-16")


def macintosh(text: str) -> bytes:
    return text.replace("\n", "\r").encode()


def with_notes(text: str) -> bytes:
    return f"# für die Küche\n{text}".encode()


def in_latin1(text: str) -> bytes:
    return f"# für die Küche\n{text}".encode("latin-1")


@pytest.mark.parametrize("saved", [clean, with_mark, utf16, macintosh, with_notes, in_latin1])
@pytest.mark.parametrize("order", [(OWN, *CHAIN), (*CHAIN, OWN), (ROOT, *CHAIN, OWN), (ROOT, OWN, *CHAIN)])
def test_certificates_work_however_they_were_saved(tmp_path, saved, order):
    (tmp_path / "cert.pem").write_bytes(saved("".join(order)))
    (tmp_path / "key.pem").write_bytes(saved(KEY))
    # A server that trusts two authorities must not lose the first one.
    (tmp_path / "ca.pem").write_bytes(saved(ROOT + trustme.CA().cert_pem.bytes().decode()))
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    load_pair(server, tmp_path / "cert.pem", tmp_path / "key.pem")
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    load_authorities(client, tmp_path / "ca.pem")
    assert len(client.get_ca_certs()) == 2
    shake(server, client)
    first = x509.load_pem_x509_certificates(read_certificates(tmp_path / "cert.pem"))[0]
    assert first == x509.load_pem_x509_certificate(OWN.encode())


def test_certificate_and_key_may_share_a_file(tmp_path):
    (tmp_path / "both.pem").write_text(ROOT + "".join(CHAIN) + KEY + OWN)
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    load_pair(server, tmp_path / "both.pem")
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    CA.configure_trust(client)
    shake(server, client)


def test_files_may_be_joined_without_a_line_break(tmp_path):
    (tmp_path / "both.pem").write_text("".join(each.strip() for each in (OWN, *CHAIN, KEY)))
    (tmp_path / "ca.pem").write_text(trustme.CA().cert_pem.bytes().decode().strip() + ROOT)
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    load_pair(server, tmp_path / "both.pem")
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    load_authorities(client, tmp_path / "ca.pem")
    shake(server, client)


def test_other_files_are_refused(tmp_path):
    (tmp_path / "junk").write_text("junk")
    with pytest.raises(ssl.SSLError):
        load_pair(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), tmp_path / "junk", tmp_path / "junk")
    with pytest.raises(ssl.SSLError):
        load_authorities(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), tmp_path / "junk")
