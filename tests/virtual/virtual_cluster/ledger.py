"""Publishes distinct messages to the stream, and records what its readers may and must get.

Invariant: it knows only what clients were told and what is in the segment files.
"""

from __future__ import annotations

import itertools
import re
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import trio

from liftbridge.log import layout
from liftbridge.proto import api_pb2
from virtual_cluster import raw_rpc
from virtual_cluster.calls import TIMEOUT, send
from virtual_cluster.raw_rpc import CallEndedError
from virtual_cluster.steps import STREAM
from virtual_cluster.world import world

VALUE_BYTES = 200
REPLACED_KEY = b"replaced"


@dataclass(frozen=True, order=True)
class Message:
    offset: int
    value: bytes


class Ledger:
    """The messages of the stream.

    Attributes:
        acked: the messages that were acked with the policy ALL, and when.
        unanswered: the values of messages that may or may not be committed.
        removable: the messages that retention or compaction may have removed.
        purged: the messages that were purged or erased.
    """

    def __init__(self) -> None:
        self.acked: dict[Message, float] = {}
        self.unanswered: set[bytes] = set()
        self.removable: set[Message] = set()
        self.purged: set[Message] = set()
        self._numbers = itertools.count()

    @property
    def required(self) -> set[Message]:
        return self.acked.keys() - self.removable - self.purged

    def _request(self, prefix: bytes = b"m") -> dict[str, bytes]:
        name = b"%s%03d " % (prefix, next(self._numbers))
        return {"key": name, "value": name.ljust(VALUE_BYTES, b".")}

    async def publish(self, server: str, count: int, *, replacing: bool = False) -> list[Message]:
        """Publish messages, each in its own batch. With `replacing`, every other one has `REPLACED_KEY`."""
        requests = [{"stream": STREAM, "ackPolicy": api_pb2.ALL} | self._request() for _ in range(count)]
        for request in requests[::2] if replacing else ():
            request["key"] = REPLACED_KEY
        published = []
        with trio.fail_after(TIMEOUT):
            async with raw_rpc.open_call(server, "PublishAsync", **requests[0]) as call:
                for request in requests:
                    if published:
                        await call.send(**request)
                    response = await call.receive()
                    assert not response.HasField("asyncError"), response
                    published.append(self._note_ack(response.ack.offset, request["value"]))
        return published

    async def try_publish(self, server: str) -> bool:
        """Publish one message, and return whether it was acked within two seconds."""
        request = self._request()
        self.unanswered.add(request["value"])
        with trio.move_on_after(3), suppress(CallEndedError, ConnectionError):
            self._note_ack((await send(server, timeout=2, **request)).offset, request["value"])
            self.unanswered.remove(request["value"])
            return True
        return False

    async def publish_uncommitted(self, server: str, count: int) -> None:
        """Store messages on a leader that is cut off from its followers."""
        for _ in range(count):
            await send(server, ackPolicy=api_pb2.NONE, **self._request(b"uncommitted"))
            await trio.sleep(0.02)  # no ack tells when the message is stored

    def _note_ack(self, offset: int, value: bytes) -> Message:
        self.acked[message := Message(offset, value)] = world.now()
        return message


def intact_messages(log: Path) -> set[Message]:
    """Return the messages of a log whose batch and segment header are intact, whatever lies between them."""
    found = set()
    for path in log.glob("*.log"):
        content = path.read_bytes()
        try:
            layout.parse_header_block(content[: layout.HEADER_BLOCK])
        except layout.LogFormatError:
            continue
        for match in re.finditer(re.escape(layout.BATCH_MAGIC), content):
            with suppress(layout.LogFormatError):
                header = layout.parse_batch_header(content[match.start() :][: layout.BATCH_HEADER])
                layout.check_batch_header(header)  # the checksum does not cover the length
                layout.check_checksum(batch := content[match.start() :][: header.length])
                records = layout.parse_records(header, batch[layout.BATCH_HEADER :])
                found.update(Message(record.offset, record.value) for record in records)
    return found


def offsets_of(messages: set[Message]) -> str:
    """Return the offsets as ranges, such as "3-7, 9"."""
    offsets = sorted({message.offset for message in messages})
    groups = itertools.groupby(enumerate(offsets), lambda pair: pair[1] - pair[0])
    ranges = ([offset for _, offset in group] for _, group in groups)
    return ", ".join(f"{each[0]}-{each[-1]}" if each[1:] else str(each[0]) for each in ranges)
