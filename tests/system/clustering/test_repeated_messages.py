"""Messages with `Nats-Msg-Id` that are sent again, to real servers: each is stored once."""

import pytest
from calls import NatsClient, ack_of, create, envelope, nullable, partition_metadata, publish, read_all
from harness import Server, run_command
from servers import until

from liftbridge.proto import api_pb2

HEADER = "Nats-Msg-Id"


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with Server(tmp_path_factory.mktemp("shared")) as server:
        yield server


def send(api, message_id, value=b"again", **fields):
    return publish(api, "orders", value, headers={HEADER: message_id}, ackPolicy=api_pb2.ALL, **fields)


def values(api):
    return [message.value for message in read_all(api, "orders")]


def test_ids_survive_restarts_and_a_pause(tmp_path):
    with Server(tmp_path / "server") as server:
        api = server.api()
        create(api, "orders", subject="orders")
        assert [send(api, b"%d" % number, b"%d" % number).duplicate for number in range(3)] == [False] * 3
        assert send(api, b"1").offset == 1
        server.kill()
        server.start()
        api = server.api()
        assert (send(api, b"2").offset, send(api, b"2").duplicate) == (2, True)
        api.PauseStream(api_pb2.PauseStreamRequest(name="orders"))
        assert (send(api, b"0").offset, send(api, b"0").duplicate) == (0, True)
        assert send(api, b"3", b"3").offset == 3
        assert values(api) == [b"0", b"1", b"2", b"3"]


def test_purged_messages_can_be_published_again(tmp_path):
    """Their ids are free at once, and a restart changes nothing."""
    with Server(tmp_path / "server") as server:
        api = server.api()
        create(api, "orders", subject="orders")
        for number in range(3):
            send(api, b"%d" % number)
        done = run_command("stream", "purge", "orders", "--before", "2", "--yes", "--server", server.address)
        assert done.status == 0
        assert [(ack.offset, ack.duplicate) for ack in (send(api, b"0"), send(api, b"2"))] == [
            (3, False),
            (2, True),
        ]
        server.kill()
        server.start()
        api = server.api()
        assert [send(api, b"%d" % number).offset for number in range(3)] == [3, 4, 2]


@pytest.mark.parametrize("policy", [api_pb2.LEADER, api_pb2.ALL])
def test_ack_by_nats_says_that_the_message_is_known(shared, policy):
    name = create(shared.api())
    with NatsClient(shared.nats_url) as nats:
        acks = nats.subscribe("acks")
        message = api_pb2.Message(value=b"x", ackInbox="acks", ackPolicy=policy, headers={HEADER: b"1"})
        nats.publish(name, envelope(message), envelope(message))
        first, second = (ack_of(acks.get(timeout=20).data) for _ in range(2))
    assert (first.offset, first.duplicate) == (0, False)
    assert (second.offset, second.duplicate) == (0, True)


def test_window_can_be_changed_and_switched_off(tmp_path):
    with Server(tmp_path / "server", {"streams.dedup.window": "0"}) as server:
        api = server.api()
        create(api, "orders", subject="orders")
        assert [send(api, b"1").offset for _ in range(2)] == [0, 1]
        create(api, "own", subject="own", dedupWindow=nullable(60_000))
        repeated = {"headers": {HEADER: b"1"}}
        assert [publish(api, "own", b"x", **repeated).offset for _ in range(2)] == [0, 0]
        assert (
            run_command("stream", "edit", "orders", "--dedup-window", "1m", "--server", server.address).status
            == 0
        )
        assert until(lambda: send(api, b"2").duplicate)
        assert (
            run_command("stream", "edit", "own", "--dedup-window", "0s", "--server", server.address).status
            == 0
        )
        assert until(lambda: not publish(api, "own", b"x", **repeated).duplicate)


def test_status_reports_forgotten_ids_until_none_is_forgotten(tmp_path):
    config = {"streams.dedup.max.bytes": 1 << 20}
    with Server(tmp_path / "server", config) as server, NatsClient(server.nats_url) as nats:
        api = server.api()

        def run(*words):
            return run_command(*words, "--server", server.address)

        def check(limit):
            """Change a setting, so that the partition is checked at once."""
            assert run("stream", "edit", "orders", "--retention-max-messages", limit).status == 0

        create(api, "orders", subject="orders")
        messages = (api_pb2.Message(headers={HEADER: b"%d" % number}) for number in range(40_000))
        nats.publish("orders", *map(envelope, messages))
        until(lambda: partition_metadata(api, "orders").newestOffset == 39_999)
        check("100000")
        found = until(lambda: (done := run("cluster", "status")).status and done)
        assert found.status == 10
        assert found.out.startswith("Not all is well: 1 partition has forgotten message ids.")
        assert run("cluster", "status", "--wait").status == 0
        check("200000")
        until(lambda: run("cluster", "status").status == 0)


@pytest.mark.parametrize("inbox", ["", "own"])
def test_numbered_message_is_stored_once_whoever_gets_its_ack(shared, inbox):
    """The server publishes requests with an inbox of their own in another way."""
    api = shared.api()
    name = create(api)
    for number, offset in ((0, 0), (1, 1), (1, 1), (0, 0), (2, 2)):
        fields = {"producer": 7, "number": number, "unacked": number, "ackInbox": inbox}
        assert publish(api, name, b"%d" % number, **fields).offset == offset
    assert [message.value for message in read_all(api, name)] == [b"0", b"1", b"2"]
