"""`liftbridge table` writes files that other programs read."""

import csv
import io
import json

import pytest
from calls import fresh
from cli_support import NOBODY, cli, on_terminal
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


def load(path):
    from pyarrow import feather, parquet

    return feather.read_table(path) if path.suffix == ".arrow" else parquet.ParquetFile(path).read()


@pytest.mark.parametrize("name", ["a.parquet", "a.arrow"])
def test_file_has_all_messages(shared, client, shop, tmp_path, name):
    (result,) = cli(shared, "table", shop, "--to", str(tmp_path / name), "--json").documents
    assert (result["rows"], result["misfits"], result["missing"]) == (60, {}, 0)
    assert rows(load(tmp_path / name)) == subscribed(client, shop)
    assert [path.name for path in tmp_path.iterdir()] == [name]


@pytest.mark.one_address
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
    refused = cli(shared, *command, status=1)
    assert "offset 0 of partition 0" in refused.err and "--value-as base64" in refused.err
    assert csv_rows(refused.out)[1:] == []
    done = cli(shared, *command, "--allow-nulls")
    assert csv_rows(done.out)[1:] == [["k", ""], ["", 'a,"b"\n']]
    assert done.err.startswith("liftbridge: ") and "do not fit column 'value'" in done.err
    assert csv_rows(cli(shared, *command, "--value-as", "base64").out)[1] == ["k", "/w=="]


@pytest.fixture(scope="module")
def changing(shared, client, tmp_path_factory):
    """A stream whose first 1,000 rows suggest too narrow types, and its backup."""
    first = {"price": 20, "id": 1, "zip": 1, "at": {"x": 1}}
    # Only the fraction of `id` shows that the large integer, many pieces earlier, needs another type.
    later = [first | {"id": 2**53 + 1}, *[first | {"at": {"x": 1, "pad": "." * 4000}}] * 600]
    last = {"price": 19.5, "id": 0.5, "zip": "A1", "at": {"x": 1.5}, "code": "new"}
    client.create_stream(name := fresh())
    publish(client, name, [json.dumps(each).encode() for each in [*[first] * 1000, *later, last]])
    backup = str(tmp_path_factory.mktemp("changing") / "backup")
    cli(shared, "backup", name, "-o", backup)
    return name, backup


@pytest.mark.parametrize(("file", "from_backup"), [("a.parquet", False), ("a.arrow", True)])
def test_later_rows_widen_the_types(shared, changing, tmp_path, file, from_backup):
    (name, backup), path = changing, tmp_path / file
    source = ["--source", backup] * from_backup
    (result,) = cli(shared, "table", name, "--value-as=json", f"--to={path}", "--json", *source).documents
    assert (result["rows"], result["misfits"], list(tmp_path.iterdir())) == (1602, {}, [path])
    found = load(path).select(["price", "id", "zip", "at", "code"]).to_pylist()
    assert (found[1000]["id"], found[1000]["price"]) == (str(2**53 + 1), 20)
    assert list(found[-1].values()) == [19.5, "0.5", '"A1"', {"x": 1.5, "pad": None}, "new"]


def test_pipe_gets_the_wide_types_at_once(shared, changing):
    done = cli(shared, "table", changing[0], "--value-as=json", "--to=-", "--format=csv", "--column=price")
    assert (done.out.split(), done.err) == (['"price"', *["20"] * 1601, "19.5"], "")


def test_value_that_does_not_fit_the_schema_is_an_error(shared, changing, tmp_path):
    path = tmp_path / "a.csv"
    command = "table", changing[0], '--schema={"price": "int"}', f"--to={path}"
    error = cli(shared, *command, status=1).err
    assert all(
        each in error for each in ("'price'", "offset 1601 of partition 0", "--schema", "--allow-nulls")
    )
    assert list(tmp_path.iterdir()) == []
    (result,) = cli(shared, *command, "--allow-nulls", "--json").documents
    assert result["misfits"] == {"price": 1}


def test_message_that_is_no_object_is_an_error_unless_its_bytes_are_written(shared, client, tmp_path):
    client.create_stream(name := fresh())
    publish(client, name, [b'{"a": 1}', b"oops"])
    command = "table", name, "--value-as=json", f"--to={tmp_path / 'a.parquet'}"
    assert "offset 1 of partition 0 is not a JSON object" in cli(shared, *command, status=1).err
    assert list(tmp_path.iterdir()) == []
    cli(shared, *command, "--column=a", "--column=raw_value")


def test_backup_needs_no_server(shared, shop, tmp_path):
    backup, path = str(tmp_path / "backup"), tmp_path / "a.parquet"
    cli(shared, "backup", shop, "-o", backup)
    done = cli(
        NOBODY, "table", shop, "--source", backup, "--to", str(path), "--schema", '{"amount": "float"}'
    )
    assert done.out == f"60 rows of stream {shop} written to {path}\n"
    assert sorted(load(path)["amount"].to_pylist()) == [number / 4 for number in range(60)]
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
    with pytest.raises(ValueError, match="Parquet"):
        load(path)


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
        ("--to {}/a.csv --schema a:int", 2, "it is not valid JSON"),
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
