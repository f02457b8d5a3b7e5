"""Parsing of NATS credentials files."""

import os

import nkeys
import pytest

from liftbridge.net.nats.credentials import CredentialsError, read_credentials, read_login

JWT = "eyJ0eXAi.eyJqdGki-_x.c2ln"


@pytest.fixture(scope="module")
def seed():
    return nkeys.encode_seed(os.urandom(32), nkeys.PREFIX_BYTE_USER).decode()


def credentials_text(seed):
    return (
        f"-----BEGIN NATS USER JWT-----\n{JWT}\n------END NATS USER JWT------\n\n"
        "************************* IMPORTANT *************************\n"
        f"-----BEGIN USER NKEY SEED-----\n{seed}\n------END USER NKEY SEED------\n"
    )


@pytest.mark.parametrize(
    "save",
    [
        str,
        lambda text: text.replace("\n", "\r\n"),
        lambda text: "\ufeff" + text,
        lambda text: text.replace("\n", "  \n"),
        str.strip,
    ],
    ids=["unix", "windows", "byte-order-mark", "trailing-blanks", "no-last-newline"],
)
def test_file_is_read_in_any_text_encoding(tmp_path, seed, save):
    path = tmp_path / "user.creds"
    path.write_bytes(save(credentials_text(seed)).encode())
    lines = str(read_credentials(str(path))).splitlines()
    assert lines[1] == JWT
    assert lines[5] == seed


@pytest.mark.parametrize(
    ("damage", "reason"),
    [
        (lambda text: text[text.index("***") :], "has no section 'NATS USER JWT'"),
        (lambda text: text[: text.index("***")], "has no section 'USER NKEY SEED'"),
        (lambda text: text.replace("SEED-----\nS", "SEED-----\nX"), "the seed .* is damaged"),
        (lambda text: "x" * (1 << 20) + text, "more than 1,048,576 bytes"),
    ],
)
def test_an_unusable_file_is_rejected_with_the_reason(tmp_path, seed, damage, reason):
    path = tmp_path / "user.creds"
    path.write_text(damage(credentials_text(seed)))
    with pytest.raises(CredentialsError, match=reason) as caught:
        read_credentials(str(path))
    assert str(path) in str(caught.value)
    assert seed not in str(caught.value)


def test_login_is_read_from_a_line_or_a_credentials_file(tmp_path, seed):
    path = tmp_path / "login"
    path.write_text("ann:a:b\r\n")
    assert read_login(str(path)) == {"user": "ann", "password": "a:b"}
    path.write_text(credentials_text(seed))
    assert read_login(str(path)) == {"user_credentials": read_credentials(str(path))}
    path.write_text("ann\n")
    with pytest.raises(CredentialsError, match="no section 'NATS USER JWT'"):
        read_login(str(path))


def test_file_that_is_no_text_is_refused(tmp_path):
    (path := tmp_path / "user.creds").write_bytes(b"\x80\x81 no text")
    with pytest.raises(CredentialsError, match=r"user\.creds cannot be read: line 1 is not UTF-8"):
        read_credentials(str(path))
