"""A model of one NATS server.

It has wildcards, queue groups, headers, `echo` and the status "no responders", but no clustering, logins or
limits for slow consumers. It reports that it has no leaf nodes.

Invariant: a command that the model lacks fails the run, and is never ignored.
"""

from __future__ import annotations

import json
import math
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, ClassVar

import trio

from virtual_cluster.network import PORTS
from virtual_cluster.world import CURRENT, Process, world


def subject_matches(pattern: list[bytes], subject: list[bytes]) -> bool:
    if pattern[-1] == b">":
        pattern, fits = pattern[:-1], len(subject) >= len(pattern)
    else:
        fits = len(subject) == len(pattern)
    return fits and all(wanted in (b"*", token) for wanted, token in zip(pattern, subject, strict=False))


@dataclass(eq=False)
class NatsClient:
    output: trio.MemorySendChannel
    options: dict[str, Any] = field(default_factory=dict)
    subscriptions: dict[bytes, tuple[list[bytes], bytes]] = field(default_factory=dict)  # pattern and queue

    def deliver(self, subject: bytes, sid: bytes, reply: list[bytes], header_size: int, body: bytes) -> None:
        sizes = b"%d %d" % (header_size, len(body)) if header_size else b"%d" % len(body)
        line = b" ".join([b"HMSG" if header_size else b"MSG", subject, sid, *reply, sizes])
        self.output.send_nowait(line + b"\r\n" + body + b"\r\n")


class Nats:
    """The server, which listens while `run` runs."""

    INFO: ClassVar = {
        "server_id": "VIRTUAL",
        "server_name": "nats",
        "version": "2.15.1",
        "max_payload": 1 << 20,
    }
    NO_RESPONDERS = b"NATS/1.0 503\r\n\r\n"

    def __init__(self, name: str) -> None:
        self._name = name
        self._clients: list[NatsClient] = []

    async def run(self) -> None:
        CURRENT.set(Process(self._name))
        await trio.serve_listeners(self._serve, [world.network.listen(PORTS[self._name])])

    async def _serve(self, stream: trio.SocketStream) -> None:
        output, queued = trio.open_memory_channel(math.inf)
        self._clients.append(client := NatsClient(output))
        output.send_nowait(b"INFO %s\r\n" % json.dumps({**self.INFO, "proto": 1, "headers": True}).encode())

        async def write() -> None:
            with suppress(trio.BrokenResourceError):
                async for data in queued:
                    await stream.send_all(data)

        async with trio.open_nursery() as tasks:
            tasks.start_soon(write)
            buffer = bytearray()
            with suppress(trio.BrokenResourceError):
                async for data in stream:
                    buffer += data
                    while used := self._command(client, buffer):
                        del buffer[:used]
            self._clients.remove(client)
            tasks.cancel_scope.cancel()

    def _command(self, client: NatsClient, buffer: bytearray) -> int:
        """Run the first command in the buffer. Return its length, or 0 if it is incomplete."""
        if (end := buffer.find(b"\r\n")) < 0:
            return 0
        verb, *words = bytes(buffer[:end]).split()
        if verb in (b"PUB", b"HPUB"):
            start, end = end + 2, end + 2 + int(words.pop())
            if len(buffer) < end + 2:
                return 0
            header_size = int(words.pop()) if verb == b"HPUB" else 0
            self._publish(client, words[0], words[1:], header_size, bytes(buffer[start:end]))
        elif verb == b"SUB":
            client.subscriptions[words[-1]] = words[0].split(b"."), b"".join(words[1:-1])
        elif verb == b"UNSUB" and len(words) == 1:
            client.subscriptions.pop(words[0], None)
        elif verb == b"CONNECT":
            client.options = json.loads(buffer[len(verb) : end])
        elif verb == b"PING":
            client.output.send_nowait(b"PONG\r\n")
        elif verb != b"PONG":
            raise NotImplementedError(f"the model of NATS lacks {bytes(buffer[:end])!r}")
        return end + 2

    def _publish(
        self, sender: NatsClient, subject: bytes, reply: list[bytes], headers: int, body: bytes
    ) -> None:
        if subject == b"$SYS.REQ.ACCOUNT.PING.STATZ":
            subject, reply, body = reply[0], [], b'{"data":{"account_statz":[{"leafnodes":0}]}}'
        groups: dict[object, list[tuple[NatsClient, bytes]]] = {}
        tokens = subject.split(b".")
        for client in self._clients:
            if client is not sender or sender.options.get("echo", True):
                for sid, (pattern, queue) in client.subscriptions.items():
                    if subject_matches(pattern, tokens):
                        groups.setdefault(queue or (client, sid), []).append((client, sid))
        for members in groups.values():
            client, sid = world.delays.choice(members)
            client.deliver(subject, sid, reply, headers, body)
        if not groups and reply and sender.options.get("no_responders"):
            for sid, (pattern, _) in sender.subscriptions.items():
                if subject_matches(pattern, reply[0].split(b".")):
                    sender.deliver(reply[0], sid, [], len(self.NO_RESPONDERS), self.NO_RESPONDERS)
                    break
