"""What the console exports: all that a search finds, whole, and safe to open in a spreadsheet."""

import base64
import csv
import io
import json
import random
import re

import pytest
from calls import create, publish, publish_many, read_all
from harness import run_command

from liftbridge.client import Message
from liftbridge.console.export_formats import CsvFormat


def export(console, stream, form="jsonl", **search):
    """The file, and the last line of the answer."""
    response = console.http.get(
        "/api/export", params={"stream": stream, "format": form, "start": "earliest"} | search
    )
    assert response.status_code == 200, response.text
    lines = [json.loads(line) for line in response.content.splitlines()]
    return "".join(line["text"] for line in lines), lines[-1]


def values_in(text):
    return [json.loads(line)["value"] for line in text.splitlines()]


def test_export_has_what_fits_in_the_order_of_the_list(console, stubs):
    name = create(stubs, partitions=3)
    for number in range(30):
        publish(stubs, name, b"%d" % number, key=b"odd" if number % 2 else b"even", partition=number // 2 % 2)
    text, last = export(console, name, key="odd", exact=1)
    assert values_in(text) == [str(number) for number in range(1, 30, 2)]
    assert (last["count"], last["scanned"]) == (15, 30)
    assert last["end"] == {"limited": False, "problems": [], "notes": [], "uncovered": []}
    text, last = export(console, name, text="2", start="latest", back=1, count=3)
    assert (values_in(text), last["end"]["limited"]) == (["29", "28", "27"], True)
    assert not export(console, name, count=30)[1]["end"]["limited"]
    assert export(console, name, key="none", exact=1)[0] == ""
    console.get("export", 400, stream=name, format="xls")


def test_partition_that_cannot_be_read_is_named(console, stubs):
    name = create(stubs, partitions=2)
    for number in range(2):
        publish_many(stubs, name, [b"x"], partition=number)
    console.do("pause-stream", name=name, partitions=[1])
    _, last = export(console, name)
    assert (last["count"], [each["partition"] for each in last["end"]["problems"]]) == (1, [1])


def test_json_lines_can_be_published_without_a_loss(shared, console, stubs):
    name, copy = create(stubs), create(stubs)
    publish(stubs, name, random.Random(1).randbytes(600_000), key=b"\xff", headers={"ü": b"\x80", "a": b"b"})
    publish(stubs, name, "line\u2028and\r\nline".encode())
    text, _ = export(console, name)
    run_command("publish", "-s", copy, "--input", "json", "--server", shared.address, stdin=text.encode())
    old, new = (
        [(m.key, m.value, m.headers.get("ü")) for m in read_all(stubs, each)] for each in (name, copy)
    )
    assert old == new


def csv_of(values, separator=","):
    form = CsvFormat(separator)
    messages = (Message(0, value, value, 1, "=s", 0, "+a;@b", "", {"h": value}) for value in values)
    return form.head() + "".join(map(form.row, messages)), form


@pytest.mark.parametrize("separator", ",;")
def test_csv_has_no_formula_and_loses_no_byte(separator):
    parts = [*(each.encode() for each in "=+-@\"'\t\r\n;, a1ü\uff1d\0"), b"\xfb", b"SUM(1)"]
    chance = random.Random(2)
    values = [b"".join(chance.choices(parts, k=chance.randrange(6))) for _ in range(3000)]
    text, _ = csv_of(values, separator)
    rows = list(csv.DictReader(io.StringIO(text[1:], newline=""), delimiter=separator))
    for value, row in zip(values, rows, strict=True):
        exact = row["value_bytes"]
        assert (base64.b64decode(exact.removeprefix("base64:")) if exact else row["value"].encode()) == value
        header = json.loads(row["headers"])["h"]
        assert (header.encode() if isinstance(header, str) else base64.b64decode(header["base64"])) == value
    for expected in ",;\t":
        for row in csv.reader(io.StringIO(text, newline=""), delimiter=expected):
            assert not [cell for cell in row if re.match(r"[=+@\uff1d]|-(?!\d)| +=", cell)]


def test_csv_keeps_ordinary_text_and_tells_what_it_changes():
    text, form = csv_of([b"-1.5", b'{"a": [1,-2], "@type": "x"}', "Grüße\n  -3".encode()])
    assert ("base64:" in text, form.notes()) == (False, [])
    assert len(csv_of([b"=1", bytes(30_000)])[1].notes()) == 2
