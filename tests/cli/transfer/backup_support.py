"""Messages, calls and commands that the tests of backups share."""

from __future__ import annotations

import io
import os
import threading
from contextlib import contextmanager

import grpc
import waiting
from calls import TIMEOUT, partition_metadata, until
from cli_support import cli, started
from table_support import read

from liftbridge.backup.file_format import read_blocks
from liftbridge.backup.objects.store import ObjectStore, StorageAddress
from liftbridge.proto import api_pb2
from liftbridge.tables import table


def told(message):
    """The fields of a message that a subscriber sees, except for the stream name."""
    return (
        message.offset,
        message.timestamp,
        message.key,
        message.value,
        message.subject,
        message.replySubject,
        dict(message.headers),
    )


def noise(count, size=1000):
    """Messages that no compression makes smaller."""
    return [os.urandom(size) for _ in range(count)]


def megabytes(count):
    """Fifty such messages for each block of a backup."""
    return noise(50 * count, 20_000)


def delete(stubs, name):
    stubs.DeleteStream(api_pb2.DeleteStreamRequest(name=name), timeout=30)


def position(stubs, cursor, stream, partition=0):
    request = api_pb2.FetchCursorRequest(stream=stream, partition=partition, cursorId=cursor)
    return stubs.FetchCursor(request, timeout=30).offset


def wait_restoring(stubs, name):
    """Wait until a restore has stored messages. Before that, it may not know the stream as its own."""
    waiting.until(lambda: partition_metadata(stubs, name).newestOffset >= 0, retry_on=grpc.RpcError)


def back_up(server, url, *arguments, prepare=""):
    (done,) = cli(server, "backup", *arguments, "-o", url, "--json", prepare=prepare).documents
    return done


def listed(url):
    return [each["backup"] for each in cli(None, "restore", url, "--list", "--json").documents]


def values(name, url, **arguments):
    return read(table(name, source=url, **arguments))["value"].to_pylist()


def stored_bytes(url):
    """Everything that the objects at a path contain, decompressed."""
    store = ObjectStore(StorageAddress.of(url))
    contents = filter(None, map(store.get, store.list("")))
    blocks = (block for each in contents for block in read_blocks(io.BytesIO(each), url, each[:8]))
    return b"".join(block.SerializeToString() for block in blocks)


def at(nanoseconds):
    return f"@{nanoseconds}"


@contextmanager
def held(s3, server, method, part, *arguments, prepare=""):
    """A command whose first such request waits until the block calls what it gets. That returns the status
    and the errors of the command."""
    arrived, free = threading.Event(), threading.Event()
    first = threading.Lock()  # uploads arrive concurrently, and only one may be held

    def gate(request, answer):
        if request.method == method and part in request.path and first.acquire(blocking=False):
            arrived.set()
            free.wait(TIMEOUT * 4)
        return answer()

    def finish(number=None):
        if number is None:
            free.set()
        else:
            process.send_signal(number)
        said = process.communicate(b"", timeout=TIMEOUT)[1].decode()
        return process.wait(), said

    s3.gate = gate
    try:
        with started(server, *arguments, prepare=prepare) as process:
            until(arrived.is_set, alive=lambda: process.poll() is None)
            yield finish
    finally:
        free.set()
