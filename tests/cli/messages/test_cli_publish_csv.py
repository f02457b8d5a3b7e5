"""`liftbridge publish --input csv`."""

import json

import pytest
from calls import create, read_all
from cli_support import NOBODY, cli

from liftbridge.admin.publishing.csv_input import CsvReader
from liftbridge.client import sync
from liftbridge.console.export_formats import CsvFormat

ORDERS = 'customer,note,zip\n"Ann, Inc.","two\nlines",01234\nJörg,"a 5"" disk",\n'
MESSAGES = [
    ("Ann, Inc.", {"note": "two\nlines", "zip": "01234"}),
    ("Jörg", {"note": 'a 5" disk', "zip": ""}),
]


def parsed(data, size, key_column="customer", warn=pytest.fail):
    reader = CsvReader(key_column, 1 << 20, warn)
    chunks = [data[at : at + size] for at in range(0, len(data), size)]
    return [item for chunk in (*chunks, b"") for item in reader.feed(chunk, last=not chunk)]


@pytest.mark.parametrize("size", [1, 7, 1000])
@pytest.mark.parametrize(
    "text",
    [
        ORDERS,
        ORDERS.rstrip(),
        'customer, note, zip\n"Ann, Inc.", "two\nlines", 01234\nJörg, a 5" disk, \n',
        '\r\nCustomer ;note;zip;\r\nAnn, Inc.;"two\nlines";01234;\r\n;;;\r\nJörg;a 5" disk;;\r\n',
        '||\n"customer"|"note"|"zip"\nAnn, Inc.|"two\nlines"|01234\n\nJörg|a 5" disk|\n',
        'note\tcustomer\tzip\r"two\nlines"\tAnn, Inc.\t01234\ra 5" disk\tJörg\t\r',
    ],
)
def test_rows_do_not_depend_on_the_dialect_or_on_the_chunks(text, size):
    assert [(each["key"], json.loads(each["value"])) for _, each in parsed(text.encode(), size)] == MESSAGES


def test_cell_may_be_longer_than_many_chunks():
    value = "line\n" * 100_000
    found = parsed(f'key,value\na,"{value}"\nb,2\n'.encode(), 8192, None)
    assert found == [(2, {"key": "a", "value": value}), (100_003, {"key": "b", "value": "2"})]


@pytest.mark.parametrize(
    ("rest", "complaint"),
    [
        (b"a,b\n", "line 5: the cells of this row do not match"),
        (b"a,b,c,d\n", "line 5: the cells of this row do not match"),
        (b'a,"open,c\n', "line 5: unexpected end of data"),
        (b'a,"b"c,d\n', "line 5: ',' expected after"),
        (b"K\xfcche,b,c\n", "line 5 is not UTF-8"),
    ],
)
def test_file_with_a_wrong_row_publishes_nothing(shared, stubs, tmp_path, rest, complaint):
    name, file = create(stubs), tmp_path / "orders.csv"
    file.write_bytes(ORDERS.encode() + rest)
    done = cli(shared, "publish", "--stream", name, "--input", "csv", "--file", str(file), status=2)
    assert complaint in done.err and "(0 stored)" in done.err


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("id,note\n", "no column 'customer'"),
        ("customer,a,a\n", "several columns"),
        ("customer,\na,b", "do not match"),
        ("customer\nid;note\n1;a\n", "remove the title"),
        ("customer;count;EUR, net\ntea;1;3,50\n", "choose with --separator"),
    ],
)
def test_wrong_header_is_refused(text, complaint):
    _, error = parsed(text.encode(), 1000)[0]
    assert complaint in str(error)


def test_key_column_is_named_by_the_user(shared, stubs):
    name = create(stubs)
    flags = ("--input", "csv", "--key-column", "customer")
    cli(shared, "publish", "--stream", name, *flags, stdin=ORDERS.encode("utf-8-sig"))
    assert [(each.key.decode(), json.loads(each.value)) for each in read_all(stubs, name)] == MESSAGES
    assert "requires --input csv" in cli(NOBODY, "publish", name, *flags[2:], status=2).err


def test_file_is_still_read_as_lines_unless_csv_is_asked_for(shared, stubs, tmp_path):
    name, file = create(stubs), tmp_path / "orders.csv"
    file.write_text("a,b\n1,2\n")
    assert "--input csv" in cli(shared, "publish", "--stream", name, "--file", str(file)).err
    assert [each.value for each in read_all(stubs, name)] == [b"a,b", b"1,2"]


@pytest.mark.parametrize("writer", ["table", "console"])
def test_exported_file_gives_the_same_messages(shared, stubs, tmp_path, writer):
    original, copy, file = create(stubs, partitions=2), create(stubs, partitions=2), tmp_path / "out.csv"

    def messages(name):
        with client.subscribe(name, 1, start="earliest", stop="latest") as found:
            return list(found)

    with sync.connect(shared.address) as client:
        client.publish(original, b' two\r\n"lines"', key=b'a,"b"', headers={"trace": b"x,y"}, partition=1)
        client.publish(original, b"", partition=1)
        if writer == "table":
            cli(shared, "table", original, "--to", str(file))
        else:
            client.publish(original, b"\xff", key=b"=1", headers={"raw": b"\xff"}, partition=1)
            form = CsvFormat(";")
            file.write_bytes((form.head() + "".join(map(form.row, messages(original)))).encode())
        cli(shared, "publish", "--stream", copy, "--input", "csv", "--file", str(file))
        for before, after in zip(messages(original), messages(copy), strict=True):
            assert (after.key, after.value) == (before.key, before.value)
            assert [after.headers.get(name) for name in ("trace", "raw")] == [
                before.headers.get(name) for name in ("trace", "raw")
            ]


@pytest.mark.parametrize("size", [1, 1000])
@pytest.mark.parametrize(
    ("text", "first"),
    [
        ('item;"EUR, net"\ntea;3,50\npot;24\n', {"item": "tea", "EUR, net": "3,50"}),
        ('id,"a;b"\n1,"x;y"\n', {"id": "1", "a;b": "x;y"}),
        ('note\n"wait; then go"\n', {"note": "wait; then go"}),
        ('note\n"a,b"\n"c,d"\n', {"note": "a,b"}),
    ],
)
def test_first_row_decides_the_separator(text, first, size):
    assert json.loads(parsed(text.encode(), size, None)[0][1]["value"]) == first


@pytest.mark.parametrize(
    "text", ["item;EUR, net\ntea;3,50\n", "EUR, net;EUR, gross\n3,50;4,20\n", "EUR\n3,50\n4,20\n"]
)
def test_ambiguous_file_needs_the_separator(shared, stubs, text):
    name = create(stubs)
    command = "publish", "--stream", name, "--input", "csv"
    assert "--separator" in cli(shared, *command, stdin=text.encode(), status=2).err
    cli(shared, *command, "--separator", ";", stdin=text.encode())
    assert "3,50" in json.loads(read_all(stubs, name)[0].value).values()


def test_apostrophes_of_a_table_are_reported_or_removed(shared, stubs, tmp_path):
    original, copy, file = create(stubs), create(stubs), str(tmp_path / "out.csv")
    pairs = [(b"+15550100", b"- milk\n- tea;=1"), (b"'quoted'", b"\t@ann's"), (b"-1", b"'-1")]
    with sync.connect(shared.address) as client:
        for key, value in pairs:
            client.publish(original, value, key=key)
    cli(shared, "table", original, "--to", file)
    command = "publish", "--stream", copy, "--input", "csv", "--file", file
    assert not cli(shared, *command, "--unescape").err
    assert [(each.key, each.value) for each in read_all(stubs, copy)] == pairs
    assert cli(shared, *command).err.count("--unescape") == 1
