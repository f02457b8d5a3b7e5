"""Producers that know only the generated messages and one address, for the chaos test and the virtual search.

Each keeps several batches with `PARTITION_BY_KEY` in flight, while partitions are added. A numbered producer
follows one rule: when its call ends, it reconnects and resends what is unanswered, in order. An unnumbered
one never resends. The product's client only administers the stream and reads it at the end.

* Within `RESPONSE_SECONDS`, a request gets exactly one response, or its call ends.
* No message is stored twice. An acked one is where its ack says, and a refused one is not stored.
* With numbers, every message is acked, and those of a key are stored in order.
* Without numbers, each partition stores a prefix of what a call has sent to it.
"""

from __future__ import annotations

import itertools
import logging
import random
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple, Protocol

import trio
from anyio.from_thread import start_blocking_portal

from liftbridge.client import Client, LiftbridgeError
from liftbridge.proto import api_pb2
from liftbridge.protocol.keys import partition_of_key
from liftbridge.util.exception_groups import leaves

from .refusals import MAYBE_STORED

KEYS = [b"key %d" % number for number in range(8)]
PARTITION_COUNTS = (3, 4, 5)
MAX_IN_FLIGHT = 12  # batches
KEEPALIVE_SECONDS = 3  # between two pings, and for the answer to one
# A server tries for 30 s. Before that, a request may wait for leaders, and the server may be paused.
RESPONSE_SECONDS = 45
DEDUP_WINDOW = timedelta(hours=2)  # longer than a run plus the largest difference between two clocks

logger = logging.getLogger("chaos.stub_producers")


class BatchCall(Protocol):
    """A `PublishBatches` call. It raises ConnectionError for `UNAVAILABLE` and for a dead connection."""

    async def send(self, **fields: Any) -> None: ...

    async def receive(self) -> Any: ...


OpenCall = Callable[[], AbstractAsyncContextManager[BatchCall]]


class Place(NamedTuple):
    partition: int
    offset: int


@dataclass
class Sent:
    """A message, the call that first sent it, and what its response said."""

    number: int
    key: bytes
    value: bytes
    call: int
    place: Place | None = None
    error: Any = None


class StubProducers:
    """Call `create`, keep `run` running during the faults, and call `finish`.

    Like a balancer, `open_call` chooses any server. A producer sends a few batches about every `pause`.
    """

    def __init__(
        self,
        stream: str,
        connect: Callable[[], AbstractAsyncContextManager[Client]],
        open_call: OpenCall,
        chance: random.Random,
        pause: float,
    ) -> None:
        self.stream = stream
        self.open_call = open_call
        self.chance = chance
        self.pause = pause
        self.findings: list[str] = []
        self.counts: Counter[str] = Counter()
        self.is_finishing = False
        self.resend_due = trio.Event()
        self._connect = connect
        self._producers = [
            _Producer(self, "unnumbered1", 0),
            _Producer(self, "unnumbered2", 0),
            _Producer(self, "numbered1", chance.randrange(1, 1 << 64)),
            _Producer(self, "numbered2", chance.randrange(1, 1 << 64)),
        ]

    async def create(self) -> None:
        settings = {"dedup_window": DEDUP_WINDOW}
        async with self._connect() as client:
            await client.create_stream(self.stream, partitions=PARTITION_COUNTS[0], **settings)

    async def run(self) -> None:
        """Publish until the task is cancelled."""
        async with trio.open_nursery() as tasks:
            tasks.start_soon(self._add_partitions)
            for producer in self._producers:
                tasks.start_soon(producer.run)

    async def finish(self) -> list[str]:
        """Stop publishing, wait for the remaining responses, and return all findings."""
        self.is_finishing = True
        with trio.move_on_after(RESPONSE_SECONDS + 1):
            while any(producer.unanswered for producer in self._producers):
                await trio.sleep(0.1)
        stored = await self._read()
        for producer in self._producers:
            check = check_numbered if producer.id else check_unnumbered
            for finding in (*check_responses(producer.sent, stored), *check(producer.sent, stored)):
                producer.report(finding)
        return self.findings

    @contextmanager
    def running_in_thread(self) -> Iterator[Callable[[], list[str]]]:
        """Create the stream and run during the block, which gets a blocking form of `finish`."""
        with start_blocking_portal("trio") as portal:
            portal.call(self.create)
            running = portal.start_task_soon(self.run)
            try:
                yield partial(portal.call, self.finish)
            finally:
                if not running.cancel():
                    running.result()

    async def _add_partitions(self) -> None:
        """Add each partition, if possible between a send and its resend."""
        for count in PARTITION_COUNTS[1:]:
            await trio.sleep(self.chance.uniform(0, 12))
            self.resend_due = trio.Event()
            with trio.move_on_after(5):
                await self.resend_due.wait()
            if self.is_finishing:
                return
            with suppress(LiftbridgeError):
                async with self._connect() as client:
                    await client.cluster.add_partitions(self.stream, count)
                logger.info("%s has %d partitions", self.stream, count)
                self.counts["stubs: additions of partitions"] += 1

    async def _read(self) -> dict[bytes, Place]:
        stored: dict[bytes, Place] = {}
        async with self._connect() as client:
            for partition in range(len((await client.stream(self.stream)).partitions)):
                reading = client.subscribe(self.stream, partition=partition, start="earliest", stop="latest")
                async with reading as messages:
                    async for message in messages:
                        place = Place(partition, message.offset)
                        if (first := stored.setdefault(message.value, place)) != place:
                            self.findings.append(f"{self.stream}: {message.value} is at {first} and {place}")
        return stored


class _Producer:
    """One producer, which is unnumbered if its `id` is 0."""

    def __init__(self, group: StubProducers, name: str, producer_id: int) -> None:
        self.id = producer_id
        self.sent: list[Sent] = []
        self.unanswered: dict[str, list[Sent]] = {}  # by correlation id, the oldest first
        self._group = group
        self._name = name
        self._calls = 0
        self._deadlines: dict[str, float] = {}
        self._response_timeout = trio.CancelScope()

    def report(self, finding: str) -> None:
        self._group.findings.append(f"{self._group.stream}, {self._name}: {finding}")

    async def run(self) -> None:
        group = self._group
        while True:
            try:
                await self._call()
            except Exception as error:
                causes = leaves(error)
                if not all(isinstance(each, ConnectionError) for each in causes):
                    raise
                logger.info("%s has no response to %s: %s", self._name, list(self.unanswered), causes[0])
            if not self.id:
                self.unanswered.clear()
            elif self.unanswered:
                group.resend_due.set()
            await trio.sleep(group.chance.choice((0.01, 0.3, 1)))

    async def _call(self) -> None:
        self._calls += 1
        self._deadlines.clear()
        with trio.CancelScope() as self._response_timeout:
            async with self._group.open_call() as call, trio.open_nursery() as tasks:
                tasks.start_soon(self._send_batches, call)
                while True:
                    self._record(await call.receive())
        self.report(f"batch {next(iter(self._deadlines))} has no response after {RESPONSE_SECONDS} s")

    async def _send_batches(self, call: BatchCall) -> None:
        group = self._group
        for batch in list(self.unanswered.values()):
            group.counts["stubs: resent batches"] += 1
            await self._send(call, batch)
        while not group.is_finishing:
            was_idle = not self.unanswered
            for _ in range(min(group.chance.randint(1, 3), MAX_IN_FLIGHT - len(self.unanswered))):
                await self._send(call, self._new_batch())
            # Few faults begin between a request and its response. This one never hides an overdue response.
            if was_idle and group.chance.random() < 0.2:
                await trio.sleep(group.chance.uniform(0, 0.002))
                raise ConnectionResetError("the balancer has dropped the connection")
            await trio.sleep(group.chance.uniform(0, 2 * group.pause))

    def _new_batch(self) -> list[Sent]:
        chance = self._group.chance
        keys = chance.choices(KEYS, k=chance.randint(1, 6))
        batch = [
            Sent(number, key, f"{self._name}-{number}".encode(), self._calls)
            for number, key in enumerate(keys, len(self.sent))
        ]
        self.sent += batch
        return batch

    async def _send(self, call: BatchCall, batch: list[Sent]) -> None:
        correlation = str(batch[0].number)
        self.unanswered[correlation] = batch
        self._deadlines[correlation] = trio.current_time() + RESPONSE_SECONDS
        self._update_timeout()
        await call.send(
            stream=self._group.stream,
            partition=api_pb2.PublishRequest.PARTITION_BY_KEY,
            ackPolicy=api_pb2.ALL,
            correlationId=correlation,
            producer=self.id,
            number=batch[0].number if self.id else 0,
            messages=[{"key": each.key, "value": each.value} for each in batch],
        )

    def _update_timeout(self) -> None:
        self._response_timeout.deadline = min(self._deadlines.values(), default=float("inf"))

    def _record(self, response: Any) -> None:
        if self._deadlines.pop(response.correlationId, None) is None:
            self.report(f"no request waits for the response {response}")
            return
        self._update_timeout()
        errors = {index: refusal.error for refusal in response.refusals for index in refusal.indexes}
        for index, message in enumerate(self.unanswered.pop(response.correlationId)):
            message.error = response.error if response.HasField("error") else errors.get(index)
            if response.partitions:
                message.place = Place(response.partitions[index], response.offsets[index])
            outcome = "acked" if message.error is None else "failed"
            self._group.counts[f"stubs: {outcome} {'with' if self.id else 'without'} numbers"] += 1


def _outcome(message: Sent) -> str:
    if message.error is not None:
        return f"has failed with {message.error.reasonCode} ({message.error.message})"
    return "has no response" if message.place is None else f"was acked at {message.place}"


def check_responses(sent: Sequence[Sent], stored: Mapping[bytes, Place]) -> Iterator[str]:
    """Compare each ack and each definite refusal with what is stored."""
    for message in sent:
        place = stored.get(message.value)
        if message.error is None:
            is_right = message.place in (None, place)
        else:
            is_right = place is None or message.error.reasonCode in MAYBE_STORED
        if not is_right:
            yield f"message {message.number} {_outcome(message)}, but is stored at {place}"


def check_numbered(sent: Sequence[Sent], stored: Mapping[bytes, Place]) -> Iterator[str]:
    """Check that all messages are acked, and that no key returns to an earlier offset or partition count."""
    if unacked := [each for each in sent if each.error is not None or each.place is None]:
        yield f"{len(unacked)} messages are not acked; message {unacked[0].number} {_outcome(unacked[0])}"
    counts: dict[bytes, int] = defaultdict(int)
    offsets: dict[tuple[bytes, int], int] = {}
    for message in sent:
        if (place := stored.get(message.value)) is None:
            continue
        key = message.key
        possible = [
            count
            for count in PARTITION_COUNTS
            if count >= counts[key] and partition_of_key(key, count) == place.partition
        ]
        if not possible or place.offset < offsets.get((key, place.partition), 0):
            yield f"message {message.number} at {place} has overtaken an earlier one of its key"
        counts[key] = min(possible, default=counts[key])
        offsets[key, place.partition] = place.offset


def check_unnumbered(sent: Sequence[Sent], stored: Mapping[bytes, Place]) -> Iterator[str]:
    """Check that no message is stored before or without its predecessor in the same call and partition."""
    for _, messages in itertools.groupby(sent, lambda each: each.call):
        last: dict[int, Sent] = {}
        for message in messages:
            if (place := stored.get(message.value, message.place)) is None:
                continue
            earlier = last.get(place.partition)
            last[place.partition] = message
            if earlier and message.value in stored and stored.get(earlier.value, place) >= place:
                yield f"message {message.number} has overtaken {earlier.number}, which {_outcome(earlier)}"
