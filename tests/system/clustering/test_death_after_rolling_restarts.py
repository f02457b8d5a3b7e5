"""Clients miss no message during rolling restarts, and afterwards any server may die."""

from __future__ import annotations

import itertools
import threading

import pytest
from calls import TIMEOUT, create
from operating import Operator
from rounds import soak
from servers import NO_FAILOVER, Servers, metadata, until
from traffic import STREAM, Traffic, findings

import liftbridge.client as lc
from liftbridge.client import sync
from liftbridge.proto import api_pb2

ROUNDS = soak(1, 2)
MORE = soak(6, 50)  # messages that have to be acked before it goes on
CONFIG = {**NO_FAILOVER, "cursors.stream.partitions": 1, "cursors.stream.auto.pause.time": "1s"}


class Member:
    """The only member of a consumer group, in a thread."""

    def __init__(self, client: sync.Client, stream: str) -> None:
        self.read: list[bytes] = []
        self._client, self._stream = client, stream
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def __enter__(self) -> Member:
        self._thread.start()
        return self

    def __exit__(self, *args: object) -> None:
        self._over.set()
        self._client.publish(self._stream, b"the end")
        self._thread.join(TIMEOUT)

    def _run(self) -> None:
        with self._client.consumer("team", streams=[self._stream], start="earliest") as messages:
            for message in messages:
                if self._over.is_set():
                    return
                self.read.append(message.value)


def is_well(servers: Servers) -> bool:
    """Whether all servers take part, and nothing lacks a replica."""
    status = Operator(next(servers.running())).Status()
    return len(metadata(servers.any_api()).brokers) == len(servers.all) and not status.troubled


@pytest.mark.timeout(900)
@pytest.mark.soak
@pytest.mark.long
def test_any_server_may_die_after_rolling_restarts(tmp_path):
    """Busy, idle and paused streams, cursors and groups go on each time. Acked messages are stored, and each
    message is read once without a gap in offsets."""
    with Servers(tmp_path, 3, CONFIG) as servers:
        create(servers.any_api(), STREAM, replicationFactor=3, minIsr=api_pb2.NullableInt32(value=2))
        for stream in ("idle", "paused"):
            create(servers.any_api(), stream, replicationFactor=3)
        options = lc.Options(timeout=TIMEOUT, retry_timeout=TIMEOUT)
        with (
            sync.connect(*(server.address for server in servers.all), options=options) as client,
            Traffic(servers) as traffic,
            Member(client, "idle") as member,
        ):
            numbers = itertools.count()

            def everything_works() -> None:
                number = next(numbers)
                traffic.wait_acked(MORE)
                client.set_cursor("audit", "paused", 0, number)
                assert client.fetch_cursor("audit", "paused", 0) == number
                for stream in ("idle", "paused"):
                    client.publish(stream, b"%d" % number, at_least_once=True)
                until(lambda: b"%d" % number in member.read)
                client.pause_stream("paused")

            everything_works()
            for server in servers.all * ROUNDS:
                traffic.wait_acked(MORE)
                assert server.stop() == 0
                traffic.wait_acked(MORE)  # the others go on
                server.start()
                until(lambda: is_well(servers))
            for server in servers.all:
                servers.crash(server)
                everything_works()
                server.start()
                until(lambda: is_well(servers))
            assert findings(servers, traffic) == []
