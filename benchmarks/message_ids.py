"""What recognising repeated messages costs: CPU time and memory of the servers, beside JetStream.

    python benchmarks/message_ids.py [--rate 10000] [--seconds 130]

Four servers run at the same time: Liftbridge and JetStream, each with and without the header `Nats-Msg-Id`.
Each gets the same messages of 100 bytes at the same rate, from one connection to NATS, and answers each of
them. Both recognise ids for two minutes, so the run is a little longer. CPU time of Liftbridge includes its
NATS server. Memory is what the run has added after the first second.
"""

from __future__ import annotations

import argparse
import socket
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from urllib.parse import urlsplit

sys.path.insert(0, str(Path(__file__).parents[1] / "tests" / "support"))

import nats
import trio
import trio_asyncio
from harness import Nats, Server
from tables import machine_line, table

from liftbridge.bench.cpu import cpu_seconds
from liftbridge.bench.machine import describe
from liftbridge.client.sync import connect

STREAM = "orders"  # and its subject
PAYLOAD = bytes(100)
SLICE = 0.01  # seconds between two writes
START_SECONDS = 1.0


def memory(pid: int) -> int:
    """Return the resident memory of a process in bytes."""
    fields = Path(f"/proc/{pid}/statm").read_text().split()
    return int(fields[1]) * 4096


class Connection:
    """A publisher that counts the answers of a server."""

    def __init__(self, url: str, processes: Sequence[int], *, ids: bool) -> None:
        address = urlsplit(url)
        self._socket = socket.create_connection((address.hostname, address.port))
        self._processes = processes
        self._ids = ids
        self.sent = 0
        self._socket.sendall(b'CONNECT {"verbose":false,"headers":true}\r\nSUB answers 1\r\nPING\r\n')
        self._socket.setblocking(False)
        self.answered = 0
        self._began = (0.0, 0, 0)

    def begin(self) -> None:
        """Measure from here on."""
        self._began = self._cpu(), self._memory(), self.sent

    def _cpu(self) -> float:
        return sum(cpu_seconds(pid) or 0.0 for pid in self._processes)

    def _memory(self) -> int:
        return sum(memory(pid) for pid in self._processes)

    def figures(self) -> tuple[float, float]:
        """Return the CPU time per message in µs, and the added memory in MiB."""
        cpu, size, sent = self._began
        return (self._cpu() - cpu) / (self.sent - sent) * 1e6, (self._memory() - size) / (1 << 20)

    async def publish(self, count: int) -> None:
        """Publish some messages."""
        parts = []
        name = b"Nats-Msg-Id" if self._ids else b"Other-Name1"
        for number in range(self.sent, self.sent + count):
            block = b"NATS/1.0\r\n%s: order-%012d\r\n\r\n" % (name, number)
            sizes = (len(block), len(block) + len(PAYLOAD))
            parts += (b"HPUB orders answers %d %d\r\n" % sizes, block, PAYLOAD, b"\r\n")
        data = memoryview(b"".join(parts))
        self.sent += count
        while data:
            await trio.lowlevel.wait_writable(self._socket)
            data = data[self._socket.send(data) :]
        self._read()

    def _read(self) -> None:
        try:
            while received := self._socket.recv(1 << 20):
                self.answered += received.count(b"MSG answers ")
                if b"PING\r\n" in received:
                    self._socket.send(b"PONG\r\n")
        except BlockingIOError:
            return

    async def finish(self) -> None:
        """Wait for the last answers."""
        while self.answered < self.sent:
            await trio.lowlevel.wait_readable(self._socket)
            self._read()


@contextmanager
def liftbridge(directory: Path, *, ids: bool) -> Iterator[Connection]:
    """A server of Liftbridge with its own NATS server, and the stream."""
    with (
        Nats(directory / "nats") as nats,
        Server(directory / "server", {"nats.servers": [nats.url]}) as server,
    ):
        with connect(server.address) as client:
            client.create_stream(STREAM, nats_acks=True)
        assert server.process is not None
        assert nats.process is not None
        yield Connection(nats.url, (server.process.pid, nats.process.pid), ids=ids)


@contextmanager
def jetstream(directory: Path, *, ids: bool) -> Iterator[Connection]:
    """A NATS server with JetStream, and the stream. It syncs the disk every two minutes."""
    with Nats(directory, f"jetstream: {{store_dir: {str(directory)!r}}}") as nats:
        trio.run(_create_jetstream, nats.url)
        assert nats.process is not None
        yield Connection(nats.url, (nats.process.pid,), ids=ids)


async def _create_jetstream(url: str) -> None:
    async with trio_asyncio.open_loop():

        async def create() -> None:
            client = await nats.connect(url)
            await client.jetstream().add_stream(name=STREAM, subjects=[STREAM], duplicate_window=120)
            await client.close()

        await trio_asyncio.aio_as_trio(create)()


async def publish_all(connections: Sequence[Connection], rate: int, seconds: float) -> None:
    """Publish to all servers at the same rate."""
    began = time.monotonic()
    measured = False
    while (passed := time.monotonic() - began) < seconds:
        if not measured and passed > START_SECONDS:
            measured = True
            for each in connections:
                each.begin()
        for each in connections:
            if (count := int(passed * rate) - each.sent) > 0:
                await each.publish(count)
        await trio.sleep(SLICE)
    for each in connections:
        await each.finish()


def main() -> int:
    """Run the servers and print the table."""
    parser = argparse.ArgumentParser(description="Compare the cost of message ids with JetStream.")
    parser.add_argument(
        "--rate", type=int, default=10_000, help="messages per second to each server (10,000)"
    )
    parser.add_argument("--seconds", type=float, default=130.0, help="how long (130)")
    options = parser.parse_args()
    machine = describe()
    with ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        connections = {
            (name, ids): stack.enter_context(system(root / f"{name}-{ids}", ids=ids))
            for name, system in (("Liftbridge", liftbridge), ("JetStream", jetstream))
            for ids in (True, False)
        }
        trio.run(publish_all, list(connections.values()), options.rate, options.seconds)
        figures = {key: each.figures() for key, each in connections.items()}
    rows = [
        [name, *(f"{figures[name, ids][0]:.1f}" for ids in (True, False)),
         *(f"{figures[name, ids][1]:.0f}" for ids in (True, False))]
        for name in ("Liftbridge", "JetStream")
    ]  # fmt: skip
    print(machine_line(machine))
    head = ("", "µs per message with ids", "without", "MiB added with ids", "without")
    print(table(head, rows))
    return 0


if __name__ == "__main__":
    sys.exit(main())
