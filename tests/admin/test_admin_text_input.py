"""Text input in different encodings."""

import pytest

from liftbridge.admin.errors import CommandError
from liftbridge.admin.publishing.text_input import Utf8Transcoder, known_encoding

TEXT = "Zürich:1\nключ:2\n🙂:3\n"


def decoded(data, encoding=None, size=1):
    reader = Utf8Transcoder("orders.txt", encoding)
    parts = [reader.feed(data[at : at + size], last=False) for at in range(0, len(data), size)]
    return b"".join([*parts, reader.feed(b"", last=True)])


@pytest.mark.parametrize("size", [1, 3, 1000])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
def test_byte_order_mark_of_a_given_encoding_is_removed(encoding, size):
    assert decoded(TEXT.encode(encoding), encoding, size=size) == TEXT.encode()


@pytest.mark.parametrize("size", [1, 3, 1000])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_utf8_is_the_default(encoding, size):
    assert decoded(TEXT.encode(encoding), size=size) == TEXT.encode()


def test_given_encoding_is_used():
    assert decoded("café\r\n".encode("windows-1252"), "windows-1252") == "café\r\n".encode()
    assert decoded(TEXT.encode("utf-16-le"), "utf-16-le") == TEXT.encode()


@pytest.mark.parametrize("data", [b"", b"\xef", b"\xef\xbb", b"a"])
def test_input_shorter_than_a_byte_order_mark_is_unchanged(data):
    assert decoded(data) == data


@pytest.mark.parametrize("text", [TEXT, "ключ\n"])
@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_utf16_needs_its_encoding(encoding, text):
    with pytest.raises(CommandError, match=r"orders.txt has NUL bytes.*--encoding utf-16"):
        decoded(text.encode(encoding), size=100)


def test_later_lines_may_have_nul_bytes():
    assert decoded(b"value\na\0b\n") == b"value\na\0b\n"


def test_truncated_utf16_is_rejected():
    with pytest.raises(CommandError, match=r"orders.txt: it is not utf-16 throughout"):
        decoded(TEXT.encode("utf-16")[:-1], "utf-16")


def test_unknown_encoding_is_rejected():
    assert known_encoding("Latin-1") == "Latin-1"
    for wrong in ("latin-99", "hex"):
        with pytest.raises(ValueError, match="is not a known encoding"):
            known_encoding(wrong)
