"""Producers and a reader that go on while servers are stopped, started and replaced."""

from __future__ import annotations

import contextlib
import itertools
import threading
import time
from collections.abc import Iterator

import grpc
from calls import TIMEOUT
from chaos.history import Held, History
from in_sync_reads import wait_readable
from rounds import soak
from servers import Servers, described, messages, until

from liftbridge.proto import api_pb2

STREAM = "orders"
PRODUCERS = 3
EACH = 20  # messages through a server before the next one is taken
# Between two messages of a producer, which leaves the servers and other tests some of the processor.
PAUSE = soak(0.06, 0.005)


class Traffic:
    """Producers with policy ALL through any server, and a reader, for as long as the block."""

    def __init__(self, servers: Servers) -> None:
        self.history = History()
        self._servers = servers
        self._enough, self._over = threading.Event(), threading.Event()
        self._producers = [
            threading.Thread(target=self._produce, args=(number,)) for number in range(PRODUCERS)
        ]
        self._reader = threading.Thread(target=self._consume)

    def __enter__(self) -> Traffic:
        for thread in (*self._producers, self._reader):
            thread.start()
        return self

    def __exit__(self, *args: object) -> None:
        self._enough.set()
        self._over.set()
        for thread in (*self._producers, self._reader):
            thread.join(TIMEOUT)

    def end(self) -> int:
        """Let producers end, and the reader get to the end; returns how many messages there are."""
        self._enough.set()
        for thread in self._producers:
            thread.join(TIMEOUT)
        leader = self._servers.leader_of(STREAM).api()
        # A message whose publisher has given up may still be stored.
        until(lambda: len(self.history.read) == described(leader, STREAM).newestOffset + 1)
        return len(self.history.read)

    def wait_acked(self, count: int) -> None:
        """Wait until so many more messages are acked, and read."""
        wanted = len(self.history.acked) + count
        until(lambda: len(self.history.acked) >= wanted and len(self.history.read) >= wanted)

    def _produce(self, number: int) -> None:
        """Publish through one server after the other, each time another value."""
        values = (b"%d-%d" % (number, count) for count in itertools.count())
        for server in itertools.cycle(self._servers.all[number:] + self._servers.all[:number]):
            with self._calls(server) as api:
                for _ in range(EACH):
                    if self._enough.is_set():
                        return
                    value = next(values)
                    self.history.sends(value)
                    request = api_pb2.PublishRequest(stream=STREAM, value=value, ackPolicy=api_pb2.ALL)
                    self.history.acks(value, api.Publish(request, timeout=1).ack.offset)
                    self._enough.wait(PAUSE)

    def _consume(self) -> None:
        """Read on from where it was, at whoever leads."""
        offset = 0
        for server in itertools.cycle(self._servers.all):
            if self._over.is_set():
                return
            with self._calls(server) as api:
                request = api_pb2.SubscribeRequest(
                    stream=STREAM, startPosition=api_pb2.OFFSET, startOffset=offset
                )
                call = api.Subscribe(request, timeout=2)
                next(call)
                for message in call:
                    self.history.reads(offset, message)
                    offset = message.offset + 1

    @contextlib.contextmanager
    def _calls(self, server) -> Iterator:
        """Stubs to a server; that it does not run, or does not lead, is no failure."""
        api = server.api()
        try:
            yield api
        except grpc.RpcError:
            time.sleep(0.01)
        finally:
            api.channel.close()


def findings(servers: Servers, traffic: Traffic) -> list[str]:
    """End the traffic, and compare what clients have seen with what every replica holds."""
    count = traffic.end()
    for server in servers.all:
        wait_readable(server, STREAM)
    held = {
        server.server_id: {
            message.offset: Held.of(message)
            for message in messages(server.api(), STREAM, count, readISRReplica=True)
        }
        for server in servers.all
    }
    found: list[str] = traffic.history.check(held, servers.leader_of(STREAM).server_id)
    return found
