"""Certificates and keys as authorities and editors deliver them, used in real handshakes."""

import ssl
from contextlib import suppress

import pytest
import trustme

from liftbridge.util.reloading_tls import describe_tls_error, load_authorities, load_pair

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


def from_windows(text: str) -> bytes:
    return text.replace("\n", "\r\n").encode("utf-8-sig")


def with_notes(text: str) -> bytes:
    return f"# für die Küche\n{text}".encode()


def in_latin1(text: str) -> bytes:
    return f"# für die Küche\n{text}".encode("latin-1")


@pytest.mark.parametrize("saved", [clean, with_mark, from_windows, with_notes, in_latin1])
def test_ordinary_files_work(tmp_path, saved):
    (tmp_path / "cert.pem").write_bytes(saved("".join([OWN, *CHAIN])))
    (tmp_path / "key.pem").write_bytes(saved(KEY))
    # A server that trusts two authorities must not lose the first one.
    (tmp_path / "ca.pem").write_bytes(saved(ROOT + trustme.CA().cert_pem.bytes().decode()))
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    load_pair(server, tmp_path / "cert.pem", tmp_path / "key.pem")
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    load_authorities(client, tmp_path / "ca.pem")
    assert len(client.get_ca_certs()) == 2
    shake(server, client)


def test_certificate_and_key_may_share_a_file(tmp_path):
    (tmp_path / "both.pem").write_text(KEY + OWN + "".join(CHAIN))
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    load_pair(server, tmp_path / "both.pem")
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    CA.configure_trust(client)
    shake(server, client)


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        ((OWN + CHAIN[0]).encode("utf-16"), "has NUL bytes"),
        (clean(OWN) + CHAIN[0].encode("utf-16-le"), "has NUL bytes"),
        (with_mark(OWN + "\n") + with_mark(CHAIN[0]), "has a byte order mark in the middle"),
        (clean(OWN.strip() + CHAIN[0]), "not on a line of its own"),
        (clean(OWN + CHAIN[0].replace("\n", "\r")), "not on a line of its own"),
        (clean(f"{OWN}  {CHAIN[0]}"), "not on a line of its own"),
        (clean(f"{OWN}# issuer{CHAIN[0]}"), "not on a line of its own"),
    ],
    ids=["UTF-16", "partly UTF-16", "with marks", "no line break", "CR", "indented", "after a comment"],
)
def test_file_that_would_lose_a_certificate_is_refused(tmp_path, data, cause):
    (tmp_path / "cert.pem").write_bytes(data)
    (tmp_path / "key.pem").write_text(KEY)
    with pytest.raises(ssl.SSLError) as error:
        load_pair(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), tmp_path / "cert.pem", tmp_path / "key.pem")
    assert cause in describe_tls_error(error.value)
    with pytest.raises(ssl.SSLError) as error:
        load_authorities(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), tmp_path / "cert.pem")
    assert cause in describe_tls_error(error.value)


def test_chain_must_begin_with_the_certificate_of_the_key(tmp_path):
    (tmp_path / "both.pem").write_text("".join([*CHAIN, OWN, KEY]))
    with pytest.raises(ssl.SSLError) as error:
        load_pair(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), tmp_path / "both.pem")
    assert "does not belong to the first certificate" in describe_tls_error(error.value)


def test_other_files_are_refused(tmp_path):
    (tmp_path / "junk").write_text("junk")
    with pytest.raises(ssl.SSLError):
        load_pair(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), tmp_path / "junk", tmp_path / "junk")
    with pytest.raises(ssl.SSLError):
        load_authorities(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), tmp_path / "junk")
