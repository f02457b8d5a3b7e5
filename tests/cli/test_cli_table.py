"""`liftbridge table` writes files that other programs read."""

import csv
import io

import pyarrow as pa
import pytest
from calls import fresh
from cli_support import NOBODY, cli, on_terminal
from pyarrow import feather, parquet
from table_support import orders, publish, rows, subscribed

from liftbridge.client import Outgoing, sync


@pytest.fixture(scope="module")
def client(shared):
    with sync.connect(shared.address) as connected:
        yield connected


@pytest.fixture(scope="module")
def shop(client):
    client.create_stream(name := fresh(), partitions=2)
    publish(client, name, orders(60, 2))
    return name


def csv_rows(text):
    return list(csv.reader(io.StringIO(text)))


@pytest.mark.parametrize(
    ("name", "load"), [("a.parquet", parquet.read_table), ("a.arrow", feather.read_table)]
)
def test_file_has_all_messages(shared, client, shop, tmp_path, name, load):
    (result,) = cli(shared, "table", shop, "--to", str(tmp_path / name), "--json").documents
    assert (result["rows"], result["misfits"], result["missing"]) == (60, {}, 0)
    assert rows(load(tmp_path / name)) == subscribed(client, shop)
    assert [path.name for path in tmp_path.iterdir()] == [name]


def test_csv_with_filters_and_json(shared, shop):
    flags = (
        f"--key us --key other --header trace=3 --header trace --subject {shop}.* -p 1 --from 4 --until 15"
    )
    columns = [word for name in ("key", "id", "tags", "headers") for word in ("--column", name)]
    done = cli(
        shared, "table", shop, "--to", "-", "--format", "csv", "--value-as", "json", *flags.split(), *columns
    )
    assert csv_rows(done.out) == [
        ["key", "id", "tags", "headers"],
        *(["us", number, '["new"]', '{"trace":"3"}'] for number in ("19", "31")),
    ]


def test_csv_tells_of_bytes_that_are_no_text(shared, client):
    client.create_stream(name := fresh())
    publish(client, name, [Outgoing(b"\xff", b"k"), b'a,"b"\n'])
    command = "table", name, "--to", "-", "--format", "csv", "--column", "key", "--column", "value"
    done = cli(shared, *command)
    assert csv_rows(done.out)[1:] == [["k", ""], ["", 'a,"b"\n']]
    assert done.err.startswith("liftbridge: ") and "do not fit column 'value'" in done.err
    assert csv_rows(cli(shared, *command, "--value-as", "base64").out)[1] == ["k", "/w=="]


def test_backup_needs_no_server(shared, shop, tmp_path):
    backup, path = str(tmp_path / "backup"), tmp_path / "a.parquet"
    cli(shared, "backup", shop, "-o", backup)
    done = cli(
        NOBODY, "table", shop, "--source", backup, "--to", str(path), "--schema", '{"amount": "float"}'
    )
    assert done.out == f"60 rows of stream {shop} written to {path}\n"
    assert sorted(parquet.read_table(path)["amount"].to_pylist()) == [number / 4 for number in range(60)]
    assert (
        "no stream 'other'"
        in cli(NOBODY, "table", "other", "--source", backup, "--to", str(path), status=3).err
    )


def test_failure_leaves_no_file_that_looks_complete(shared, shop, tmp_path):
    backup, path = tmp_path / "backup", tmp_path / "a.parquet"
    cli(shared, "backup", shop, "-o", str(backup))
    whole = backup.read_bytes()
    backup.write_bytes(whole[:-100] + b"changed!" + whole[-92:])
    path.write_bytes(b"older")
    command = "table", shop, "--source", str(backup), "--format", "parquet", "--to"
    assert "is damaged at byte" in cli(NOBODY, *command, str(path), status=1).err
    assert (path.read_bytes(), sorted(tmp_path.iterdir())) == (b"older", [path, backup])
    with path.open("wb") as piped:
        assert on_terminal(shared, *command, "-", output=piped.fileno())[0] == 1
    with pytest.raises(pa.ArrowInvalid):
        parquet.read_table(path)


def test_terminal_shows_progress(shared, shop, tmp_path):
    status, shown = on_terminal(shared, "table", shop, "--to", str(tmp_path / "a.csv"))
    assert status == 0 and "] 100%" in shown
    assert on_terminal(shared, "table", shop, "--to", "-", "--format", "arrow")[0] == 2


@pytest.mark.parametrize(
    ("flags", "status", "text"),
    [
        ("--to {}/a.xlsx", 2, "or give --format"),
        ("--to {}/a.csv --value-as bytes", 2, "CSV cannot have bytes"),
        ("--to {}/a.csv --from new", 2, "start of a table"),
        ("--to {}/a.csv --schema a:int", 2, "it is no JSON"),
        ('--to {}/a.csv --schema ["decimal"]', 2, "write bool, int"),
        ("--to {}/a.csv --header a=1 --header a=2", 2, "two values"),
        ("--to {0}/a.csv --source {0}/a.csv", 2, "would replace --source"),
        ("--to {}/a.csv -p 2", 3, "no partition 2"),
        ("--to {}/absent/a.csv", 1, "was not written: No such file"),
    ],
)
def test_mistakes_are_explained(shared, shop, tmp_path, flags, status, text):
    assert text in cli(shared, "table", shop, *flags.format(tmp_path).split(), status=status).err
    assert list(tmp_path.iterdir()) == []


def test_csv_has_no_formulas_and_a_terminal_gets_no_control_characters(shared):
    with sync.connect(shared.address) as client:
        client.create_stream(name := fresh())
        for key, value in ((b"\xf8", b"=1+1"), (b"k", b"-5"), (b"", b"a;@b"), (b"k", b"\x1b[2J")):
            client.publish(name, value, key=key)
    command = ["table", name, "--to=-", "--format=csv", "--key-as=base64", "--column=key", "--column=value"]
    done = cli(shared, *command)
    assert done.out.splitlines()[1:4] == ['"+A==","\'=1+1"', '"aw==","-5"', ',"a;\'@b"']
    assert "2 cells got an apostrophe" in done.err
    assert cli(shared, *command, "--exact").out.splitlines()[1] == '"+A==","=1+1"'
    status, shown = on_terminal(shared, *command)
    assert status == 0 and "[2J" in shown and "\x1b[2J" not in shown


def test_json_and_schemas_from_windows(shared):
    with sync.connect(shared.address) as client:
        client.create_stream(name := fresh())
        client.publish(name, '\ufeff{\r\n"a": 1\r\n}\r\n'.encode())
    for types in (["--value-as", "json"], ["--schema", '\ufeff{\r\n"a": "int"}\r']):
        done = cli(shared, "table", name, "--to", "-", "--format", "csv", "--column", "a", *types)
        assert done.out.splitlines() == ['"a"', "1"]
