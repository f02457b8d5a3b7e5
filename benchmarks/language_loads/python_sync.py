"""Our synchronous Python client beside confluent-kafka. The callers are threads.

This program also creates and deletes the streams of all other load programs.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor

from common import CALLERS, Turn, serve
from confluent_kafka import Consumer, Producer, ShareConsumer, TopicPartition
from confluent_kafka.admin import (
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    NewTopic,
    OffsetSpec,
)

from liftbridge.client import sync

PARTITIONS = 12
POLL_INTERVAL = 0.02


def _call_in_threads(turn: Turn, publish: Callable[[bytes, bytes], object]) -> None:
    def call(messages: Iterable[tuple[bytes, bytes]]) -> None:
        for key, value in messages:
            publish(key, value)

    call(turn.opening())
    with ThreadPoolExecutor(CALLERS) as threads:
        list(threads.map(call, turn.shares()))
    turn.finish()


class Liftbridge:
    def __init__(self, address: str) -> None:
        self._client = sync.connect(address)

    def create(self, turn: Turn) -> None:
        self._client.create_stream(turn.stream, partitions=PARTITIONS)

    def delete(self, turn: Turn) -> None:
        self._client.delete_stream(turn.stream)

    def prepare_queue(self, turn: Turn) -> None:
        """A new queue begins at the oldest message by default."""

    def pipelined(self, turn: Turn) -> None:
        with self._client.publisher(turn.stream) as publisher:
            for messages in turn.opening, turn.rest:
                for key, value in messages():
                    publisher.send(value, key=key)
                publisher.flush()
            turn.finish()

    def callers(self, turn: Turn) -> None:
        _call_in_threads(turn, lambda key, value: self._client.publish(turn.stream, value, key=key))

    def group(self, turn: Turn) -> None:
        with self._client.consumer(turn.group, streams=[turn.stream], start="earliest") as consumer:
            for batch in consumer.batches():
                if turn.add(sum(len(each.value) == turn.size for each in batch)):
                    break

    def worker(self, turn: Turn) -> None:
        def handle(job: sync.Job) -> None:
            if turn.add(len(job.value) == turn.size):
                os.kill(os.getpid(), signal.SIGTERM)

        self._client.work(turn.stream, handle, group=turn.group)


class Kafka:
    def __init__(self, address: str) -> None:
        self._config = {"bootstrap.servers": address, "log_level": 3}
        self._producing = self._config | {"enable.idempotence": True}

    def create(self, turn: Turn) -> None:
        admin = AdminClient(self._config)
        admin.create_topics([NewTopic(turn.stream, PARTITIONS, 1)])[turn.stream].result()
        # A partition refuses messages until it has a leader, and kafkajs would then store others twice.
        for partition in range(PARTITIONS):
            _wait_for_leader(admin, TopicPartition(turn.stream, partition))

    def delete(self, turn: Turn) -> None:
        admin = AdminClient(self._config)
        admin.delete_topics([turn.stream])[turn.stream].result()

    def prepare_queue(self, turn: Turn) -> None:
        """Let a share group begin at the oldest message, which its members cannot ask for."""
        entry = ConfigEntry(
            "share.auto.offset.reset", "earliest", incremental_operation=AlterConfigOpType.SET
        )
        group = ConfigResource("group", turn.group, incremental_configs=[entry])
        admin = AdminClient(self._config)
        admin.incremental_alter_configs([group])[group].result()

    def pipelined(self, turn: Turn) -> None:
        reports = {"on_delivery": _check_delivery, "delivery.report.only.error": True}
        producer = Producer(self._producing | reports)
        for messages in turn.opening, turn.rest:
            for key, value in messages():
                while True:
                    try:
                        producer.produce(turn.stream, value, key)
                        break
                    except BufferError:
                        producer.poll(0.005)
            producer.flush()
        turn.finish()

    def callers(self, turn: Turn) -> None:
        producer = Producer(self._producing | {"linger.ms": 0})

        def publish(key: bytes, value: bytes) -> None:
            acked = threading.Lock()
            acked.acquire()
            producer.produce(turn.stream, value, key, on_delivery=lambda *result: _release(acked, *result))
            acked.acquire()

        def poll() -> None:
            while not turn.response:
                producer.poll(0.1)

        threading.Thread(target=poll, daemon=True).start()
        _call_in_threads(turn, publish)

    def group(self, turn: Turn) -> None:
        # By default, the consumer pauses for a second whenever its buffer is full.
        settings = {"group.id": turn.group, "auto.offset.reset": "earliest", "fetch.queue.backoff.ms": 10}
        with Consumer(self._config | settings) as consumer:
            consumer.subscribe([turn.stream])
            while not turn.response:
                if batch := consumer.consume(min(500, turn.count - turn.done), 0.02):
                    turn.add(sum(len(each.value()) == turn.size for each in batch))

    def worker(self, turn: Turn) -> None:
        settings = {"group.id": turn.group, "share.acknowledgement.mode": "explicit"}
        with ShareConsumer(self._config | settings) as consumer:
            consumer.subscribe([turn.stream])
            while not turn.response:
                for job in consumer.poll(0.1):
                    turn.add(len(job.value()) == turn.size)
                    consumer.acknowledge(job)


def _wait_for_leader(admin: AdminClient, partition: TopicPartition) -> None:
    """Poll until the partition answers. The runner ends a request that takes too long."""
    while True:
        if admin.list_offsets({partition: OffsetSpec.latest()})[partition].exception() is None:
            return
        time.sleep(POLL_INTERVAL)


def _check_delivery(error: object, _message: object) -> None:
    if error is not None:
        print(error, file=sys.stderr, flush=True)
        os._exit(1)


def _release(acked: threading.Lock, error: object, message: object) -> None:
    _check_delivery(error, message)
    acked.release()


if __name__ == "__main__":
    serve({"liftbridge": Liftbridge, "kafka": Kafka})
