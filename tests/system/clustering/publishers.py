"""Clients that publish without a break, in three ways, and what each of their messages was answered.

They publish through one server that lives, or to NATS, while others lead in turn: nothing of that is to be
noticed but a delay.
"""

from __future__ import annotations

import contextlib
import itertools
import queue
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

from calls import TIMEOUT, NatsClient, ack_of, envelope
from rounds import soak
from servers import Servers, until, values

from liftbridge.proto import api_pb2

POLICIES = (api_pb2.LEADER, api_pb2.ALL)
WINDOW = 64  # messages of the pipelining client without an ack
# The delays after each message. They leave the processor to the servers. gRPC publishers are blocked during a
# leadership transfer, while messages from NATS must arrive in the middle of one.
PAUSE = soak(0.05, 0.004)
NATS_PAUSE = soak(0.02, 0.004)


class Publishers:
    """Threads that publish to a stream until `stop`, which returns when all acks have come or a while later.

    Attributes:
        sent: values, in the order of each publisher; all are different.
        acked: how many positive acks came for each value.
        errors: whatever else was answered.
    """

    def __init__(self, api: Any, nats_url: str, stream: str) -> None:
        self.sent: dict[str, list[bytes]] = {"unary": [], "async": [], "nats": []}
        self.acked: Counter[bytes] = Counter()
        self.errors: list[str] = []
        self._api, self._stream = api, stream
        self._over = threading.Event()
        self._nats_done = threading.Event()
        self._lock = threading.Lock()
        self._nats = NatsClient(nats_url)
        self._inbox = f"acks.{stream}"
        self._arrived = self._nats.subscribe(self._inbox)
        self._threads = [
            threading.Thread(target=self._guarded, args=(work,))
            for work in (self._unary, self._async, self._to_nats, self._acks_of_nats)
        ]

    def __enter__(self) -> Publishers:
        for thread in self._threads:
            thread.start()
        try:
            until(lambda: self.errors or all(self.acked[b"%s 0" % kind.encode()] for kind in self.sent))
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *args: object) -> None:
        self._over.set()
        for thread in self._threads:
            thread.join()
        self._nats.close()

    @property
    def missing(self) -> list[bytes]:
        """Values without an ack."""
        return [value for values in self.sent.values() for value in values if not self.acked[value]]

    def _guarded(self, work: Callable[[], None]) -> None:
        try:
            work()
        except Exception as error:
            self.errors.append(f"{work.__name__}: {error!r}")

    def _values(self, kind: str) -> Iterator[bytes]:
        for number in itertools.count():
            if self._over.is_set():
                return
            value = b"%s %d" % (kind.encode(), number)
            self.sent[kind].append(value)
            yield value

    def _ack(self, value: bytes, ack: Any) -> None:
        with self._lock:
            if ack.ackError != api_pb2.Ack.OK:
                self.errors.append(f"{value!r} was refused: {ack.ackError} {ack.reason}")
            else:
                self.acked[value] += 1

    def _unary(self) -> None:
        for number, value in enumerate(self._values("unary")):
            request = api_pb2.PublishRequest(stream=self._stream, value=value, ackPolicy=POLICIES[number % 2])
            self._ack(value, self._api.Publish(request, timeout=TIMEOUT).ack)
            self._over.wait(PAUSE)

    def _async(self) -> None:
        room = threading.Semaphore(WINDOW)

        def requests() -> Iterator[Any]:
            for value in self._values("async"):
                room.acquire()
                yield api_pb2.PublishRequest(
                    stream=self._stream, value=value, correlationId=value.decode(), ackPolicy=api_pb2.ALL
                )
                self._over.wait(PAUSE)

        for response in self._api.PublishAsync(requests()):
            room.release()
            if response.HasField("asyncError"):
                self.errors.append(f"{response.correlationId} was refused: {response.asyncError}")
            else:
                self._ack(response.correlationId.encode(), response.ack)

    def _to_nats(self) -> None:
        for number, value in enumerate(self._values("nats")):
            message = api_pb2.Message(
                value=value,
                ackInbox=self._inbox,
                correlationId=value.decode(),
                ackPolicy=POLICIES[number % 2],
            )
            self._nats.publish(self._stream, envelope(message))
            self._over.wait(NATS_PAUSE)
        self._nats_done.set()

    def _acks_of_nats(self) -> None:
        deadline = float("inf")
        while time.monotonic() < deadline:
            if self._over.is_set():
                deadline = min(deadline, time.monotonic() + TIMEOUT)
                if self._nats_done.is_set() and all(self.acked[value] for value in self.sent["nats"]):
                    return
            with contextlib.suppress(queue.Empty):
                ack = ack_of(self._arrived.get(timeout=PAUSE).data)
                self._ack(ack.correlationId.encode(), ack)


def all_stored_once(servers: Servers, publishers: Publishers) -> None:
    """Every message to the stream `orders` was acked, once, and is there, once."""
    assert not publishers.errors, publishers.errors[:5]
    assert not publishers.missing, publishers.missing[:5]
    assert set(publishers.acked.values()) == {1}
    sent = [value for some in publishers.sent.values() for value in some]
    # Leadership may be on its way back to the preferred leader.
    stored = until(lambda: values(servers.leader_of("orders").api(), "orders", len(sent)))
    assert Counter(stored) == Counter(sent)
