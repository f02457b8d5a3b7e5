"""What operations cost at a usual size, and at ten times it: time, CPU and memory of the server.

Each case has a server of its own and does one thing that is easy to make too dear. What costs about ten times
as much at ten times the size grows with the work; what costs a hundred times as much does not scale.

    python benchmarks/growth.py [--only metadata] [--share 0.1] [--directory .]
"""

from __future__ import annotations

import argparse
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import purerpc
import trio
from partitions import Server, create_streams, memory_kib
from tables import machine_line, table

import liftbridge.client as lc
from liftbridge.bench import machine
from liftbridge.bench._load import process_cpu_ns
from liftbridge.cli.publishing import nats as publish_nats
from liftbridge.client._connections.connection import open_connection
from liftbridge.native._wire import encode_publish_envelope
from liftbridge.proto import api_grpc, api_pb2, internal_pb2

CLIENTS = 100  # that ask for metadata at the same time
LOOKS = 500  # for cursors
GROUPS = 20  # that are joined
BATCH = 1000  # messages that NATS gets at a time
ALLOWED = 20  # connections of one address
CURSORS_MEMORY = 1 << 20
COMPACTION_MEMORY = 1 << 20
TIMEOUT = 600.0
OPTIONS = lc.Options(timeout=TIMEOUT, ack_timeout=TIMEOUT)

Row = tuple[str, float, float, float]


class Measured:
    """What a server does while a block runs."""

    def __init__(self, server: Server) -> None:
        self.seconds = self.cpu = self.peak_mib = 0.0
        self._pid = server.process.pid

    def __enter__(self) -> Measured:
        with suppress(OSError):  # only the owner of a process may, and some kernels do not know it
            Path(f"/proc/{self._pid}/clear_refs").write_text("5")  # the peak counts from here
        self._before = memory_kib(self._pid)
        self._began = time.perf_counter(), process_cpu_ns(self._pid)
        return self

    def __exit__(self, *_: object) -> None:
        self.seconds = time.perf_counter() - self._began[0]
        self.cpu = (process_cpu_ns(self._pid) - self._began[1]) / 1e9
        self.peak_mib = (memory_kib(self._pid, "VmHWM") - self._before) / 1024

    def row(self, what: str) -> Row:
        """The figures of one line."""
        return what, self.seconds, self.cpu, self.peak_mib


@contextmanager
def running(directory: Path, **settings: object) -> Iterator[Server]:
    """A server; words of keys are joined by `_`."""
    server = Server(directory, {key.replace("_", "."): value for key, value in settings.items()})
    try:
        yield server
    finally:
        server.kill()


def address(server: Server) -> str:
    return f"{server.grpc[0]}:{server.grpc[1]}"


async def at_once(count: int, work: Callable[[int], Awaitable[object]]) -> None:
    async with trio.open_nursery() as nursery:
        for number in range(count):
            nursery.start_soon(work, number)


def metadata(directory: Path, partitions: int) -> Iterator[Row]:
    """Clients that ask for everything at the same time."""
    with running(directory, limits_connections_per_address=10_000) as server:
        trio.run(create_streams, server, partitions)

        async def ask() -> None:
            async with trio.open_nursery() as nursery:
                links = []
                for _ in range(CLIENTS):
                    links.append(await open_connection(address(server), None, OPTIONS))
                    nursery.start_soon(links[-1].run)
                    await links[-1].ready()
                with measured:  # nobody decodes the answers, as the clients would be most of the work
                    await at_once(CLIENTS, lambda number: links[number].unary("FetchMetadata", b"", TIMEOUT))
                nursery.cancel_scope.cancel()

        measured = Measured(server)
        trio.run(ask)
        yield measured.row(f"`FetchMetadata`, {CLIENTS} clients, {partitions:,} partitions")


def stored_cursor(number: int) -> bytes:
    """The message of a cursor."""
    value = internal_pb2.Cursor(stream="s", cursor_id=f"c{number}", offset=number)
    message = api_pb2.Message(key=b"c%d,s,0" % number, value=value.SerializeToString(), offset=-1)
    return encode_publish_envelope(message.SerializeToString())


def cursors(directory: Path, count: int) -> Iterator[Row]:
    """Cursors that do not fit into memory, and some that nobody has set."""

    async def batches() -> AsyncIterator[Sequence[bytes]]:
        for first in range(0, count, BATCH):
            yield [stored_cursor(number) for number in range(first, min(first + BATCH, count))]

    async def fill() -> None:
        """Store them as messages, which is faster than to set them."""
        url = f"nats://{server.nats[0]}:{server.nats[1]}"
        await publish_nats.publish(url, None, "liftbridge-default.cursors", batches())
        async with lc.connect(address(server), options=OPTIONS) as client:
            await client.set_cursor("last", "s", 0, 0)  # is stored after them
            assert await client.fetch_cursor("c0", "s") == 0  # builds the index

    async def look(name: str, found: bool) -> None:
        async with lc.connect(address(server), options=OPTIONS) as client:
            for number in range(LOOKS):
                place = number * (count // LOOKS // 2)  # among those that were set first
                assert await client.fetch_cursor(f"{name}{place}", "s") == (place if found else -1)

    settings = {"cursors_stream_partitions": 1, "cursors_index_max_bytes": CURSORS_MEMORY}
    with running(directory, **settings) as server:
        trio.run(fill)
        for name, found, what in (("c", True, "that are not in memory"), ("x", False, "that were never set")):
            with Measured(server) as measured:
                trio.run(look, name, found)
            yield measured.row(f"{LOOKS} cursors {what}, of {count:,}")


def start(directory: Path, joins: int) -> Iterator[Row]:
    """A start after many members have joined their groups."""

    async def join() -> None:
        async with purerpc.insecure_channel(*server.grpc) as channel:
            api = api_grpc.APIStub(channel)  # type: ignore[no-untyped-call]
            names = [f"bench-{number}" for number in range(5)]

            async def one(group: int) -> None:
                for member in range(joins // GROUPS):
                    await api.JoinConsumerGroup(
                        api_pb2.JoinConsumerGroupRequest(
                            groupId=f"g{group}", consumerId=f"m{member}", streams=names
                        )
                    )

            await at_once(GROUPS, one)

    with running(directory, groups_consumer_timeout="1h") as server:
        trio.run(create_streams, server, 500)
        trio.run(join)
    began = time.perf_counter()
    with running(directory, groups_consumer_timeout="1h") as server:
        seconds, peak = time.perf_counter() - began, memory_kib(server.process.pid, "VmHWM") / 1024
        yield f"start after {joins:,} joins of groups", seconds, server.start_cpu_seconds, peak


def compaction(directory: Path, keys: int) -> Iterator[Row]:
    """Two messages for each key, and memory for a part of the keys, until the partition is clean."""

    async def fill() -> None:
        async with lc.connect(address(server), options=OPTIONS) as client:
            await client.create_stream("keys", "keys", compact_enabled=True)
            async with client.publisher("keys") as publisher:
                for number in range(2 * keys):
                    await publisher.send(b"x" * 100, key=b"key-%d" % (number % keys))

    settings = {
        "streams_compact_memory_bytes": COMPACTION_MEMORY,
        "streams_segment_max_bytes": 1 << 20,
        "streams_cleaner_interval": "1s",
        "streams_cleaner_max_rate": 0,
        "streams_compact_min_dirty_percent": 1,  # it begins while messages still come
    }
    with running(directory, **settings) as server:
        log = directory / "server.log"
        with Measured(server) as measured:
            trio.run(fill)
            removed = 0
            while removed < 0.9 * keys:  # what the newest segments have stays for a while
                time.sleep(0.1)
                lines = log.read_text().splitlines()
                counts = [
                    line.split("compaction removed ")[1] for line in lines if "compaction removed" in line
                ]
                removed = sum(int(count.split()[0]) for count in counts)
                if time.perf_counter() - measured._began[0] > TIMEOUT:
                    break
        yield measured.row(
            f"compaction of {keys:,} keys, {removed / keys:.0%} of what was superseded removed"
        )


def connections(directory: Path, beyond: int) -> Iterator[Row]:
    """Connections beyond the limit of one address, until each client knows why."""
    with running(directory, limits_connections_per_address=ALLOWED) as server:

        async def crowd() -> None:
            async with trio.open_nursery() as nursery:
                full = trio.Event()
                inside = 0

                async def stay(_: int) -> None:
                    nonlocal inside
                    async with lc.connect(address(server), options=OPTIONS):
                        inside += 1
                        if inside == ALLOWED:
                            full.set()
                        await trio.sleep_forever()

                async def knock(_: int) -> None:
                    with suppress(lc.ResourceExhaustedError):
                        async with lc.connect(address(server), options=OPTIONS):
                            raise SystemExit("a connection beyond the limit was served")

                for number in range(ALLOWED):
                    nursery.start_soon(stay, number)
                await full.wait()
                with measured:
                    await at_once(beyond, knock)
                nursery.cancel_scope.cancel()

        measured = Measured(server)
        trio.run(crowd)
        yield measured.row(f"{beyond:,} connections beyond the limit")


CASES: dict[str, tuple[Callable[[Path, int], Iterator[Row]], int]] = {
    "metadata": (metadata, 1_100),
    "cursors": (cursors, 30_000),
    "start": (start, 800),
    "compaction": (compaction, 50_000),
    "connections": (connections, 50),
}


def main() -> int:
    """Run the cases and print the table; returns the exit status."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--only", choices=tuple(CASES), action="append", help="only these (all)")
    parser.add_argument("--share", type=float, default=1.0, help="of the sizes, to try it out (1)")
    parser.add_argument(
        "--directory", type=Path, default=Path(), help="where the servers keep their data (.)"
    )
    options = parser.parse_args()
    known, rows = machine.describe(), []
    for name in options.only or CASES:
        case, size = CASES[name]
        for times in (1, 10):
            with tempfile.TemporaryDirectory(dir=options.directory, prefix="growth-") as directory:
                for what, seconds, cpu, peak in case(
                    Path(directory), max(1, int(size * options.share)) * times
                ):
                    rows.append([what, f"{seconds:,.2f}", f"{cpu:,.2f}", f"{peak:,.0f}"])
                    print("\t".join(rows[-1]), flush=True)
    print(machine_line(known))
    print(table(["", "seconds", "CPU seconds", "peak MiB"], rows))
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
