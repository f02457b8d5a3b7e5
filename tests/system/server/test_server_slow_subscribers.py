"""A real nats-server stalls the server's connection for a subscriber that does not read."""

import socket
from contextlib import contextmanager
from urllib.parse import urlsplit

from calls import TIMEOUT, NatsClient, create, read_all
from harness import Server

from liftbridge.proto import api_pb2

# NATS stalls publishers from three quarters of `max_pending` on, and disconnects the subscriber at the limit.
NATS_CONFIG = 'max_pending: 128MB, write_deadline: "10m"'
FILLER_MEGABYTES = 101
BURST = 300  # messages of 10 kB, which a stalled connection carries in half a second
BURSTS = 6


def flush(connection):
    connection.sendall(b"PING\r\n")
    with connection.makefile("rb") as lines:
        while (line := lines.readline()) != b"PONG\r\n":
            assert line, "NATS has closed the connection"


@contextmanager
def stalling_subscriber(url, subject):
    """Subscribe, never read, and have NATS hold so much for this subscriber that it stalls publishers."""
    address = urlsplit(url).hostname, urlsplit(url).port
    login = b'CONNECT {"verbose":false}\r\n'
    with (
        socket.create_connection(address, TIMEOUT) as slow,
        socket.create_connection(address, TIMEOUT) as filler,
    ):
        slow.sendall(login + b"SUB filler 1\r\nSUB %s 2\r\n" % subject.encode())
        flush(slow)
        filler.sendall(login)
        for _ in range(FILLER_MEGABYTES):
            filler.sendall(b"PUB filler 1048576\r\n%s\r\n" % bytes(1 << 20))
        flush(filler)
        yield


def test_subscriber_that_does_not_read_delays_only_the_copies_of_its_stream(tmp_path):
    def publish_burst():
        """Publish to `logs` and then to `orders`, and return whether `orders` has overtaken on NATS."""
        values = [b"%06d" % number + bytes(10_000) for number in range(len(logs), len(logs) + BURST)]
        requests = [
            api_pb2.PublishBatchRequest(stream="logs", messages=[{"value": v} for v in values[i : i + 10]])
            for i in range(0, BURST, 10)
        ]
        requests.append(api_pb2.PublishBatchRequest(stream="orders", messages=[{"value": b"order"}]))
        responses = list(api.PublishBatches(iter(requests), timeout=TIMEOUT))
        assert sum(len(each.offsets) - len(each.refusals) for each in responses) == BURST + 1
        seen = [
            api_pb2.Message.FromString(copies.get(timeout=TIMEOUT).data[8:]).value for _ in range(BURST + 1)
        ]
        logs.extend(int(value[:6]) for value in seen if value != b"order")
        return seen[-1] != b"order"

    with Server(tmp_path, nats=NATS_CONFIG) as server, NatsClient(server.nats_url) as nats:
        api, logs = server.api(), []
        for name in ("logs", "orders"):
            create(api, name=name, subject=f"shop.{name}")
        copies = nats.subscribe("shop.*")
        with stalling_subscriber(server.nats_url, "shop.logs"):
            assert sum(publish_burst() for _ in range(BURSTS)), "no order has overtaken the logs"
        assert logs == list(range(BURSTS * BURST))
        assert [int(each.value[:6]) for each in read_all(api, "logs")] == logs
