"""`client.table` gives Polars, DuckDB, pandas and pyarrow the messages of a stream."""

from __future__ import annotations

import inspect
import json
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timezone

import pyarrow as pa
import pytest
from calls import fresh
from client_support import both_backends, run
from table_support import offsets, orders, publish, read, rows, subscribed

import liftbridge.client as lc
from liftbridge import tables
from liftbridge.client import sync
from liftbridge.client._tables.server import MAX_CONCURRENT_PARTITIONS

COLUMNS = ["partition", "offset", "timestamp", "subject", "key", "value", "headers"]


@pytest.fixture(scope="module")
def server(tmp_path_factory, deployment):
    with deployment(tmp_path_factory.mktemp("server"), {"streams.sync.policy": "never"}) as running:
        yield running


@pytest.fixture(scope="module")
def client(server):
    with sync.connect(server.address) as connected:
        yield connected


@pytest.fixture(scope="module")
def shop(client):
    """3,000 orders in three partitions."""
    client.create_stream(name := fresh(), partitions=3)
    publish(client, name, orders(3000, 3))
    return name


def in_pandas(table):
    """Python 3.10 has no pandas 3."""
    import pandas

    if hasattr(pandas.DataFrame, "from_arrow"):
        return pandas.DataFrame.from_arrow(table)
    return pa.table(table).to_pandas()


def stream_of(client, values):
    client.create_stream(name := fresh())
    publish(client, name, values)
    return name


@pytest.mark.one_address
def test_rows_are_the_messages_of_all_partitions(client, shop):
    table = client.table(shop)
    assert table.columns == COLUMNS
    assert rows(table) == subscribed(client, shop)
    assert (table.misfits, table.missing, table.error) == ({}, 0, None)


@pytest.mark.quick
def test_all_readers_get_the_same_rows(client, shop, polars, duckdb):
    table = client.table(shop, key="text", value="json")
    expected = [(number, ("eu", "us", None)[number % 3], number / 4) for number in range(3000)]
    assert polars.DataFrame(table).sort("id").select("id", "key", "amount").rows() == expected
    assert duckdb.sql("select id, key, amount from 'table' order by id").fetchall() == expected
    assert sorted(in_pandas(table)["amount"]) == [each[2] for each in expected]
    traced = "select id, tags from 'table' where headers['trace'] = '3' order by id desc limit 1"
    assert duckdb.sql(traced).fetchall() == [(2999, ["new", "new"])]


@both_backends
@pytest.mark.one_address
def test_readers_may_block_the_event_loop_of_the_client(server, shop, backend, polars, duckdb):
    async def scenario():
        async with lc.connect(server.address) as client:
            eu = await client.table(shop, keys=[b"eu"], value="json")
            assert polars.DataFrame(eu).height == 1000
            assert duckdb.sql("select key, count(*) from eu group by key").fetchall() == [(b"eu", 1000)]
        return eu

    assert read(run(backend, scenario)).num_rows == 1000, "it outlives its client"


def test_end_is_fixed_when_the_table_is_made(client):
    name = stream_of(client, [b"a", b"b"])
    table, beyond = client.table(name), client.table(name, stop=100)
    future = client.table(name, stop=datetime(9999, 1, 1, tzinfo=timezone.utc))
    client.publish(name, b"c")
    client.cluster.add_partitions(name, 2)
    client.publish(name, b"d", partition=1)
    assert offsets(table) == offsets(table) == offsets(beyond) == offsets(future) == [0, 1]


def test_start_and_stop(client):
    client.create_stream(name := fresh())
    times = [lc.Timestamp(client.publish(name, b"").reception_timestamp) for _ in range(6)]
    early, late = lc.Timestamp(times[0].nanoseconds - 1), lc.Timestamp(times[-1].nanoseconds + 1)
    for start, stop, expected in [
        (2, 4, [2, 3, 4]),
        (times[1], times[3], [1, 2, 3]),
        (early, 0, [0]),
        (4, late, [4, 5]),
        (times[5], None, [5]),
        (late, "latest", []),
        ("earliest", early, []),
        (times[4], 2, []),
        (6, "latest", []),
        (2**70, "latest", []),
    ]:
        assert offsets(client.table(name, start=start, stop=stop)) == expected, (start, stop)


def test_filters_and_partitions(client):
    client.create_stream(name := fresh(), f"{name}.>")
    for subject, key, headers in [
        ("eu.paid", b"a", {"x": b"1"}),
        ("eu.new", b"b", {"x": b""}),
        ("us.paid", b"", {}),
    ]:
        client.publish_to_subject(f"{name}.{subject}", b"", key=key, headers=headers)
    for arguments, expected in [
        ({"subjects": ["*.*.paid"]}, [0, 2]),
        ({"subjects": [f"{name}.eu.>", "other"], "keys": [b"b", b""]}, [1]),
        ({"keys": [b""]}, [2]),
        ({"headers": {"subject": f"{name}.us.paid".encode(), "reply": None}}, [2]),
        ({"headers": {"x": None}}, [0, 1]),
        ({"headers": {"x": b""}}, [1]),
        ({"partitions": []}, []),
    ]:
        assert offsets(client.table(name, **arguments)) == expected, arguments


def test_more_partitions_than_are_read_at_once(client):
    count = MAX_CONCURRENT_PARTITIONS + 3
    client.create_stream(name := fresh(), partitions=count + 1)  # the last one stays empty
    publish(client, name, orders(2 * count, count))
    assert sorted(read(client.table(name))["partition"].to_pylist()) == sorted([*range(count)] * 2)
    assert read(client.table(name, partitions=[4]))["partition"].to_pylist() == [4, 4]


@pytest.mark.parametrize("arguments", [{}, {"value": "json"}, {"schema": {"a": [{"b": int}]}}])
def test_empty_stream_has_columns(client, arguments, polars, duckdb):
    empty = client.table(stream_of(client, []), **arguments)
    assert polars.DataFrame(empty).shape == in_pandas(empty).shape == (0, 7)
    assert duckdb.sql("select * from empty").fetchall() == []


def test_messages_that_are_larger_than_the_window(server, client):
    values = [bytes([number]) * 900_000 for number in range(12)]
    with sync.connect(server.address, options=lc.Options(stream_window=65536)) as narrow:
        found = read(narrow.table(stream_of(client, values)))
    assert found["value"].to_pylist() == values
    assert found["value"].num_chunks >= 2


def test_queries_run_at_the_same_time(client, shop, polars, duckdb):
    sales = client.table(shop, value="json")
    joined = (
        "select count(*) from sales a join sales b on a.id = b.id + 1 where a.id in (select id from sales)"
    )
    assert duckdb.sql(joined).fetchall() == [(2999,)]
    with ThreadPoolExecutor(4) as threads:
        assert list(threads.map(lambda _: polars.DataFrame(sales).height, range(8))) == [3000] * 8


def test_scan_that_is_left_ends_its_thread(client):
    table, before = client.table(stream_of(client, [bytes(500_000)] * 40)), set(threading.enumerate())
    reader = pa.RecordBatchReader.from_stream(table)
    assert set(threading.enumerate()) <= before, "nothing is read for a schema"
    reader.read_next_batch()
    assert len(set(threading.enumerate()) - before) == 1
    del reader
    assert set(threading.enumerate()) <= before


# JSON.


def test_sum_of_late_decimals_fails_until_the_types_are_widened(client, polars, duckdb):
    name = stream_of(client, [b'{"amount": 10}'] * 2000 + [b'{"amount": 10.5}'] * 2000)
    orders = client.table(name, value="json")
    cause = r"offset 2000 of partition 0 has a value that does not fit column 'amount'; call .*widen"
    with pytest.raises(polars.exceptions.ComputeError, match=cause):
        polars.DataFrame(orders)
    with pytest.raises(duckdb.Error, match=cause):
        duckdb.sql("select sum(amount) from orders").fetchall()
    assert orders.widen()
    assert polars.DataFrame(orders)["amount"].sum() == 41_000


@pytest.mark.parametrize(
    ("early", "late", "cause"),
    [
        (b'{"n": 1}', b'{"n": "1"}', "does not fit column 'n'"),
        (b'{"n": 1}', b'{"n": 9223372036854775808}', "does not fit column 'n'"),
        (b'{"n": 0.5}', b'{"n": 9007199254740993}', "does not fit column 'n'"),
        (b'{"n": [1]}', b'{"n": [1, 0.5]}', r"does not fit column 'n\[\]'"),
        (b'{"n": 1}', b'{"n": 1, "new": 2}', "field 'new' for which there is no column"),
        (b'{"n": {"x": 1}}', b'{"n": {"x": 1, "new": 2}}', "field 'n.new' for which there is no column"),
        (b'{"n": 1}', b'{"n": 1', 'is not a JSON object; add "raw_value"'),
        (b'{"n": 1}', b"[1]", "is not a JSON object"),
        (b"1", b"one", 'value="text" if it is not valid JSON'),
    ],
)
def test_late_value_that_would_be_lost_fails_the_query(client, early, late, cause):
    name = stream_of(client, [early] * 1000 + [late])
    with pytest.raises(OSError, match=f"offset 1000 of partition 0 .*{cause}.*allow_nulls=True"):
        read(client.table(name, value="json"))
    accepting = client.table(name, value="json", allow_nulls=True)
    assert (len(read(accepting)), sum(accepting.misfits.values())) == (1001, 1)


def test_query_that_loses_nothing_it_asked_for_succeeds(client):
    name = stream_of(client, [b'{"n": 1}'] * 1000 + [b'{"n": 2, "new": 3}', b"plain"])
    found = read(client.table(name, value="json", columns=["n", "raw_value"])).to_pylist()
    assert [(each["n"], each["raw_value"][:5]) for each in found[-2:]] == [(2, b'{"n":'), (None, b"plain")]


def test_types_come_from_the_first_thousand_rows_and_misfits_are_counted(client, caplog):
    values = [b'{"n": 1, "at": {"x": 1}}'] * 1000 + [
        b'{"n": 1.5, "at": {"x": "?"}, "new": 1}',
        b"\xff",
        b"",
        b'{"n": 2}',
    ]
    table = client.table(stream_of(client, values), value="json", allow_nulls=True)
    for _ in range(2):
        assert read(table)["n"].to_pylist() == [1] * 1000 + [None, None, None, 2]
    assert table.misfits == {"n": 1, "at.x": 1, "(no JSON object)": 1, "(other fields)": 1}
    assert not caplog.records
    assert (table.widen(), table.widen()) == (True, False)
    assert read(table)["n"].to_pylist()[-4:] == [1.5, None, None, 2]
    assert table.misfits == {"(no JSON object)": 1}


def test_column_without_a_value_in_the_first_rows_has_plain_values(client, monkeypatch, polars):
    late = b'{"code": "A\\u00e4", "off": 5, "tags": ["x"], "new": true}'
    name = stream_of(client, [b'{"code": null, "off": null, "tags": []}'] * 1000 + [late])
    chosen = ["code", "off", "tags"]
    assert polars.DataFrame(client.table(name, value="json", columns=chosen)).row(-1) == ("Aä", 5, ["x"])
    assert polars.DataFrame(client.table(name, value="json", columns=["new"])).row(-1) == (True,)
    monkeypatch.setattr(
        "liftbridge.client.arrow.table.Table._read_ahead", lambda *_: False
    )  # it is further away
    assert polars.DataFrame(client.table(name, value="json", columns=["code", "tags"])).row(-1) == (
        "Aä",
        ["x"],
    )
    with pytest.raises(OSError, match="does not fit column 'off'"):
        read(client.table(name, value="json", columns=chosen))


def test_inferred_float_rounds_no_integer(client):
    late = [b"%d" % each for each in (2**53, -(2**53) - 1, 10**17)]
    table = client.table(stream_of(client, [b"0.5"] * 1000 + late), value="json", allow_nulls=True)
    assert (read(table)["value"].to_pylist()[-3:], table.misfits) == ([2**53, None, None], {"value": 2})


def test_types_also_come_from_the_beginning_of_each_partition(client):
    client.create_stream(name := fresh(), partitions=2)
    others = [lc.Outgoing(b'{"b": 1}', partition=1)] * 100 + [lc.Outgoing(b'{"c": 1}', partition=1)]
    publish(client, name, [b'{"a": 1}'] * 2000 + others)
    assert client.table(name, value="json").columns[5:-1] == ["a", "b"]


def test_large_integers_stay_exact(client, polars, duckdb):
    values = [
        {"a": 2**63 - 1, "b": 2**64 - 1, "c": 2**64, "d": 2**53 + 1},
        {"a": -(2**63), "b": 0, "c": 1, "d": 0.5},
    ]
    large = client.table(stream_of(client, [json.dumps(each).encode() for each in values]), value="json")
    expected = [(each["a"], each["b"], str(each["c"]), str(each["d"])) for each in values]
    assert duckdb.sql("select a, b, c, d from large").fetchall() == expected
    assert polars.DataFrame(large).select("a", "b", "c", "d").rows() == expected


def test_fields_with_taken_names_are_renamed(client, polars, duckdb):
    value = (
        b'{"Key": 1, "value": 2, "a": 3, "A": 4, "": 5, "value_key": 6, "o": {"x": 7, "X": 8}, "\\u0000": 9}'
    )
    named = client.table(stream_of(client, [value]), value="json", allow_nulls=True)
    assert named.columns[5:-1] == ["value_value_Key", "value", "a", "value_A", "value_", "value_key", "o"]
    assert duckdb.sql("select value_value_Key, value_A, o.value_X from named").fetchall() == [(1, 4, 8)]
    assert polars.DataFrame(named).columns == named.columns
    assert named.misfits == {"(other fields)": 1}


def test_schema_and_columns(client, polars):
    value = b'{"at": "2026-03-01T13:00:00+01:00", "tags": ["a"], "more": {"x": 1}, "other": 1}'
    schema = {"at": datetime, "tags": list[str], "more": "json", "absent": float}
    name = stream_of(client, [value])
    table = client.table(name, schema=schema, columns=["more", "at", "tags", "absent", "raw_value"])
    noon = datetime(2026, 3, 1, 12, tzinfo=timezone.utc)
    assert polars.DataFrame(table).rows() == [('{"x": 1}', noon, ["a"], None, value)]
    assert table.misfits == {}
    flat = client.table(name, schema=schema, flat=True, columns=["tags", "headers"])
    assert read(flat).to_pylist() == [{"tags": '["a"]', "headers": "{}"}]


def test_values_that_are_no_objects_have_one_column(client):
    table = client.table(stream_of(client, [b"21.5", b"22", b"warm"]), value="json", allow_nulls=True)
    assert read(table)["value"].to_pylist() == [21.5, 22.0, None]
    assert table.misfits == {"value": 1}


def test_text_that_is_no_utf8_is_null_only_on_request(client, polars, duckdb):
    name = stream_of(client, [lc.Outgoing("é".encode(), b"\xff", {"h": b"\xff"}), lc.Outgoing(b"\xc3", b"k")])
    with pytest.raises(OSError, match=r'offset 0 of partition 0 .* not UTF-8; pass key="bytes"'):
        read(client.table(name, key="text"))
    texts = client.table(name, key="text", value="text", allow_nulls=True)
    assert duckdb.sql("select key, value from texts").fetchall() == [(None, "é"), ("k", None)]
    assert polars.DataFrame(texts)["value"].to_list() == ["é", None]
    assert texts.misfits == {"key": 1, "value": 1}


# Mistakes.


@pytest.mark.parametrize(
    ("arguments", "error", "text"),
    [
        ({"start": "new"}, ValueError, 'start of a table must be "earliest"'),
        ({"start": -5}, ValueError, "not -5"),
        ({"stop": datetime(2026, 1, 1)}, ValueError, "no time zone"),
        ({"keys": b"eu"}, TypeError, r"write \[b'eu'\]"),
        ({"keys": ["eu"]}, TypeError, "each of them is bytes"),
        ({"keys": []}, ValueError, "keys is empty"),
        ({"key": b"eu"}, ValueError, "use `keys=`"),
        ({"subjects": ["a.>.b"]}, ValueError, "before its last token"),
        ({"headers": {"a": "b"}}, TypeError, "values bytes"),
        ({"value": "avro"}, ValueError, "not 'avro'"),
        ({"schema": {"a": {"b": complex}}}, TypeError, r"schema\['a'\]\['b'\] is"),
        ({"schema": {"a": int}, "value": "text"}, ValueError, "requires JSON"),
        ({"columns": ["amount"]}, ValueError, "no column 'amount'; choose from partition, offset"),
        ({"partitions": [3]}, lc.NotFoundError, "has no partition 3"),
    ],
)
def test_wrong_arguments_are_explained(client, shop, arguments, error, text):
    with pytest.raises(error, match=text):
        client.table(shop, **arguments)


def test_unknown_stream(client):
    with pytest.raises(lc.NotFoundError, match="no stream"):
        client.table(fresh())


def test_files_take_the_same_arguments():
    of_servers, of_files = (
        dict(inspect.signature(each).parameters) for each in (lc.Client.table, tables.table)
    )
    del of_servers["self"], of_servers["resume"], of_servers["source"], of_files["source"]
    assert of_servers == of_files


def test_tables_need_no_library_and_cost_other_programs_nothing(server, shop):
    code = f"""
import sys
from liftbridge.client.sync import connect
client = connect({server.address!r})
ours = [name for name in sys.modules if "liftbridge" in name]
loaded = [name for name in ours if ".table" in name or "_table" in name or "arrow" in name]
assert sorted(loaded) == ["liftbridge.client._tables", "liftbridge.client._tables.methods"], loaded
sys.modules["pyarrow"] = None
import duckdb, polars
sales = client.table({shop!r}, value="json")
assert duckdb.sql("select count(*) from sales where id >= 1000").fetchall() == [(2000,)]
assert polars.DataFrame(sales).height == 3000
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")
