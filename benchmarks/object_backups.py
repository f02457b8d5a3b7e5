"""Time, requests and bytes of a first backup to object storage, of the next one, and of the restore.

It needs a server without the stream `bulk`, and an empty path in a storage that the environment describes
(docs/operations/backup.md). Messages have 1,000 random bytes, so compression saves nothing.

    python benchmarks/object_backups.py fill [--gigabytes 10] [--server HOST:PORT] [--nats HOST:PORT]
    python benchmarks/object_backups.py backup s3://BUCKET/PATH     # all, then adds 1 % and backs that up
    python benchmarks/object_backups.py restore s3://BUCKET/PATH    # deletes the stream first
"""

from __future__ import annotations

import argparse
import json
import os
import socket
import subprocess
import sys
import time
from pathlib import Path

from tables import Spent, table

from liftbridge.client import sync

STREAM, PARTITIONS, SIZE, BATCH = "bulk", 4, 1000, 5000


def publish(options: argparse.Namespace, client: sync.Client, count: int) -> None:
    """Publish the same batch again and again, to one partition after the other."""
    values = [os.urandom(SIZE) for _ in range(BATCH)]
    subjects = [f"{STREAM}.{number}" if number else STREAM for number in range(PARTITIONS)]
    batches = [b"".join(b"PUB %s %d\r\n%s\r\n" % (s.encode(), SIZE, v) for v in values) for s in subjects]
    host, _, port = options.nats.rpartition(":")
    with socket.create_connection((host, int(port))) as nats:
        nats.sendall(b'CONNECT {"verbose": false}\r\n')
        for turn in range(count // BATCH):
            number = turn % PARTITIONS
            wanted = client.partition(STREAM, number).high_watermark + BATCH
            nats.sendall(b"PONG\r\n" + batches[number])
            deadline = time.monotonic() + 60
            while client.partition(STREAM, number).high_watermark < wanted:
                if time.monotonic() > deadline:
                    raise SystemExit("the server has not stored all messages")
                time.sleep(0.01)


def measured(options: argparse.Namespace, label: str, *arguments: str) -> list[str]:
    """Run a command, and return its row."""
    command = [Path(sys.executable).with_name("liftbridge"), *arguments, "--server", options.server, "--json"]
    with Spent() as spent, subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        printed = process.stdout.read()
        _, status, usage = os.wait4(process.pid, 0)
    if status:
        raise SystemExit(f"{label} has failed")
    done = json.loads(printed)
    counts = done.get("sent_messages", done["messages"]), done.get("requests"), done.get("sent_bytes")
    costs = spent.wall, usage.ru_utime + usage.ru_stime, usage.ru_maxrss / 1024
    return [label, *(f"{each:,}" if each else "" for each in counts), *(f"{each:.1f}" for each in costs)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("step", choices=("fill", "backup", "restore"))
    parser.add_argument("url", nargs="?")
    parser.add_argument("--gigabytes", type=float, default=10)
    parser.add_argument("--server", default="127.0.0.1:9292")
    parser.add_argument("--nats", default="127.0.0.1:4222")
    options = parser.parse_args()
    with sync.connect(options.server) as client:
        if options.step == "fill":
            client.create_stream(STREAM, partitions=PARTITIONS)
            publish(options, client, int(options.gigabytes * 1e9) // SIZE)
            return
        if options.step == "backup":
            rows = [measured(options, "first backup", "backup", STREAM, "-o", options.url)]
            stored = sum(client.partition(STREAM, each).high_watermark + 1 for each in range(PARTITIONS))
            publish(options, client, stored // 100)
            rows.append(measured(options, "1 % more", "backup", STREAM, "-o", options.url, "--keep", "1"))
        else:
            client.delete_stream(STREAM)
            rows = [measured(options, "restore", "restore", options.url)]
    print(table(["", "messages", "requests", "bytes sent", "seconds", "CPU seconds", "peak MiB"], rows))


if __name__ == "__main__":
    main()
