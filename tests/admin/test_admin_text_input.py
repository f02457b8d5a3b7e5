"""Text input in different encodings."""

import codecs

import pytest

from liftbridge.admin.errors import CommandError
from liftbridge.admin.publishing.text_input import Utf8Transcoder, known_encoding, not_utf8

TEXT = "Zürich:1\nключ:2\n🙂:3\n"


def decoded(data, encoding=None, size=1):
    reader = Utf8Transcoder("orders.txt", encoding)
    parts = [reader.feed(data[at : at + size], last=False) for at in range(0, len(data), size)]
    return b"".join([*parts, reader.feed(b"", last=True)])


@pytest.mark.parametrize("size", [1, 3, 1000])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
def test_unicode_is_decoded_with_and_without_byte_order_mark(encoding, size):
    assert decoded(TEXT.encode(encoding), size=size) == TEXT.encode()
    assert decoded(TEXT.encode(encoding), encoding, size=size) == TEXT.encode()


def test_big_endian_utf16_is_decoded():
    assert decoded(codecs.BOM_UTF16_BE + TEXT.encode("utf-16-be")) == TEXT.encode()


def test_given_encoding_is_used():
    assert decoded("café\r\n".encode("windows-1252"), "windows-1252") == "café\r\n".encode()
    assert decoded(TEXT.encode("utf-16-le"), "utf-16-le") == TEXT.encode()


@pytest.mark.parametrize("data", [b"", b"\xef", b"\xef\xbb", b"a", b"\x00"])
def test_input_shorter_than_a_byte_order_mark_is_unchanged(data):
    assert decoded(data) == data


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be"])
def test_utf16_without_byte_order_mark_is_rejected_by_name(encoding):
    with pytest.raises(CommandError, match=f"--encoding {encoding}"):
        decoded(TEXT.encode(encoding), size=100)


def test_truncated_utf16_is_rejected():
    with pytest.raises(CommandError, match=r"orders.txt: it is not utf-16-le throughout"):
        decoded(TEXT.encode("utf-16")[:-1])


@pytest.mark.parametrize(
    ("text", "encoding"),
    [
        ("Grüße aus Zürich", "windows-1252"),
        ("le café à la crème", "windows-1252"),
        ("Привет из Москвы", "windows-1251"),
        ("注文とテスト", "shift_jis"),
        ("안녕하세요 주문", "euc-kr"),
        ("你好世界订单", "gbk"),
    ],
)
def test_likely_encoding_is_suggested_with_the_decoded_line(text, encoding):
    error = str(not_utf8("orders.txt, line 3", text.encode(encoding)))
    assert error.startswith("orders.txt, line 3 is not UTF-8")
    assert f"--encoding {encoding}" in error
    assert text[:6].split()[0] in error


def test_unknown_encoding_is_rejected():
    assert known_encoding("Latin-1") == "Latin-1"
    for wrong in ("latin-99", "hex"):
        with pytest.raises(ValueError, match="is not a known encoding"):
            known_encoding(wrong)
