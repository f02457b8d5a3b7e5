"""Under full load, copies are dropped while nobody listens, and each subscriber gets all later ones in order.

NATS is real, in each topology through which a message can reach a receiver.
"""

import json
import queue
import socket
import threading
import time
from contextlib import ExitStack, closing, contextmanager
from typing import NamedTuple

import client_builds
import pytest
from batch_calls import batch
from calls import TIMEOUT, create, publish, subscribe, take, until
from harness import Nats, Server, free_port

from liftbridge.admin.nats_permissions import nats_config, users
from liftbridge.proto import api_pb2

SIZE = 200  # of a batch
WINDOW = 4
ACCOUNTS = """accounts {
  A { users: [{user: a, password: a}], %s }
  B { users: [{user: b, password: b}], %s }
}
no_auth_user: a"""
STREAM_IMPORT = ACCOUNTS % ("exports: [{stream: s}]", "imports: [{stream: {account: A, subject: s}}]")
SERVICE_IMPORT = ACCOUNTS % ("imports: [{service: {account: B, subject: s}}]", "exports: [{service: s}]")
JETSTREAM = "server_name: n@N\njetstream { store_dir: @DIRECTORY, domain: d@N }"
MQTT = JETSTREAM + '\nmqtt { listen: "127.0.0.1:@3" }'
ROUTE = [
    'cluster { name: c, listen: "127.0.0.1:@1" }',
    'cluster { name: c, listen: "127.0.0.1:@2", routes: ["nats://127.0.0.1:@1"] }',
]
LEAF = ['leafnodes { listen: "127.0.0.1:@1" }', 'leafnodes { remotes: [{url: "nats://127.0.0.1:@1"}] }']
GATEWAY = [
    'gateway { name: x, listen: "127.0.0.1:@1" }',
    'gateway { name: y, listen: "127.0.0.1:@2", gateways: [{name: x, url: "nats://127.0.0.1:@1"}] }',
]


class Topology(NamedTuple):
    """The server uses the first NATS server, and subscribers the last. `@1` to `@3` stand for ports."""

    configurations: list[str]
    subscription: bytes = b"s"
    user: str = ""
    saves: bool = True


TOPOLOGIES = {
    "subscriber": Topology([""]),
    "wildcard": Topology([""], b"*"),
    "queue group": Topology([""], b"s workers"),
    "mapping": Topology(["mappings { s: t }"], b"t", saves=False),
    "stream import": Topology([STREAM_IMPORT], user="b"),
    "service import": Topology([SERVICE_IMPORT], user="b", saves=False),
    "route": Topology(ROUTE),
    "queue group behind a route": Topology(ROUTE, b"s workers"),
    "leaf node": Topology(LEAF),
    "gateway": Topology(GATEWAY),
}


class Connection:
    """A client of NATS that is fast enough for the load."""

    def __init__(self, nats, user="", has_headers=False):
        self._socket = socket.create_connection(("127.0.0.1", nats.port), TIMEOUT)
        self._input = self._socket.makefile("rb")
        login = {"user": user, "pass": user} if user else {}
        self.send(b"CONNECT %s\r\n" % json.dumps({"verbose": False, "headers": has_headers} | login).encode())

    def send(self, data):
        self._socket.sendall(data)

    def receive(self):
        while not (line := self._input.readline()).startswith(b"MSG "):
            assert line and not line.startswith(b"-ERR"), line
            if line == b"PING\r\n":
                self.send(b"PONG\r\n")
        return self._input.read(int(line.split()[-1]) + 2)[:-2]

    def receive_as_publish(self):
        """Return the command that publishes the next message again, with its headers."""
        while not (line := self._input.readline()).startswith((b"MSG ", b"HMSG ")):
            assert line and not line.startswith(b"-ERR"), line
        kind, subject, _, *sizes = line.split()
        command = b" ".join([kind.replace(b"MSG", b"PUB"), subject, *sizes])
        return command + b"\r\n" + self._input.read(int(sizes[-1]) + 2)

    def request(self, subject, body):
        self.send(b"SUB reply 9\r\nPUB %s reply %d\r\n%s\r\n" % (subject, len(body), body))
        assert "error" not in json.loads(self.receive())

    def close(self):
        self._input.close()
        self._socket.close()


class MqttConnection:
    def __init__(self, port):
        self._socket = socket.create_connection(("127.0.0.1", port), TIMEOUT)
        self._input = self._socket.makefile("rb")
        self._socket.sendall(b"\x10\x0d\0\4MQTT\4\2\0\0\0\1c")
        self._packet()

    def subscribe(self):
        self._socket.sendall(b"\x82\x06\0\1\0\1s\0")  # to s
        self._packet()

    def _packet(self):
        _, size = self._input.read(2)
        if size >= 128:
            size += 128 * (self._input.read(1)[0] - 1)
        return self._input.read(size)

    def receive(self):
        return self._packet()[len(b"\0\1s") :]

    close = Connection.close


class Load:
    """Publishes the numbers from 0 as fast as they are acked. No message from `sent` on has left yet."""

    def __init__(self, server, **fields):
        self.server = server
        self.sent = 0
        self._room = queue.SimpleQueue()
        for _ in range(WINDOW):
            self._room.put(True)
        self._responses = server.api().PublishBatches(self._requests(create(server.api(), "s", **fields)))
        self._refusals = []
        self._reader = threading.Thread(target=self._read)
        self._reader.start()

    def _requests(self, stream):
        while self._room.get():
            self.sent += SIZE
            yield batch(stream, [b"%d" % number for number in range(self.sent - SIZE, self.sent)])

    def _read(self):
        for response in self._responses:
            self._refusals += response.refusals
            self._room.put(True)

    def close(self):
        self._room.put(False)
        self._reader.join(TIMEOUT)
        assert not self._refusals

    @property
    def saved(self):
        return self.server.metric("copies_saved_total")

    def wait_saving(self):
        before = self.saved
        until(lambda: self.saved > before + 10 * SIZE)

    def wait_traced(self):
        """Wait until a busy subject has been traced at least once."""
        began, sent = time.monotonic(), self.sent
        until(lambda: time.monotonic() > began + 1.5 and self.sent > sent + 10 * SIZE)


@contextmanager
def loaded(tmp_path, configurations, settings=None, program=None, **fields):
    """Yield the load, the NATS servers, and the port `@3`."""
    ports = {f"@{number}": str(free_port()) for number in (1, 2, 3)}
    with ExitStack() as stack:
        servers = []
        for number, text in enumerate(configurations):
            directory = tmp_path / f"nats{number}"
            for name, value in (ports | {"@N": str(number), "@DIRECTORY": f'"{directory}"'}).items():
                text = text.replace(name, value)
            servers.append(stack.enter_context(Nats(directory, text, program=program)))
        config = {"nats.servers": [servers[0].url], "http.listen": "127.0.0.1:0"} | (settings or {})
        server = stack.enter_context(Server(tmp_path / "server", config, embedded=False))
        yield stack.enter_context(closing(Load(server, **fields))), servers, int(ports["@3"])


def number_in(payload):
    assert payload, "a subscriber has received a probe"
    return int(payload if payload.isdigit() else api_pb2.Message.FromString(payload[8:]).value)


def expect_all_later_messages(load, subscriber, origin):
    """A marker from the server's NATS server shows that the subscription is in effect there."""
    arrived = threading.Event()

    def send_markers():
        with closing(Connection(origin)) as connection:
            while not arrived.wait(0.002):
                connection.send(b"PUB s 6\r\nmarker\r\n")

    sender = threading.Thread(target=send_markers)
    sender.start()
    try:
        while (payload := subscriber.receive()) != b"marker":
            number_in(payload)
    finally:
        first = load.sent
        arrived.set()
        sender.join()
    numbers = []
    while not numbers or numbers[-1] < first + 20 * SIZE:
        if (payload := subscriber.receive()) != b"marker":
            numbers.append(number_in(payload))
    assert numbers[0] <= first, "the first messages after the subscription were dropped"
    assert numbers == list(range(numbers[0], numbers[-1] + 1))


def visit(load, servers, subscription=b"s", user=""):
    with closing(Connection(servers[-1], user)) as subscriber:
        subscriber.send(b"SUB %s 1\r\n" % subscription)
        expect_all_later_messages(load, subscriber, servers[0])


@pytest.mark.parametrize("name", TOPOLOGIES)
def test_subscribers_come_and_go(tmp_path, name):
    topology = TOPOLOGIES[name]
    with loaded(tmp_path, topology.configurations) as (load, servers, _):
        for _ in range(3 if topology.saves else 1):
            load.wait_saving() if topology.saves else load.wait_traced()
            visit(load, servers, topology.subscription, topology.user)
        assert bool(load.saved) == topology.saves


def test_plain_copies_are_dropped_too(tmp_path):
    with loaded(tmp_path, [""], natsPlain={"value": True}, partitions=2) as (load, servers, _):
        load.wait_saving()
        visit(load, servers)


def test_jetstream_gets_all_later_messages(tmp_path):
    stream = {"name": "j", "subjects": ["s"], "storage": "memory", "republish": {"src": "s", "dest": "t"}}
    with (
        loaded(tmp_path, [JETSTREAM]) as (load, servers, _),
        closing(Connection(servers[0])) as subscriber,
        closing(Connection(servers[0])) as operator,
    ):
        subscriber.send(b"SUB t 1\r\n")
        load.wait_saving()
        operator.request(b"$JS.API.STREAM.CREATE.j", json.dumps(stream).encode())
        expect_all_later_messages(load, subscriber, servers[0])


def test_mapping_of_a_share_gets_its_share(tmp_path):
    with (
        loaded(tmp_path, ["mappings { s: [{destination: t, weight: 10%}] }"]) as (load, servers, _),
        closing(Connection(servers[0])) as subscriber,
    ):
        load.wait_traced()
        subscriber.send(b"SUB t 1\r\n")
        numbers = [number_in(subscriber.receive()) for _ in range(2000)]
        assert numbers == sorted(numbers) and numbers[-1] - numbers[0] < 15 * len(numbers)
        assert not load.saved


def test_nats_without_headers_gets_no_probe(tmp_path):
    with loaded(tmp_path, ["no_header_support: true"]) as (load, _, _):
        load.wait_traced()
        assert not load.saved and "lost the connection" not in load.server.log


@pytest.mark.parametrize(
    "configurations", [[MQTT], [LEAF[0], f"{LEAF[1]}\n{MQTT}"]], ids=["here", "at a leaf"]
)
def test_mqtt_subscriber_gets_all_later_messages_and_no_probe(tmp_path, configurations):
    with loaded(tmp_path, configurations) as (load, servers, port):
        load.wait_saving()
        with closing(MqttConnection(port)) as subscriber:
            load.wait_traced()  # a probe that was already under way can reach the account's first MQTT client
            subscriber.subscribe()
            expect_all_later_messages(load, subscriber, servers[0])
            began = time.monotonic()
            while time.monotonic() < began + 2.5:  # the subject is traced again meanwhile
                assert subscriber.receive(), "a subscriber has received a probe"


def test_older_nats_gets_no_probe(tmp_path):
    with loaded(tmp_path, [""], program=client_builds.nats_without_traces()) as (load, servers, _):
        with closing(Connection(servers[0])) as watcher:
            watcher.send(b"SUB $MQTT.> 1\r\nSUB end 2\r\n")
            load.wait_traced()
            visit(load, servers)
            watcher.send(b"PUB end 3\r\nend\r\n")
            assert (watcher.receive(), load.saved) == (b"end", 0)


@pytest.mark.parametrize("is_permitted", [True, False])
def test_permissions(tmp_path, is_permitted):
    passwords = dict.fromkeys(("server", "publisher", "reader"), "secret")
    config = nats_config("liftbridge-default", users("liftbridge-default", ["s"]), passwords)
    if not is_permitted:
        config = config.replace("$MQTT.", "other.")
    login = {"nats.user": "liftbridge-default-server", "nats.password": "secret"}
    log = tmp_path / "nats.log"
    with loaded(tmp_path, [f'{config}\nlog_file: "{log}"'], login) as (load, _, _):
        if is_permitted:
            load.wait_saving()
            assert publish(load.server.api(), "s", ackInbox="_INBOX.own").ackInbox == "_INBOX.own"
        else:
            load.server.wait_log("copies are sent even if nobody listens")
            for _ in range(2):
                load.wait_traced()
            assert not load.saved
        assert "Permissions Violation" not in load.server.log
    assert log.read_text().count("Publish Violation") == (0 if is_permitted else 1)


@pytest.mark.parametrize("is_plain", [False, True])
def test_late_copy_of_a_deleted_stream_does_not_reach_its_successor(tmp_path, is_plain):
    with (
        Nats(tmp_path / "nats") as nats,
        Server(tmp_path / "server", {"nats.servers": [nats.url]}, embedded=False) as server,
        closing(Connection(nats, has_headers=True)) as connection,
    ):
        api = server.api()
        connection.send(b"SUB s 1\r\nSUB ready 2\r\nPUB ready 0\r\n\r\n")
        connection.receive()
        publish(api, create(api, "s", natsPlain={"value": is_plain}), b"old")
        copy = connection.receive_as_publish()
        api.DeleteStream(api_pb2.DeleteStreamRequest(name="s"), timeout=TIMEOUT)
        create(api, "s")
        connection.send(copy + b"PUB s 3\r\nnew\r\n")
        (first,) = take(subscribe(api, "s", startPosition=api_pb2.EARLIEST), 1)
        assert first.value == b"new"
