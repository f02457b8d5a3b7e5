"""Kafka for `data_frames.py`: a broker on this machine, and the same job with confluent-kafka.

It needs Java, `pip install confluent-kafka`, and a directory with the jars of org.apache.kafka:kafka_2.13 4.x
and its dependencies, such as `libs` of a release of Kafka.
"""

from __future__ import annotations

import json
import socket
import subprocess
import tempfile
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

TOPIC = "orders"
CONFIG = """
process.roles=broker,controller
node.id=1
listeners=PLAINTEXT://127.0.0.1:{0},CONTROLLER://127.0.0.1:{1}
controller.listener.names=CONTROLLER
controller.quorum.voters=1@127.0.0.1:{1}
offsets.topic.replication.factor=1
offsets.topic.num.partitions=1
num.partitions={partitions}
log.dirs={directory}/logs
"""


@contextmanager
def broker(jars: Path, data_dir: Path, partitions: int) -> Iterator[tuple[str, int]]:
    """Run a broker. Gives its address and its process id."""
    with socket.create_server(("127.0.0.1", 0)) as one, socket.create_server(("127.0.0.1", 0)) as other:
        ports = one.getsockname()[1], other.getsockname()[1]
    with tempfile.TemporaryDirectory(prefix="kafka-", dir=data_dir) as directory:
        config = Path(directory) / "server.properties"
        config.write_text(CONFIG.format(*ports, partitions=partitions, directory=directory))
        java = ["java", "-Xmx1g", "-cp", f"{jars}/*"]
        formatting = [
            *java,
            "kafka.tools.StorageTool",
            "format",
            "-t",
            "MkU3OEVBNTcwNTJENDM2Qk",
            "-c",
            config,
        ]
        subprocess.run(formatting, check=True, capture_output=True)
        with subprocess.Popen([*java, "kafka.Kafka", config], stdout=subprocess.DEVNULL) as process:
            try:
                yield f"127.0.0.1:{ports[0]}", process.pid
            finally:
                process.kill()


def fill(address: str, partitions: int, batches: Iterable[list[tuple[bytes, bytes]]]) -> None:
    """Produce batches of keys and values, to one partition after the other."""
    from confluent_kafka import Producer

    producer = Producer({"bootstrap.servers": address, "log_level": 0})
    for turn, batch in enumerate(batches):
        for key, value in batch:
            producer.produce(TOPIC, value, key, turn % partitions)
        if producer.flush(120):
            raise SystemExit("Kafka has not stored all orders")


def _batches(address: str) -> Iterator[list[Any]]:
    """All messages up to the ends that the partitions have now."""
    from confluent_kafka import Consumer, TopicPartition

    # With the default of a second, the consumer would idle whenever its queue was full.
    settings = {"group.id": "bench", "enable.auto.commit": False, "fetch.queue.backoff.ms": 10}
    consumer = Consumer({"bootstrap.servers": address, **settings})
    partitions = [
        TopicPartition(TOPIC, each, 0) for each in consumer.list_topics(TOPIC).topics[TOPIC].partitions
    ]
    left = sum(consumer.get_watermark_offsets(each)[1] for each in partitions)
    consumer.assign(partitions)
    while left:
        batch = consumer.consume(min(left, 10_000), timeout=30)
        if not batch:
            raise SystemExit("Kafka delivers no more messages")
        left -= len(batch)
        yield batch
    consumer.close()


def with_loop(address: str) -> dict[bytes, float]:
    sums: Counter[bytes] = Counter()
    for batch in _batches(address):
        for message in batch:
            sums[message.key()] += json.loads(message.value())["amount"]
    return sums


def with_polars(address: str) -> dict[bytes, float]:
    """Polars parses the JSON of whole batches, and only the field that the job needs."""
    import polars

    frames = []
    for batch in _batches(address):
        values = b"\n".join([each.value() for each in batch])
        amounts = polars.read_ndjson(values, schema={"amount": polars.Float64})
        frames.append(amounts.with_columns(key=polars.Series([each.key() for each in batch])))
    return dict(polars.concat(frames).group_by("key").agg(polars.sum("amount")).rows())
