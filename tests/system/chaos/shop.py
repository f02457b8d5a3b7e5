"""The streams and publishers of `nats_failures.py`, and the check of what the streams have stored.

`orders` gets acked messages through gRPC, and `devices` gets plain messages through each NATS server. `audit`
records the subjects of both, and nobody retries for it.

A NATS server answers a PING without waiting for its routes, so it can fail with messages that it has
confirmed. The messages that it had at that moment are *exposed*: their anomalies are counted, but are no
findings. An exposed plain message must still not be stored twice, because nobody resends it.
"""

from __future__ import annotations

import itertools
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timezone

from harness import Nats

from liftbridge.client import AckPolicy, LiftbridgeError, sync

from .gaps import Period
from .plain import PlainPublisher

ORDERS, AUDIT, DEVICES = "orders", "audit", "devices"
PARTITIONS = {ORDERS: 1, AUDIT: 1, DEVICES: 3}
DEVICE_SUBJECTS = [f"shop.devices.{number}" for number in range(16)]
ORDER_PAUSE = 0.01
PLAIN_PAUSE = 0.04  # between batches
# How long a busy NATS server may keep a message before it forwards it.
FORWARDING_SECONDS = 0.25

LOST, REPEATED, REORDERED, UNKNOWN = "lost", "stored twice", "out of order", "never published"

Stored = Mapping[tuple[str, int], Sequence[bytes]]  # the values by stream and partition


@dataclass
class Verdict:
    """The result of a check.

    Attributes:
        exposed: the anomalies of exposed messages.
        counts: the messages that were published and checked.
    """

    findings: list[str] = field(default_factory=list)
    exposed: list[str] = field(default_factory=list)
    counts: dict[str, int] = field(default_factory=dict)


@dataclass
class History:
    """What the publishers have sent.

    Attributes:
        orders, plain: the acked or confirmed messages, with the times of the call and of the response.
        unconfirmed: the messages without a response, which may be stored or not.
        exposed: the exposed messages, each with the time of the failure.
    """

    orders: dict[bytes, Period] = field(default_factory=dict)
    plain: dict[bytes, Period] = field(default_factory=dict)
    unconfirmed: set[bytes] = field(default_factory=set)
    exposed: dict[bytes, float] = field(default_factory=dict)

    def check(self, stored: Stored, step_at: Callable[[float], str]) -> Verdict:
        """Compare the streams with the history. `step_at` names the fault or restart at a time."""
        verdict = Verdict()
        verdict.counts["acked orders"] = len(self.orders)
        verdict.counts["confirmed plain messages"] = len(self.plain)
        verdict.counts["exposed"] = len(self.exposed)
        sent = {ORDERS: self.orders, DEVICES: self.plain, AUDIT: self.orders | self.plain}
        for stream, periods in sent.items():
            partitions = [values for (name, _), values in stored.items() if name == stream]
            verdict.counts[f"stored in {stream}"] = sum(map(len, partitions))
            groups: dict[tuple[bool, str, str], list[bytes]] = {}
            for value, anomaly in self._anomalies(periods, partitions):
                is_excused = value in self.exposed and (
                    stream == AUDIT if value in self.orders else anomaly != REPEATED
                )
                kind = "orders" if value.startswith(b"order") else "plain messages"
                step = step_at(periods[value][1]) if value in periods else "unconfirmed"
                groups.setdefault((is_excused, f"{kind} {anomaly}", step), []).append(value)
            for (is_excused, what, step), values in groups.items():
                text = f"{stream}: {len(values)} {what} ({step}): {self._describe(values, periods)}"
                (verdict.exposed if is_excused else verdict.findings).append(text)
        return verdict

    def _anomalies(
        self, periods: Mapping[bytes, Period], partitions: Sequence[Sequence[bytes]]
    ) -> Iterator[tuple[bytes, str]]:
        counts = Counter(itertools.chain(*partitions))
        yield from ((value, LOST) for value in periods if value not in counts)
        for value, count in counts.items():
            if value not in periods and value not in self.unconfirmed:
                yield value, UNKNOWN
            elif count > 1:
                yield value, REPEATED
        for values in partitions:
            newest: dict[bytes, int] = {}
            for value in filter(periods.__contains__, dict.fromkeys(values)):
                publisher, number = value.split(b"-")
                if int(number) < newest.get(publisher, 0):
                    yield value, REORDERED
                newest[publisher] = max(int(number), newest.get(publisher, 0))

    def _describe(self, values: Sequence[bytes], periods: Mapping[bytes, Period]) -> str:
        def one(value: bytes) -> str:
            if value in self.exposed:
                return f"{value.decode()} at {periods[value][0] - self.exposed[value]:+.3f} s from the fault"
            if value in periods:
                sent = datetime.fromtimestamp(periods[value][0], timezone.utc)
                return f"{value.decode()} at {sent.time().isoformat('milliseconds')}"
            return repr(value)

        ordered = sorted(values, key=lambda value: periods.get(value, (0, 0)))
        return " to ".join(map(one, dict.fromkeys((ordered[0], ordered[-1]))))


class Shop:
    """The running publishers; a context manager.

    Each plain publisher stays with one NATS server, and ends when that fails. Its successor begins when the
    server has its routes again, because NATS itself loses what is published there earlier.

    Attributes:
        errors: why orders were not acked, in spite of the client's retries.
        last_acked: when the newest acked order was sent.
    """

    def __init__(self, client: sync.Client) -> None:
        self.errors: list[str] = []
        self.last_acked = 0.0
        self._client = client
        self._history = History()
        self._publishers: list[PlainPublisher] = []
        self._current: dict[Nats, PlainPublisher] = {}
        self._failed: dict[PlainPublisher, float] = {}
        self._copies_exposed: list[float] = []  # when the NATS server of the leader of orders has failed
        self._threads: list[threading.Thread] = []
        self._over = threading.Event()

    def __enter__(self) -> Shop:
        self._client.create_stream(ORDERS, "shop.orders")
        self._client.create_stream(AUDIT, "shop.>")
        self._client.create_stream(
            DEVICES, "shop.devices.*", partitions=PARTITIONS[DEVICES], key_from_subject=3
        )
        self._start(self._publish_orders)
        return self

    def __exit__(self, *args: object) -> None:
        self._over.set()
        for publisher in self._publishers:
            publisher.over.set()
        for thread in self._threads:
            thread.join()

    def _start(self, target: Callable[[], None]) -> None:
        self._threads.append(threading.Thread(target=target, daemon=True))
        self._threads[-1].start()

    def _publish_orders(self) -> None:
        numbers = itertools.count()
        while not self._over.wait(ORDER_PAUSE):
            value = b"order-%d" % next(numbers)
            began = time.time()
            try:
                self._client.publish(ORDERS, value, ack_policy=AckPolicy.ALL)
            except LiftbridgeError as error:
                self._history.unconfirmed.add(value)
                self.errors.append(f"{value.decode()} was not acked: {error!r}")
            else:
                self._history.orders[value] = began, time.time()
                self.last_acked = began

    def publish_at(self, nats: Nats, name: str) -> None:
        """Start a plain publisher on a healthy NATS server."""
        publisher = PlainPublisher([nats], DEVICE_SUBJECTS, f"{name}.{len(self._publishers)}", PLAIN_PAUSE)
        self._publishers.append(publisher)
        self._current[nats] = publisher
        self._start(publisher.run)

    def record_failure(self, nats: Nats, when: float, *, had_copies: bool) -> None:
        """End the publisher of a failed NATS server. `had_copies` says that the leader of orders used it."""
        publisher = self._current.pop(nats)
        publisher.over.set()
        self._failed[publisher] = when
        if had_copies:
            self._copies_exposed.append(when)

    def history(self) -> History:
        """Return what was sent, after the publishers have ended."""
        history = self._history
        for publisher in self._publishers:
            history.plain |= publisher.published
            history.unconfirmed.update(publisher.unknown)
        for publisher, when in self._failed.items():
            for value, (_, confirmed) in publisher.published.items():
                if confirmed > when - FORWARDING_SECONDS:
                    history.exposed[value] = when
        for when in self._copies_exposed:
            for value, (sent, acked) in history.orders.items():
                if acked > when - FORWARDING_SECONDS and sent < when + FORWARDING_SECONDS:
                    history.exposed[value] = when
        return history

    def read(self) -> Stored:
        """Return the committed values of all partitions."""
        stored = {}
        for stream, count in PARTITIONS.items():
            for partition in range(count):
                with self._client.subscribe(
                    stream, partition=partition, start="earliest", stop="latest"
                ) as messages:
                    stored[stream, partition] = [message.value for message in messages]
        return stored
