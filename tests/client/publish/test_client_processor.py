"""Failures that nobody awaits are logged, and the documented processors neither lose nor double results."""

import json
import re
import signal
from contextlib import suppress
from pathlib import Path

import anyio
import pytest
from calls import create, publish_many, read_all
from client_support import run
from forked_programs import program
from servers import until

import liftbridge.client as lc
from liftbridge.client import sync

GUIDE = Path(__file__).parents[3] / "docs" / "guides" / "publish.md"
CLICKS = [b"click %d" % number for number in range(300)]
# Kills the program between the acks of a batch and its commit.
KILL_AFTER_FLUSH = """
import os, signal
from liftbridge.client.sync import Publisher
flush = Publisher.flush
Publisher.flush = lambda self: (flush(self), os.kill(os.getpid(), signal.SIGKILL))
"""
# Lets another copy add the first payment before this one can, and kills the program at its tenth append.
KILL_AT_APPEND = """
import itertools, os, signal
from liftbridge.client.sync import Client
append, calls = Client.append, itertools.count()
def disturbed(self, *args, **kwargs):
    call = next(calls)
    if call == 0:
        append(self, *args, **kwargs)
    if call < 10 or {is_stored}:
        append(self, *args, **kwargs)
    if call == 10:
        os.kill(os.getpid(), signal.SIGKILL)
Client.append = disturbed
"""


@pytest.fixture(scope="module")
def server(tmp_path_factory, deployment):
    config = {"cursors.stream.partitions": 1, "groups.consumer.timeout": "3s"}
    with deployment(tmp_path_factory.mktemp("server"), config) as running:
        yield running


@pytest.fixture
def client(server):
    with sync.connect(server.address) as connected:
        yield connected


@pytest.fixture
def readonly(server, client):
    name = create(server.api())
    client.set_readonly(name)
    return name


def logged_counts(caplog):
    return [int(count) for count in re.findall(r"(\d+) of its messages failed", caplog.text)]


def test_first_failure_is_logged_at_once_and_the_others_as_a_count(client, readonly, caplog):
    with suppress(ZeroDivisionError), client.publisher(readonly) as publisher:
        publisher.send(b"first")
        until(lambda: logged_counts(caplog))
        publisher.send_batch([b"more"] * 1500)
        until(lambda: not publisher.outstanding)
        raise ZeroDivisionError
    assert logged_counts(caplog) == [1, 1500]
    assert readonly in caplog.text


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_only_unawaited_failures_are_logged_and_flush_still_raises(server, readonly, caplog, backend):
    async def scenario():
        async with lc.connect(server.address) as client, client.publisher(readonly) as publisher:
            with pytest.raises(lc.PartitionReadonlyError):
                await (await publisher.send(b"awaited"))
            await publisher.send(b"flushed")
            with pytest.raises(lc.PartitionReadonlyError):
                await publisher.flush()
            await publisher.send(b"ignored")
            await anyio.to_thread.run_sync(until, lambda: logged_counts(caplog))
            with pytest.raises(lc.PartitionReadonlyError):
                await publisher.flush()

    run(backend, scenario)
    assert logged_counts(caplog) == [1]


def test_documented_processor_survives_a_kill_and_refused_output(server, client):
    code = re.search(r"# enrich\.py\n(.*?)```", GUIDE.read_text("utf-8"), re.DOTALL)[1]
    code = code.replace("127.0.0.1:9292", server.address)
    client.create_stream("clicks")
    publish_many(server.api(), "clicks", CLICKS)

    def views():
        return [message.value for message in read_all(server.api(), "views")]

    with program("-c", KILL_AFTER_FLUSH + code) as killed:
        assert killed.finish().status == -signal.SIGKILL
    assert views()

    client.set_readonly("views")
    with program("-c", code) as refused:
        assert "PartitionReadonlyError" in refused.finish().err
    assert client.fetch_cursor("__group:enrich", "clicks") < 0

    client.set_readonly("views", readonly=False)
    with program("-c", code):
        until(lambda: client.fetch_cursor("__group:enrich", "clicks") == len(CLICKS) - 1)
    assert views() == [click.upper() for click in CLICKS]


def test_documented_total_counts_each_payment_once_although_its_program_is_killed(server, client):
    def stored_totals():
        return [json.loads(each.value)["total"] for each in client.history("totals", b"ann")]

    guide = GUIDE.with_name("keyed-streams.md").read_text("utf-8")
    code = re.search(r"# totals\.py\n(.*?)```", guide, re.DOTALL)[1].replace("127.0.0.1:9292", server.address)
    client.create_stream("payments", partitions=2)
    # No compaction, so that the test sees every total. Each payment has its own bit.
    client.create_stream("totals", keyed=True)
    for number in range(30):
        client.publish("payments", b"%d" % 2**number, key=b"ann", partition=number % 2)
    for is_stored in (True, False):
        with program("-c", KILL_AT_APPEND.format(is_stored=is_stored) + code) as killed:
            assert killed.finish().status == -signal.SIGKILL
    with program("-c", code):
        until(lambda: len(stored_totals()) >= 30)
    totals = stored_totals()
    assert [total.bit_count() for total in totals] == list(range(1, 31))
    assert totals[-1] == 2**30 - 1
