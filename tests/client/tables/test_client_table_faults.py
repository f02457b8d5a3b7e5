"""A table is complete or fails, whatever happens to its stream, its servers and its reader."""

from __future__ import annotations

import signal
from datetime import timedelta

import pyarrow as pa
import pytest
from calls import TIMEOUT, fresh, until
from client_support import set_options
from forked_programs import program
from harness import Server
from relay import Relay
from table_support import offsets, publish, read

import liftbridge.client as lc
from liftbridge.client import sync
from liftbridge.client.arrow.table import TableError

COUNT = 400
VALUES = [bytes(100_000)] * COUNT  # several batches, and more than a scan reads ahead


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with Server(tmp_path_factory.mktemp("server"), {"streams.sync.policy": "never"}) as running:
        yield running


@pytest.fixture(scope="module")
def client(server):
    with sync.connect(server.address) as connected:
        yield connected


def filled(client, values=VALUES, **settings):
    client.create_stream(name := fresh(), **settings)
    publish(client, name, values)
    return name


@pytest.fixture(scope="module")
def large(client):
    return filled(client)


def after_first_piece(table, action):
    """Do something once, in the middle of the next query."""

    def once(_):
        table.on_progress = None
        action()

    table.on_progress = once


def test_lost_connections_cost_no_row(server, large):
    with Relay(server.address) as relay, sync.connect(relay.address) as client:
        table, found = client.table(large), []
        for batch in pa.RecordBatchReader.from_stream(table):
            found += batch["offset"].to_pylist()
            relay.cut()
    assert found == list(range(COUNT))


@pytest.mark.parametrize("reader", ["pyarrow", "polars", "duckdb"])
def test_error_half_way_reaches_the_reader(server, large, reader, polars, duckdb):
    def disconnect():
        set_options(options, timeout=0.5, retry_timeout=0.1)
        relay.cut(refuse=True)

    query, raised = {
        "pyarrow": (read, OSError),
        "polars": (polars.DataFrame, polars.exceptions.ComputeError),
        "duckdb": (lambda rows: duckdb.sql("select count(*) from rows").fetchall(), duckdb.Error),
    }[reader]
    options = lc.Options()
    with Relay(server.address) as relay, sync.connect(relay.address, options=options) as client:
        table = client.table(large)
        after_first_piece(table, disconnect)
        with pytest.raises(raised, match=f"partition 0 of stream '{large}' at offset"):
            query(table)
        assert isinstance(table.error, lc.UnavailableError)
        set_options(options, timeout=TIMEOUT, retry_timeout=TIMEOUT)
        relay.admit()
        assert len(offsets(table)) == COUNT


def test_readers_take_the_empty_batches_of_a_query_that_waits(client, large, monkeypatch, polars, duckdb):
    monkeypatch.setattr("liftbridge.client.arrow.table.BATCH_SECONDS", 0.001)
    monkeypatch.setattr("liftbridge.client._tables.server.BATCH_SECONDS", 0.001)
    slow = client.table(large, start=COUNT - 30, columns=["offset", "headers"])
    nothing = client.table(large, keys=[b"absent"])
    assert {len(batch) for batch in pa.RecordBatchReader.from_stream(nothing)} == {0}
    assert polars.DataFrame(nothing).height == 0
    assert polars.DataFrame(slow)["offset"].to_list() == list(range(COUNT - 30, COUNT))
    assert duckdb.sql("select count(*) from (from slow union all by name from nothing)").fetchall() == [(30,)]


def test_purge_during_a_query_is_counted(client):
    name, gaps = filled(client), []
    table = client.table(name, on_gap=gaps.append)
    after_first_piece(table, lambda: client.cluster.purge_stream(name, before_offset=COUNT - 10))
    found = offsets(table)
    (gap,) = gaps
    assert found == [*range(gap.first), *range(COUNT - 10, COUNT)]
    assert table.missing == gap.count == COUNT - len(found)


def test_rows_that_are_gone_fail_a_query_unless_it_accepts_gaps(client):
    name = filled(client, [b""] * 10)
    client.cluster.purge_stream(name, before_offset=2)
    table, strict = client.table(name, on_gap=lambda _: None), client.table(name)
    assert (offsets(table), table.missing) == (list(range(2, 10)), 0)
    client.cluster.purge_stream(name, everything=True)
    assert (offsets(table), table.missing) == ([], 8)
    with pytest.raises(OSError, match=r"removed offsets 2 to 9 of partition 0 .* on_gap="):
        read(strict)
    assert offsets(client.table(name)) == []


def test_the_server_sends_only_what_passes(server, client):
    """The client would refuse the other messages, because they are too large for it."""
    name = filled(client, [bytes(100_000), lc.Outgoing(b"small", b"k"), bytes(100_000)])
    with sync.connect(server.address, options=lc.Options(max_message_bytes=50_000)) as limited:
        table = limited.table(name, start=0, keys=[b"k"])
    assert (offsets(table), table.missing) == ([1], 0)


def test_a_filter_adds_nothing_to_the_rows_that_are_gone(client):
    name = filled(client, [lc.Outgoing(b"v", bytes([key])) for key in b"xkxxkxkx"])
    table = client.table(name, keys=[b"k"], on_gap=lambda _: None)
    client.cluster.purge_stream(name, before_offset=3)
    assert (offsets(table), table.missing) == ([4, 6], 3)


def test_table_ends_although_its_last_messages_have_expired(client):
    name = filled(client, [b"stays", lc.Outgoing(b"expires", headers={"Nats-TTL": b"1"})])
    table = client.table(name)
    until(lambda: offsets(table) == [0])
    assert table.missing == 0


def test_compacted_stream(client):
    settings = {"compact_enabled": True, "segment_max_bytes": 1, "cleaner_interval": timedelta(seconds=0.05)}
    client.create_stream(name := fresh(), **settings)
    for key in b"abbbc":
        client.publish(name, b"v", key=bytes([key]))
    table = client.table(name, stop=2)
    until(lambda: offsets(client.table(name)) == [0, 3, 4])
    assert (offsets(table), table.missing) == ([0], 0)


@pytest.mark.parametrize("messages", [None, 0, 5])
def test_deleted_stream_is_an_error_even_if_another_has_its_name(client, messages):
    table = client.table(name := filled(client, [b"old"] * 3))
    client.delete_stream(name)
    if messages is not None:
        client.create_stream(name)
        publish(client, name, [b"new"] * messages)
    with pytest.raises(OSError, match="was deleted"):
        read(table)
    assert isinstance(table.error, lc.StreamDeletedError)


def test_paused_and_readonly_partitions(client):
    table = client.table(name := filled(client, [b""] * 3))
    client.pause_stream(name)
    with pytest.raises(OSError, match="is paused"):
        read(table)
    with pytest.raises(lc.PartitionPausedError, match="resume=True"):
        client.table(name)
    resuming = client.table(name, resume=True)
    client.pause_stream(name)
    assert offsets(resuming) == [0, 1, 2]
    client.set_readonly(name)
    assert offsets(client.table(name)) == [0, 1, 2]


def test_message_above_the_limit_is_an_error(server, large):
    with sync.connect(server.address, options=lc.Options(max_message_bytes=50_000)) as client:
        with pytest.raises(TableError, match=r"at offset 0: .* more than 50000 bytes"):
            client.table(large)


INTERRUPTED = """
import gc, sys, time
import duckdb, polars, pyarrow
from liftbridge.client.sync import Options, connect

gc.disable()  # a collection runs the finalizers of any library, in which Python discards KeyboardInterrupt

def stall(done):
    print(flush=True)
    input()
    rows.on_progress = lambda now: report_waiting(done, now)

def report_waiting(before, done):
    rows.on_progress = lambda now: report_waiting(done, now)
    if done == before:  # the query has used up what it had read ahead
        rows.on_progress = None
        print("waits", flush=True)

for query in sys.stdin:
    rows = connect(sys.argv[1], options=Options(retry_timeout=1e6)).table(sys.argv[2])
    rows.on_progress = stall
    try:
        try:
            exec(compile(query, "query", "exec"))  # with a string, Python would exit by SIGINT later
        except Exception:
            while True:  # a program that goes on after errors is interrupted all the same
                time.sleep(0.01)
    except KeyboardInterrupt:
        print("KeyboardInterrupt", flush=True)
"""


def test_ctrl_c_ends_a_query_that_waits_for_a_server(server, large, duckdb):
    """One program runs all queries, because importing the readers takes longer than the rest."""
    queries = ["polars.DataFrame(rows)", "pyarrow.table(rows)"]
    if not duckdb.__version__.startswith("1."):  # which waits for the next row
        queries.append("duckdb.sql('select count(*) from rows').fetchall()")
    with (
        Relay(server.address) as relay,
        program("-c", INTERRUPTED, relay.address, large, forked=False) as running,
    ):
        for query in queries:
            relay.admit()
            print(query, file=running.stdin, flush=True)
            assert running.stdout.readline() == "\n", query
            relay.cut(refuse=True)
            print(file=running.stdin, flush=True)
            assert running.stdout.readline() == "waits\n", query
            running.process.send_signal(signal.SIGINT)
            assert running.stdout.readline() == "KeyboardInterrupt\n", query
        assert running.finish() == (0, "", "")


def test_ctrl_c_ends_other_waits_of_the_client_although_polars_is_imported(server, large):
    """Its handler makes the system restart a wait that has no time-out."""
    code = """
import os, signal, sys, threading, polars
from liftbridge.client.sync import connect
with connect(sys.argv[1]) as client, client.subscribe(sys.argv[2]) as messages:
    try:
        threading.Timer(0.1, os.kill, (os.getpid(), signal.SIGINT)).start()
        next(messages)
    except KeyboardInterrupt:
        print("interrupted")
"""
    with program("-c", code, server.address, large) as running:
        assert running.finish().out == "interrupted\n"


def test_python_ends_cleanly_with_queries_that_are_not_finished(server, large):
    code = """
import sys
import duckdb, pyarrow
from liftbridge.client.sync import Options, connect
rows = connect(sys.argv[1], options=Options(retry_timeout=1e6)).table(sys.argv[2])
reader = pyarrow.RecordBatchReader.from_stream(rows)
batch = reader.read_next_batch()
unread = rows.__arrow_c_stream__()
assert duckdb.sql('select "offset" from rows limit 1').fetchall() == [(0,)]
result = duckdb.connect().execute('select value from rows')
result.fetchone()
duckdb.sql('select value from rows where "offset" > 1 limit 1').fetchall()
"""
    with program("-c", code, server.address, large, forked=False) as running:
        assert running.finish() == (0, "", "")
