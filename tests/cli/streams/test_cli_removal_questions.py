"""On a terminal, `stream edit` and `purge` say what they would remove, and do only what was confirmed."""

import pytest
import released
from calls import TIMEOUT, create, publish_many, read_all
from cli_support import cli, on_terminal
from harness import Server
from queue_support import GROUP, counted, filled, with_jobs_in_each_state

from liftbridge.client import sync
from liftbridge.proto import api_pb2


def fill(stubs, name, count=10):
    publish_many(stubs, name, [b"x"] * count, key=b"k", ackPolicy=api_pb2.ALL)
    return name


def own_settings(shared, name):
    return cli(shared, "stream", "info", name, "--json").documents[0]["settings"]["own"]


@pytest.mark.parametrize(
    ("flags", "count"),
    [
        (("--retention-max-age", "1ms"), 10),
        (("--retention-max-messages", "4"), 7),
        (("--retention-max-bytes", "1"), 9),
        (("--compact-enabled",), 9),
    ],
)
def test_edit_that_removes_messages_asks(shared, stubs, flags, count):
    name = fill(stubs, create(stubs))
    before = own_settings(shared, name)
    status, shown = on_terminal(shared, "stream", "edit", name, *flags, typed=b"n\n")
    assert f"Up to {count} messages of stream '{name}' would be removed for good." in shown
    assert (status, own_settings(shared, name)) == (1, before)
    assert on_terminal(shared, "stream", "edit", name, *flags, typed=b"y\n")[0] == 0
    assert own_settings(shared, name) != before


@pytest.mark.parametrize("flags", [("--retention-max-age", "1d"), ("--compact-enabled", "--yes")])
def test_harmless_or_confirmed_edit_does_not_ask(shared, stubs, flags):
    status, shown = on_terminal(shared, "stream", "edit", fill(stubs, create(stubs)), *flags)
    assert (status, "[y/N]" in shown) == (0, False)


def test_edit_of_a_paused_stream_asks_without_a_count(shared, stubs):
    name = fill(stubs, create(stubs))
    cli(shared, "stream", "pause", name)
    status, shown = on_terminal(shared, "stream", "edit", name, "--compact-enabled", typed=b"n\n")
    assert (status, "could not be counted: 0." in shown) == (1, True)


def test_question_names_unread_messages_and_unfinished_jobs(shared, stubs):
    with sync.connect(shared.address) as client:
        name = with_jobs_in_each_state(client, group="mail")  # the jobs at the offsets 2 to 4 are unfinished
    for cursor, offset in (("__group:behind", 0), ("__group:done", 4), ("report", 2)):
        stubs.SetCursor(
            api_pb2.SetCursorRequest(stream=name, cursorId=cursor, offset=offset), timeout=TIMEOUT
        )
    shown = on_terminal(shared, "stream", "purge", name, "--before", "4", typed=b"n\n")[1]
    assert "Up to 3 of them are unread by group 'behind'." in shown
    assert "Up to 1 of them are unread by cursor 'report'." in shown
    assert "Up to 2 of them are unfinished jobs of queue 'mail'." in shown
    assert "'done'" not in shown
    assert "unfinished" not in on_terminal(shared, "stream", "purge", name, "--before", "2", typed=b"n\n")[1]
    shown = on_terminal(shared, "stream", "edit", name, "--retention-max-age", "1ms", typed=b"n\n")[1]
    assert "Up to 3 of them are unfinished jobs of queue 'mail'." in shown


def test_edit_asks_before_delayed_jobs_become_too_old(shared):
    with sync.connect(shared.address) as client:
        name = filled(client)
        cli(shared, "publish", "--stream", name, "later", "--delay", "1h")
        cli(shared, "publish", "--stream", name, "now")
        with client.queue(name, group=GROUP) as jobs:
            next(jobs).done()
            counted(client, name, delayed=1)
    status, shown = on_terminal(shared, "stream", "edit", name, "--retention-max-age", "30m", typed=b"n\n")
    assert (status, "removes them before they are due" in shown) == (1, True)


def test_purge_names_the_partitions_that_an_offset_applies_to(shared, stubs):
    name = create(stubs, partitions=3)
    for partition in 0, 2:
        publish_many(stubs, name, [b"x"] * 3, partition=partition, ackPolicy=api_pb2.ALL)
    status, shown = on_terminal(shared, "stream", "purge", name, "--before", "2", typed=b"y\n")
    assert status == 0 and "Offset 2 applies to every partition" in shown
    assert "Remove them from partitions 0, 2?" in shown and "partition 2: 2 offsets are removed" in shown


def test_purge_keeps_what_arrives_during_the_question(shared, stubs):
    name = fill(stubs, create(stubs))
    command = ("stream", "purge", name, "--all")
    assert on_terminal(shared, *command, typed=b"y\n", when_asked=lambda: fill(stubs, name, 3))[0] == 0
    assert [each.offset for each in read_all(stubs, name)] == [10, 11, 12]


def test_purge_spares_a_new_stream_of_the_same_name(shared, stubs):
    name = fill(stubs, create(stubs))

    def replace():
        stubs.DeleteStream(api_pb2.DeleteStreamRequest(name=name), timeout=TIMEOUT)
        fill(stubs, create(stubs, name))

    status, shown = on_terminal(shared, "stream", "purge", name, "--all", typed=b"y\n", when_asked=replace)
    assert (status, "deleted and created again" in shown) == (1, True)
    assert len(read_all(stubs, name)) == 10


def test_edit_is_refused_if_it_has_outgrown_its_question(shared, stubs):
    name = fill(stubs, create(stubs))
    command = ("stream", "edit", name, "--compact-enabled")
    status, shown = on_terminal(shared, *command, typed=b"y\n", when_asked=lambda: fill(stubs, name))
    assert (status, "would now remove more than was shown" in shown) == (1, True)
    assert "compact_enabled" not in own_settings(shared, name)


@pytest.mark.long
def test_edit_asks_without_a_count_if_the_server_is_too_old(tmp_path):
    with Server(tmp_path, environment=released.environment()) as server:
        name = fill(server.api(), create(server.api()))
        command = ("stream", "edit", name, "--compact-enabled")
        status, shown = on_terminal(server, *command, typed=b"n\n")
        assert (status, "too old to count" in shown) == (1, True)
        assert "compact_enabled" not in own_settings(server, name)
        assert on_terminal(server, *command, typed=b"y\n")[0] == 0
        assert "Up to 10 messages" in on_terminal(server, "stream", "purge", name, "--all", typed=b"y\n")[1]
        assert read_all(server.api(), name) == []
