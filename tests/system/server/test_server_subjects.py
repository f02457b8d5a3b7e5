"""A stream records several subjects: in one order, and each message once."""

import itertools
import socket
import threading
from contextlib import contextmanager

import pytest
from calls import NatsClient, create, fresh, publish, publish_by_nats, read, read_all, until
from harness import TIMEOUT, Nats, Server
from ports import free_port

from liftbridge.client import InvalidArgumentError, sync


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with Server(tmp_path_factory.mktemp("subjects")) as running:
        yield running
        assert "Traceback" not in running.log


@pytest.fixture(scope="module")
def client(server):
    with sync.connect(server.address) as connected:
        yield connected


@pytest.fixture(scope="module")
def nats(server):
    with NatsClient(server.nats_url) as connected:
        yield connected


def send(nats, subjects):
    """Publish a message to each subject, with its place as the value."""

    async def work():
        for number, subject in enumerate(subjects):
            await nats.connection.publish(subject, b"%d" % number)

    nats.call(work())
    nats.publish("nobody")  # waits until NATS has everything


def stored(server, stream, partition=0):
    """The subjects and values that a partition has got from NATS so far. A last message shows the end."""
    api = server.api()
    subject = api_subject(server, stream) + (f".{partition}" if partition else "")
    publish_by_nats(server.nats_url, subject, b"end")
    return [(each.subject, each.value) for each in read_all(api, stream, partition) if each.value != b"end"]


def api_subject(server, stream):
    with sync.connect(server.address) as client:
        return client.stream(stream).subject


def numbered(subjects):
    return [(subject, b"%d" % number) for number, subject in enumerate(subjects)]


def test_messages_have_one_order_and_are_stored_once(server, client, nats):
    s = fresh()
    client.create_stream(s, [f"{s}.a", f"{s}.*", f"{s}.>", f"{s}-returns.*.paid"])
    subjects = [f"{s}.a", f"{s}-returns.eu.paid", f"{s}.b", f"{s}.b.c"] * 500
    send(nats, [*subjects, f"{s}-returns.eu.open"])
    assert stored(server, s) == numbered(subjects)


def test_partitions_record_each_subject_with_their_number(server, client, nats):
    s = fresh()
    client.create_stream(s, [f"{s}.a", f"{s}.b"], partitions=2)
    client.cluster.add_partitions(s, 3)
    send(nats, [f"{s}.b", f"{s}.b.1", f"{s}.a.1", f"{s}.b.2", f"{s}.b.3"])
    assert [[value for _, value in stored(server, s, each)] for each in range(3)] == [
        [b"0"],
        [b"1", b"2"],
        [b"3"],
    ]


def test_load_balance_group_stores_each_message_once(server, client, nats):
    s, other = fresh(), fresh()
    client.create_stream(s, [f"{s}-own", f"{s}.a", f"{s}.*"], group=s)
    client.create_stream(other, [other, f"{s}.>"], group=s)
    send(nats, [f"{s}.a"] * 300)
    one, two = stored(server, s), stored(server, other)
    assert one
    assert two
    assert sorted(one + two) == sorted(numbered([f"{s}.a"] * 300))


def test_messages_of_the_direct_path_are_stored_once_and_reach_a_stream_that_adds_the_subject(server, client):
    s, other, api = fresh(), fresh(), server.api()
    client.create_stream(s, [f"{s}.a", f"{s}.*"])
    client.create_stream(other)
    values = [b"%d" % number for number in range(40)]
    with NatsClient(server.nats_url) as subscriber:
        seen = subscriber.subscribe(f"{s}.a")
        for value in values[:20]:
            publish(api, s, value)
        marked = [b"\xe2\x44" in seen.get(timeout=30).data[:10] for _ in range(20)]
    assert any(marked)
    client.cluster.edit_stream(other, add_subjects=f"{s}.a")
    for value in values[20:]:
        publish(api, s, value)
    read(api, other, 20)  # the copies follow the acks, so the last message of `stored` could overtake them
    assert [value for _, value in stored(server, s)] == values
    assert [value for _, value in stored(server, other)] == values[20:]


@contextmanager
def flood(nats, subject):
    """Publish numbers until the block ends. Yields a list of them."""
    sent, over = [], threading.Event()

    def work():
        numbers = itertools.count()
        while not over.wait(0.002):  # without a delay, this thread would starve the one that edits
            values = [b"%d" % next(numbers) for _ in range(50)]
            nats.publish(subject, *values)
            sent.extend(values)

    thread = threading.Thread(target=work)
    thread.start()
    try:
        yield sent
    finally:
        over.set()
        thread.join()


def test_edits_under_load_lose_and_repeat_nothing(server, client, nats):
    s = fresh()
    patterns = [f"{s}.a.b", f"{s}.*.b", f"{s}.>"]
    client.create_stream(s, [s, patterns[0]])
    with flood(nats, f"{s}.a.b") as sent:
        for turn in range(15):
            until(lambda turn=turn: len(sent) > turn * 100)
            old, new = patterns[turn % 3], patterns[(turn + 1) % 3]
            client.cluster.edit_stream(s, add_subjects=new, remove_subjects=old)
    assert [value for _, value in stored(server, s)] == sent


def test_edits_beside_a_slow_subscriber_lose_nothing(tmp_path):
    with (
        Nats(tmp_path / "nats", 'max_pending: 8MB, write_deadline: "60s"') as nats,
        Server(tmp_path / "server", {"nats.servers": [nats.url]}, embedded=False) as server,
        sync.connect(server.address) as client,
        NatsClient(nats.url) as publisher,
        socket.create_connection(("127.0.0.1", nats.port), TIMEOUT) as slow,
    ):
        server.nats_url, patterns = nats.url, ["orders.>", "orders.*"]
        client.create_stream("s", ["s", patterns[0]])
        slow.sendall(b'CONNECT {"verbose":false}\r\nSUB ballast 1\r\nSUB orders.new 2\r\nPING\r\n')
        with slow.makefile("rb") as lines:
            assert b"PONG\r\n" in lines
        with flood(publisher, "orders.new") as sent:
            # The backlog passes the size at which NATS stalls publishers, whatever the sockets have buffered.
            for turn in range(14):
                publisher.publish("ballast", bytes(1_000_000))
                old, new = patterns[turn % 2], patterns[(turn + 1) % 2]
                client.cluster.edit_stream("s", add_subjects=new, remove_subjects=old)
        assert [value for _, value in stored(server, "s")] == sent


def test_edit_applies_when_it_returns_and_to_a_paused_stream(server, client, nats):
    s = fresh()
    client.create_stream(s, [s, f"{s}.a"])
    client.cluster.edit_stream(s, add_subjects=[f"{s}.b"], remove_subjects=[f"{s}.a"])
    send(nats, [f"{s}.a", f"{s}.b"])
    assert stored(server, s) == [(f"{s}.b", b"1")]
    client.pause_stream(s)
    client.cluster.edit_stream(s, add_subjects=[f"{s}.c"])
    send(nats, [f"{s}.b", f"{s}.c"])
    client.publish(s, b"end")
    nats.wait_recorded(f"{s}.c")
    send(nats, [f"{s}.c"])
    assert stored(server, s) == [(f"{s}.b", b"1"), (f"{s}.c", b"0")]
    assert client.stream(s).subjects == (s, f"{s}.b", f"{s}.c")


def test_removed_subject_passes_on_only_what_still_matches(server, client, nats):
    s = fresh()
    client.create_stream(s, [s, f"{s}.>"])
    client.cluster.edit_stream(s, add_subjects=f"{s}.*", remove_subjects=f"{s}.>")
    send(nats, [f"{s}.a", f"{s}.a.b"] * 50)
    client.cluster.edit_stream(s, add_subjects=f"{s}.a.*", remove_subjects=f"{s}.*")
    send(nats, [f"{s}.a", f"{s}.a.b"] * 50)
    assert [subject for subject, _ in stored(server, s)] == [f"{s}.a"] * 50 + [f"{s}.a.b"] * 50


def test_removed_subject_takes_nothing_from_a_load_balance_group(server, client, nats):
    s, other = fresh(), fresh()
    client.create_stream(s, [s, f"{s}.a"], group=s)
    client.create_stream(other, [other, f"{s}.a"], group=s)
    client.cluster.edit_stream(s, remove_subjects=f"{s}.a")
    send(nats, [f"{s}.a"] * 50)
    assert stored(server, other) == numbered([f"{s}.a"] * 50)


def test_added_wildcard_leaves_out_the_messages_of_servers(server, client, nats):
    s = fresh()
    client.create_stream(s)
    client.cluster.edit_stream(s, add_subjects=f"*.{s}")
    send(nats, [f"liftbridge-default.{s}", f"shop.{s}"])
    assert stored(server, s) == [(f"shop.{s}", b"1")]


@pytest.mark.parametrize(
    ("subjects", "settings", "reason"),
    [
        (
            ["a", "a.1"],
            {"partitions": 2},
            "'a.1' collides with 'a.1', which partition 1 records for subject 'a'",
        ),
        (["a.*", "a"], {"partitions": 2}, r"'a.\*' collides with 'a.1'"),
        (["a", "b.>"], {"partitions": 2}, "ends in '>'"),
        (["a", "b c"], {}, "no blanks"),
        (["a", ""], {}, "one of the subjects is empty"),
        ([], {}, "needs a NATS subject"),
        (["a", "$JS.API.>"], {}, "belong to NATS itself"),
        (["a", "liftbridge-default.x"], {}, "belong to the servers"),
        (["a", "*.b"], {"nats_acks": True}, "would answer the requests"),
        ([f"a{number}" for number in range(257)], {}, "at most 256 subjects"),
    ],
)
def test_wrong_subjects_are_refused_when_a_stream_is_created_or_edited(client, subjects, settings, reason):
    s = fresh()
    with pytest.raises(InvalidArgumentError, match=reason):
        client.create_stream(s, subjects, **settings)
    if subjects:
        client.create_stream(s, subjects[0], **settings)
        with pytest.raises(InvalidArgumentError, match=reason):
            client.cluster.edit_stream(s, add_subjects=subjects[1:])
        assert client.stream(s).subjects == (subjects[0],)
        client.delete_stream(s)


def test_later_changes_keep_the_rules(client):
    s = fresh()
    client.create_stream(s, [s, f"{s}.2", f"*.{s}.x"], partitions=2)
    with pytest.raises(InvalidArgumentError, match="which partition 2 records"):
        client.cluster.add_partitions(s, 3)
    with pytest.raises(InvalidArgumentError, match="is the first subject"):
        client.cluster.edit_stream(s, remove_subjects=s)
    with pytest.raises(InvalidArgumentError, match="would answer the requests"):
        client.cluster.edit_stream(s, nats_acks=True)
    assert client.cluster.edit_stream(s, nats_acks=True, remove_subjects=[f"{s}.2", f"*.{s}.x"]).nats_acks
    client.cluster.add_partitions(s, 3)


def users(denied):
    rights = f"permissions: {{subscribe: {{deny: [{denied}]}}}}"
    return f"no_auth_user: u\nauthorization {{users: [{{user: u, password: p, {rights}}}]}}"


def test_subjects_survive_refusals_and_restarts(tmp_path):
    with (
        Nats(tmp_path / "nats", users("nothing")) as nats,
        Server(tmp_path / "server", {"nats.servers": [nats.url]}, embedded=False) as server,
    ):
        server.nats_url = nats.url
        with sync.connect(server.address) as client:

            def problem():
                return client.cluster.streams(["s"])["s"].partitions[0].problem

            client.create_stream("s", ["a", "b", "c.*"])
            nats.reload(users("b"))
            assert "NATS does not deliver 'b'" in until(problem).reason
            client.publish("s", b"end")  # the first subject works
            client.cluster.edit_stream("s", add_subjects="c.>")
            nats.config = users("nothing")
            nats.reload(nats.config)
            until(lambda: problem() is None)
            nats.stop()
            until(problem)
            nats.start()
            until(lambda: problem() is None)
            server.wait_nats(times=2)
            client.publish("s", b"end")
        with NatsClient(nats.url) as publisher:
            send(publisher, ["b", "c.x"])
            assert stored(server, "s") == numbered(["b", "c.x"])
            server.kill()
            server.start()
            server.nats_url = nats.url
            publish(server.api(), "s", b"end")
            send(publisher, ["b", "c.x"])
            assert stored(server, "s") == numbered(["b", "c.x"]) * 2


@pytest.mark.parametrize("link", ["route", "leaf"])
def test_message_from_another_nats_server_is_stored_once(tmp_path, link):
    port = free_port()
    listens, connects = {
        "route": (
            f'cluster {{name: c, listen: "127.0.0.1:{port}"}}',
            f'cluster {{name: c, listen: "127.0.0.1:-1", routes: ["nats://127.0.0.1:{port}"]}}',
        ),
        "leaf": (
            f'leafnodes {{listen: "127.0.0.1:{port}"}}',
            f'leafnodes {{remotes: [{{url: "nats://127.0.0.1:{port}"}}]}}',
        ),
    }[link]
    with (
        Nats(tmp_path / "near", listens) as near,
        Nats(tmp_path / "far", connects) as far,
        Server(tmp_path / "server", {"nats.servers": [near.url]}, embedded=False) as server,
        NatsClient(far.url) as publisher,
    ):
        api = server.api()
        create(api, "s", "a.b", moreSubjects=["a.*", "a.>", "end"])
        until(lambda: publisher.publish("end", b"first") or read_all(api, "s"))
        send(publisher, [*["a.b"] * 200, "end"])
        until(lambda: read_all(api, "s")[-1].value == b"200")
        found = [(each.subject, each.value) for each in read_all(api, "s") if each.subject != "end"]
        assert found == numbered(["a.b"] * 200)
