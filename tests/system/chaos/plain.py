"""Programs that publish plain NATS messages during faults.

Such a program does what NATS clients do: when its server says that it will stop, it goes to another one. It
counts a message as published when the server has answered the PING behind it. While NATS servers are only
restarted in lame duck mode, the streams have to hold each of these exactly once. `gaps.py` has the checks for
other faults.
"""

from __future__ import annotations

import itertools
import json
import socket
import threading
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

from harness import Nats

from .gaps import Period

SECONDS = 10.0
BATCH = 5


class PlainPublisher:
    """Publishes numbers on its subjects in turn, until it is told to end.

    Attributes:
        published: what NATS has taken, and between which times.
        unknown: what it may have taken, as the connection was lost.
        moves: how often the program has gone to another server.
    """

    def __init__(self, servers: Sequence[Nats], subjects: Sequence[str], name: str, pause: float) -> None:
        self.published: dict[bytes, Period] = {}
        self.unknown: list[bytes] = []
        self.moves = 0
        self.over = threading.Event()
        self._servers = itertools.cycle(servers)
        self._subjects = itertools.cycle(subject.encode() for subject in subjects)
        self._name = name
        self._pause = pause
        self._numbers = itertools.count()

    def run(self) -> None:
        """Publish, at one server after the other."""
        while not self.over.wait(self._pause):
            with suppress(OSError), _connected(next(self._servers).port) as (stream, lines):
                while not self.over.wait(self._pause) and self._publish(stream, lines):
                    pass
                self.moves += 1

    def _publish(self, stream: socket.socket, lines: Iterator[bytes]) -> bool:
        """Publish a few messages. Returns False when the server is about to stop."""
        values = [b"%s-%d" % (self._name.encode(), next(self._numbers)) for _ in range(BATCH)]
        stays, began = True, time.time()
        try:
            stream.sendall(
                b"".join(
                    b"PUB %s %d\r\n%s\r\n" % (next(self._subjects), len(value), value) for value in values
                )
                + b"PING\r\n"
            )
            while (line := next(lines, b"")) != b"PONG\r\n":
                if line.startswith(b"INFO ") and json.loads(line[5:]).get("ldm"):
                    stays = False
                elif line == b"PING\r\n":
                    stream.sendall(b"PONG\r\n")
                elif not line:
                    raise ConnectionResetError("NATS has closed the connection")
        except OSError:
            self.unknown += values
            raise
        self.published |= dict.fromkeys(values, (began, time.time()))
        return stays


@contextmanager
def _connected(port: int) -> Iterator[tuple[socket.socket, Iterator[bytes]]]:
    with socket.create_connection(("127.0.0.1", port), timeout=SECONDS) as stream:
        with stream.makefile("rb") as lines:
            next(lines)  # INFO
            stream.sendall(b'CONNECT {"verbose":false,"protocol":1}\r\n')
            yield stream, lines


@contextmanager
def publishing(servers: Sequence[Nats], subject: str, pause: float) -> Iterator[list[PlainPublisher]]:
    """Programs that publish as long as the block runs, one that begins at each server."""
    found = [
        PlainPublisher([*servers[number:], *servers[:number]], [subject], f"plain{number}", pause)
        for number in range(len(servers))
    ]
    threads = [threading.Thread(target=each.run, daemon=True) for each in found]
    for thread in threads:
        thread.start()
    try:
        yield found
    finally:
        for each in found:
            each.over.set()
        for thread in threads:
            thread.join()


@contextmanager
def restarts_of(servers: Sequence[Nats]) -> Iterator[list[Period]]:
    """Collect the periods around restarts of NATS servers, in which NATS itself may lose messages."""
    periods: list[Period] = []
    over = threading.Event()

    def watch(before: list[object]) -> None:
        while not over.wait(0.1):
            if (processes := [each.process for each in servers]) != before or None in processes:
                periods.append((time.time() - SECONDS / 2, time.time() + SECONDS / 2))
            before = processes

    thread = threading.Thread(target=watch, args=([each.process for each in servers],), daemon=True)
    thread.start()
    try:
        yield periods
    finally:
        over.set()
        thread.join()


def check(publishers: Sequence[PlainPublisher], stored: Sequence[bytes]) -> list[str]:
    """Compare what was published with what a stream holds. Returns what is wrong."""
    counts = Counter(stored)
    published = {value for each in publishers for value in each.published}
    unknown = {value for each in publishers for value in each.unknown}
    lost = sorted(published - counts.keys())
    repeated = sorted(value for value, count in counts.items() if count > 1)
    strange = sorted(counts.keys() - published - unknown)
    return [
        f"{len(values)} plain messages {what}, such as {values[0]!r}"
        for values, what in (
            (lost, "are lost"),
            (repeated, "are stored more than once"),
            (strange, "were never published"),
        )
        if values
    ]


def has_routes(nats: Nats, servers: Sequence[Nats]) -> bool:
    """Whether messages pass in both directions between a NATS server and each of the others."""
    others = (other for other in servers if other is not nats)
    return all(pass_between(nats, other) and pass_between(other, nats) for other in others)


def pass_between(one: Nats, other: Nats) -> bool:
    """Whether a message that is published at one NATS server arrives at another one."""
    try:
        with _connected(one.port) as (sender, _), _connected(other.port) as (receiver, lines):
            receiver.settimeout(0.5)
            receiver.sendall(b"SUB chaos.joined 1\r\nPING\r\n")
            while next(lines, b"PONG\r\n") != b"PONG\r\n":
                pass
            for _ in range(5):  # the first server learns of the subscription a moment later
                sender.sendall(b"PUB chaos.joined 0\r\n\r\n")
                time.sleep(0.02)
            return any(line.startswith(b"MSG ") for line in lines)
    except OSError:
        pass
    return False
