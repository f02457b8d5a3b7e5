"""What one client above its quota does to nine below it, with and without the quota.

The nine publish one message at a time, with a pause after each ack. The tenth sends as fast as `PublishAsync`
takes its messages. Each has a loopback address and a stream of its own. The clients are plain sockets with
requests that were made before, so that they leave the processors to the server.

`not reached` has quotas that nobody exceeds, and shows what counting costs. The cases take turns.

    python benchmarks/quotas.py [--seconds 5] [--quota 5000] [--repeat 3] [--sync always] [--data-dir .]
"""

from __future__ import annotations

import argparse
import socket
import tempfile
import threading
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import trio
from tables import machine_line, spread, table
from unary import HEADERS, POST_HTTP, Client

from liftbridge import client as lc
from liftbridge.bench import machine
from liftbridge.bench.cpu import CpuMeter
from liftbridge.bench.server import ServerUnderTest, run
from liftbridge.proto import api_pb2
from liftbridge.protocol import http2
from liftbridge.protocol.grpc_messages import message_frame

MODEST = 9
PAUSE_SECONDS = 0.005
WARM_UP_SECONDS = 1.5  # more than the unused quota that a client begins with
FLOOD = "flood"


def request(stream: str, size: int) -> bytes:
    return api_pb2.PublishRequest(stream=stream, value=bytes(size)).SerializeToString()


def flood(server: ServerUnderTest, size: int, over: threading.Event) -> None:
    """Publish as fast as the windows of HTTP/2 allow."""
    one = message_frame(request(FLOOD, size))
    batch = one * (http2.DEFAULT_FRAME_SIZE // len(one))
    frame, reader = http2.frame(http2.DATA, 0, 1, batch), http2.FrameReader(http2.DEFAULT_FRAME_SIZE)
    fields = ((":path", "/proto.API/PublishAsync"), *HEADERS[1:])
    windows = {0: http2.DEFAULT_WINDOW, 1: http2.DEFAULT_WINDOW}
    with socket.create_connection(server.grpc) as sock:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.sendall(
            http2.PREFACE
            + http2.settings({http2.SETTINGS_INITIAL_WINDOW_SIZE: http2.MAX_WINDOW})
            + http2.window_update(0, http2.MAX_WINDOW - http2.DEFAULT_WINDOW)
            + http2.frame(
                http2.HEADERS,
                http2.END_HEADERS,
                1,
                POST_HTTP + b"".join(http2.literal(*each) for each in fields),
            )
        )
        while not over.is_set():
            count = min(windows.values()) // len(batch)
            sock.sendall(frame * count)
            windows = {name: left - count * len(batch) for name, left in windows.items()}
            received = sock.recv(1 << 20)
            assert received, "the server has closed the connection"
            for kind, flags, stream_id, payload in reader.frames(received):
                assert kind not in (http2.RST_STREAM, http2.GOAWAY), "the server has ended the call"
                if kind == http2.WINDOW_UPDATE:
                    windows[stream_id] += int.from_bytes(payload, "big")
                elif kind == http2.SETTINGS and not flags & http2.ACK:
                    told = dict(http2.parse_settings(payload))
                    windows[1] += told[http2.SETTINGS_INITIAL_WINDOW_SIZE] - http2.DEFAULT_WINDOW


def modest(server: ServerUnderTest, number: int, size: int, seconds: float) -> list[float]:
    """Publish for some seconds. Returns how long each ack took."""
    taken: list[float] = []
    with closing(Client(server, "table", request(f"s{number}", size), f"127.0.0.{number + 2}")) as client:
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            taken += client.run(1, 1, PAUSE_SECONDS)
    return taken


async def measure(server: ServerUnderTest, options: argparse.Namespace, *, flooded: bool) -> list[float]:
    """Returns the figures of a row."""
    over = threading.Event()
    async with lc.connect("{}:{}".format(*server.grpc)) as client:
        for name in (FLOOD, *(f"s{number}" for number in range(MODEST))):
            await client.create_stream(name)
        with ThreadPoolExecutor(MODEST + 1) as pool:
            try:
                flooding = pool.submit(flood, server, options.size, over) if flooded else None
                await trio.sleep(WARM_UP_SECONDS)
                first = (await client.partition(FLOOD, 0)).newest_offset
                cpu, began = CpuMeter(server.pids), time.monotonic()
                calls = [
                    pool.submit(modest, server, each, options.size, options.seconds) for each in range(MODEST)
                ]
                taken = sorted(
                    [each for call in calls for each in await trio.to_thread.run_sync(call.result)]
                )
                last = (await client.partition(FLOOD, 0)).newest_offset
                seconds, used = time.monotonic() - began, cpu.used()["server"] or 0.0
            finally:
                over.set()
        if flooding is not None:
            flooding.result()
    p50, p99 = taken[len(taken) // 2], taken[len(taken) * 99 // 100]
    return [
        (last - first) / seconds,
        len(taken) / MODEST / seconds,
        p50 * 1e3,
        p99 * 1e3,
        used / seconds * 100,
    ]


async def main(options: argparse.Namespace) -> None:
    print(machine_line(machine.describe()), flush=True)
    keys = ("client.publish.messages", "client.publish.bytes", "stream.publish.bytes")
    cases: dict[str, dict[str, object]] = {
        "the nine alone": {},
        "no quota": {},
        "not reached": {f"quotas.{key}": 10**12 for key in keys},
        f"{options.quota:,} messages/s": {"quotas.client.publish.messages": options.quota},
    }
    results = defaultdict(list)
    for _ in range(options.repeat):
        for name, settings in cases.items():
            with tempfile.TemporaryDirectory(prefix="liftbridge-bench-", dir=options.data_dir) as folder:
                async with run(Path(folder).resolve(), options.sync, more=settings) as life:
                    results[name].append(
                        await measure(life.server, options, flooded=name != "the nine alone")
                    )
    head = ["", "the one, messages/s", "each of the nine", "their p50 ms", "p99 ms", "server CPU %"]
    rows = [
        [name, *map(spread, zip(*found, strict=True), (0, 0, 2, 1, 0))] for name, found in results.items()
    ]
    print(table(head, rows))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seconds", type=float, default=5.0, help="of each case (5)")
    parser.add_argument("--quota", type=int, default=5000, help="messages per second (5000)")
    parser.add_argument("--size", type=int, default=256, help="bytes in a value (256)")
    parser.add_argument("--repeat", type=int, default=3)
    parser.add_argument("--sync", default="always", help="the sync policy (always)")
    parser.add_argument("--data-dir", type=Path, default=Path())
    trio.run(main, parser.parse_args())
