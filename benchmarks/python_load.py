"""Load from our Python client on asyncio, with the interface of `go_load/main.go`.

With `--secrets`, the client uses TLS and signs in with a token.
"""

from __future__ import annotations

import argparse
import asyncio
import ssl
import sys
import time
from contextlib import AsyncExitStack
from pathlib import Path

from liftbridge.client import AckPolicy, Client, connect

WINDOW = 1000


class LiftbridgeLoad:
    def __init__(self, client: Client, replicas: int) -> None:
        self._client, self._replicas = client, replicas
        self._policy = AckPolicy.ALL if replicas > 1 else AckPolicy.LEADER

    async def create(self, stream: str) -> None:
        await self._client.create_stream(stream, replication_factor=self._replicas)

    async def wait(self, streams: list[str], value: bytes) -> None:
        for stream in streams:
            await self._client.publish(stream, value, ack_policy=self._policy)

    async def pipeline(self, streams: list[str], value: bytes) -> None:
        (stream,) = set(streams)
        async with self._client.publisher(stream, ack_policy=self._policy, max_in_flight=WINDOW) as publisher:
            for _ in streams:
                await publisher.send(value)

    async def replay(self, streams: list[str], _: bytes) -> None:
        async with self._client.subscribe(streams[0], start="earliest", stop=len(streams) - 1) as messages:
            async for _message in messages:
                pass


async def _connect(options: argparse.Namespace, stack: AsyncExitStack) -> LiftbridgeLoad:
    tls, token = None, None
    if secrets := options.secrets:
        tls = ssl.create_default_context(cafile=secrets / "ca.pem")
        token = (secrets / "token").read_text().strip()
    client = await stack.enter_async_context(connect(options.address, tls=tls, token=token))
    return LiftbridgeLoad(client, options.replicas)


async def main(options: argparse.Namespace) -> None:
    each, value = options.messages // options.clients, bytes(options.size)
    names = [f"s{number % options.streams}" for number in range(each + options.clients)]
    async with AsyncExitStack() as stack:
        loads = [await _connect(options, stack) for _ in range(options.clients)]
        for number in range(options.streams):
            await loads[0].create(f"s{number}")
        if options.mode == "replay":
            await loads[0].pipeline(names[:each], value)
        else:  # connections and routes are set up on demand
            for load in loads:
                await load.wait(sorted(set(names)), value)
        print("ready", flush=True)
        while await asyncio.to_thread(sys.stdin.readline):
            runs = [
                getattr(load, options.mode)(names[first:][:each], value) for first, load in enumerate(loads)
            ]
            start = time.perf_counter()
            await asyncio.gather(*runs)
            print(each * len(loads) / (time.perf_counter() - start), each * len(loads), flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    for name in ("address", "mode"):
        parser.add_argument(f"--{name}", required=True)
    for name in ("clients", "streams", "messages", "size", "replicas"):
        parser.add_argument(f"--{name}", type=int, required=True)
    parser.add_argument("--secrets", type=Path)
    asyncio.run(main(parser.parse_args()))
