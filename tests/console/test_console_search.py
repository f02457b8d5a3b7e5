"""A search finds what the page shows."""

import json

import pytest

from liftbridge.console.search import SearchText


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("needle", b"a NEEDLE"),
        ("über", "ÜBER".encode()),
        ("STRASSE", "Straße".encode()),
        ("köln", "Ko\u0308ln".encode()),
        ("Köln", b'{"city": "K\\u00f6ln"}'),
        ("köln", b'"K\\u00D6LN"'),
        ("東京 😀", json.dumps("東京 😀").encode()),
        ("<b>", b'"\\u003cb\\u003e"'),
        ('a/b "c"', b'"a\\/b \\"c\\""'),
        ("C:\\new", json.dumps("C:\\new").encode()),
        ("Ü:\\new", "ü:\\new".encode()),
        ("K\\u00f6", b"K\\u00f6ln"),
        ("über", b"\xff" + "ÜBER".encode() + b"\\ud800\\u12"),
    ],
)
def test_text_is_found(text, value):
    assert SearchText(text).occurs_in(value)


@pytest.mark.parametrize(
    ("text", "value"), [("Köln", b"Koln"), ("Koln", "Köln".encode()), ("ö", json.dumps("\\u00f6").encode())]
)
def test_other_text_is_not_found(text, value):
    assert not SearchText(text).occurs_in(value)


def test_each_word_must_occur_in_one_of_the_names():
    assert SearchText("GRÖSSE eu").words_occur_in("größe", "orders.eu")
    assert not SearchText("größe us").words_occur_in("größe", "orders.eu")
