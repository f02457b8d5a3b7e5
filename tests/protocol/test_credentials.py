"""Recognition of loopback addresses, and validation of tokens."""

import pytest

from liftbridge.protocol.credentials import check_credentials, credentials_in, is_loopback


@pytest.mark.parametrize(
    ("host", "expected"),
    [
        ("127.0.0.1", True),
        ("127.9.9.9", True),
        ("::1", True),
        ("[::1]", True),
        ("localhost", True),
        ("LOCALHOST", True),
        ("0.0.0.0", False),
        ("10.0.0.1", False),
        ("::", False),
        ("", False),
        ("localhost.example.org", False),
        ("127.0.0.1.example.org", False),
    ],
)
def test_loopback_addresses_are_recognized(host, expected):
    assert is_loopback(host) is expected


@pytest.mark.parametrize("text", ["", " a", "a\n", "a\x00b", "\u00e4", "a" * 1025])
def test_invalid_token_is_rejected_without_showing_it(text):
    with pytest.raises(ValueError, match="a token has"):
        check_credentials(text)
    assert check_credentials("name:a password") == "name:a password"


@pytest.mark.parametrize(
    "text", ["lbt_abc", "lbt_abc\n", "\ufefflbt_abc\r\n", "\nlbt_abc\n", " lbt_abc \nnotes\n"]
)
def test_token_is_read_however_the_file_was_saved(text):
    assert credentials_in(text.encode()) == "lbt_abc"


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        (b'"lbt_abc"', "begins with a quote"),
        *(("lbt_abc".encode(each), "UTF-16") for each in ("utf-16", "utf-16-le")),
    ],
)
def test_token_that_would_be_misread_is_refused(data, cause):
    with pytest.raises(ValueError, match=cause):
        credentials_in(data)


@pytest.mark.parametrize("data", [b"", b"\n\n", "ann:Schlüssel".encode(), "ann:Schlüssel".encode("latin-1")])
def test_unusable_credentials_are_refused_without_showing_them(data):
    with pytest.raises(ValueError, match=r".") as error:
        credentials_in(data)
    assert "ssel" not in str(error.value)
