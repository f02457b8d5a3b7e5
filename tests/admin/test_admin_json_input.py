"""Parsing of JSON input in every layout and in chunks of any size."""

import json

import pytest

from liftbridge.admin.publishing.json_input import JsonReader

VALUES = [{"value": "a", "headers": {"x": "[,]"}}, {"value": "ü\n\"'", "partition": 10}, {"value": ""}]
FORMS = {
    "lines": "".join(json.dumps(each) + "\n" for each in VALUES),
    "lines with blank ones": "\r\n\r\n".join(json.dumps(each, ensure_ascii=False) for each in VALUES),
    "objects of several lines": "\n".join(json.dumps(each, indent=2) for each in VALUES),
    "an array": json.dumps(VALUES),
    "an array of several lines": json.dumps(VALUES, indent=4, ensure_ascii=False) + "\n",
}


def read(text, size):
    reader, data = JsonReader(), text.encode()
    found = []
    for at in range(0, len(data), size):
        found += reader.feed(data[at : at + size], last=False)
    return found + reader.feed(b"", last=True)


@pytest.mark.parametrize("size", [1, 7, 10_000])
@pytest.mark.parametrize("form", FORMS)
def test_every_json_layout_gives_the_same_objects(form, size):
    assert [value for _, value in read(FORMS[form], size)] == VALUES


def test_objects_have_their_line_numbers():
    assert [line for line, _ in read(FORMS["objects of several lines"], 5)] == [1, 7, 11]


def test_complete_object_is_returned_before_the_input_ends():
    reader = JsonReader()
    assert reader.feed(b'[{"value": "a"}, {"val', last=False) == [(1, {"value": "a"})]
    assert reader.feed(b'ue": "b"}', last=False) == [(1, {"value": "b"})]


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ('{"value": "a"}\n{"value": nonsense-that-never-ends}\n', 2),
        ('{"value": "a"}\nvalue\n', 2),
        ('{"value": "a"}\n{"value": "a\n', 2),
        ('[{"value": "a"},\n{"value" "b"}, {"value": "c"}]', 2),
    ],
)
def test_invalid_json_is_reported_before_the_input_ends(text, line):
    (_, first), (found, error) = JsonReader().feed(text.encode(), last=False)
    assert first == {"value": "a"}
    assert (found, type(error)) == (line, ValueError)


@pytest.mark.parametrize("text", ['[{"value": "a"}', '{"value": "a"} {"value": "b', "[" * 100_000])
def test_truncated_json_is_reported_at_the_end(text):
    assert isinstance(read(text, 1000)[-1][1], ValueError)


def test_invalid_utf8_is_reported_with_its_line():
    (_, first), (line, error) = JsonReader().feed(b'{"value": "a"}\n{"value": "caf\xe9"}\n', last=False)
    assert (first, line, type(error)) == ({"value": "a"}, 2, UnicodeDecodeError)
