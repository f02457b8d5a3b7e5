"""The stored state of the queues in one partition of `__cursors`, and the rules for changing it.

The leader of that partition decides each request and appends the resulting records in one step, and responds
when they are committed. The order of the log is therefore the order of the decisions.

When the leader of a stream's partition loads a queue, it stores a fencing token: its leader epoch and a
random run id. From then on, writes with any other token are refused, so a deposed leader cannot confirm job
results that the new leader does not know about.

Invariants:
- The epoch of a queue never decreases. Epochs are indexes in the metadata log, so this holds even for a later
  stream with the same name.
- Writes are applied exactly once and in order, however often they arrive.
- A copy (`transfer.py`) never replaces the state of a queue that a leader has loaded.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from liftbridge.proto import queue_state_pb2 as pb

MAX_GROUPS = 1000
FENCE = "fence"
_PREFIX = "__queue"

Record = tuple[bytes, bytes]
"""The key and the value of a message. An empty value removes the key."""
Request = pb.StoreRequest
Answer = pb.StoreAnswer


class QueueStateTable:
    """The in-memory table of all queue state that is stored in one partition of `__cursors`."""

    def __init__(self) -> None:
        # The stored parts of each queue's state, keyed by stream, partition, group and part name.
        self._streams: dict[str, dict[int, dict[str, dict[str, bytes]]]] = {}

    def apply(self, records: Iterable[Record]) -> None:
        """Update the table with records that have been appended to the log."""
        for key, value in records:
            stream, partition, group, part = split_key(key)
            partitions = self._streams.setdefault(stream, {})
            groups = partitions.setdefault(partition, {})
            parts = groups.setdefault(group, {})
            if value:
                parts[part] = value
                continue
            parts.pop(part, None)
            if not parts:
                del groups[group]
            if not groups:
                del partitions[partition]
            if not partitions:
                del self._streams[stream]

    def value(self, key: bytes) -> bytes:
        """Return the current value of a key; empty if it has none."""
        stream, partition, group, part = split_key(key)
        return self._parts(pb.Name(stream=stream, partition=partition, group=group)).get(part, b"")

    def fences(self, stream: str = "") -> Iterator[pb.Fence]:
        """Yield the fencing record of each queue of `stream`, or of all streams if none is given."""
        for partitions in [self._streams.get(stream, {})] if stream else self._streams.values():
            for groups in partitions.values():
                yield from (pb.Fence.FromString(parts[FENCE]) for parts in groups.values() if FENCE in parts)

    def removal(self, name: pb.Name) -> list[Record]:
        """Return the records that remove a queue."""
        return [(_key(name, part), b"") for part in self._parts(name)]

    def decide(self, request: Request) -> tuple[Answer, list[Record]]:
        """Handle any request except LIST. Return the response, and the records to commit first."""
        asked = request.fence
        parts = self._parts(asked.name)
        fence = pb.Fence.FromString(parts.get(FENCE, b""))
        if request.kind in (Request.COPY, Request.COPY_MORE):
            return Answer(), self._copy(request, fence)
        if request.kind != Request.READ and fence.epoch > asked.epoch:
            return Answer(outcome=Answer.FENCED), []
        if fence.stream_id != asked.stream_id:
            return (
                self._create(asked)
                if request.kind == Request.CREATE
                else (Answer(outcome=Answer.MISSING), [])
            )
        if request.kind in (Request.WRITE, Request.DELETE):
            return self._write(request, fence)
        answer = Answer(parts=parts, added=asked.name.partition >= fence.partitions)
        if request.kind == Request.READ or fence.run == asked.run:
            return answer, []
        fence.epoch = asked.epoch
        fence.run = asked.run
        fence.number = 0
        return answer, [(_key(asked.name, FENCE), fence.SerializeToString())]

    def _create(self, asked: pb.Fence) -> tuple[Answer, list[Record]]:
        name = asked.name
        partitions = self._streams.get(asked.name.stream, {})
        if len(partitions.get(name.partition, ())) >= MAX_GROUPS:
            return Answer(outcome=Answer.TOO_MANY), []
        fence = pb.Fence()
        fence.CopyFrom(asked)
        for groups in partitions.values():
            other = pb.Fence.FromString(groups.get(name.group, {}).get(FENCE, b""))
            if other.stream_id == asked.stream_id:
                fence.partitions = other.partitions
                break
        records = [*self.removal(name), (_key(name, FENCE), fence.SerializeToString())]
        return Answer(added=name.partition >= fence.partitions), records

    def _copy(self, request: Request, fence: pb.Fence) -> list[Record]:
        asked = request.fence
        stored = self._parts(request.fence.name)
        is_loaded = fence.stream_id == asked.stream_id and fence.run != 0
        is_of_later_stream = fence.stream_id != asked.stream_id and fence.epoch > asked.epoch
        if is_loaded or is_of_later_stream:
            return []
        parts = {} if request.kind == Request.COPY_MORE else dict.fromkeys(stored, b"")
        if request.parts:
            parts |= {**request.parts, FENCE: asked.SerializeToString()}
        return [(_key(asked.name, part), value) for part, value in parts.items() if value != stored.get(part)]

    def _write(self, request: Request, fence: pb.Fence) -> tuple[Answer, list[Record]]:
        asked = request.fence
        if asked.run != fence.run:
            return Answer(outcome=Answer.FENCED), []
        if request.kind == Request.DELETE:
            return Answer(), self.removal(asked.name)
        if asked.number <= fence.number:
            return Answer(), []
        # A gap in the write numbers means that an earlier write was lost in an unclean election.
        if asked.number > fence.number + 1:
            return Answer(outcome=Answer.FENCED), []
        fence.number = asked.number
        stored = self._parts(asked.name)
        changed = {part: value for part, value in request.parts.items() if value != stored.get(part, b"")}
        changed[FENCE] = fence.SerializeToString()
        return Answer(), [(_key(asked.name, part), value) for part, value in changed.items()]

    def _parts(self, name: pb.Name) -> dict[str, bytes]:
        return self._streams.get(name.stream, {}).get(name.partition, {}).get(name.group, {})


def split_key(key: bytes) -> tuple[str, int, str, str]:
    """Split the key of a record into stream, partition, group and part name."""
    _, stream, partition, rest = key.decode().split(",", 3)
    group, _, part = rest.rpartition(",")
    return stream, int(partition), group, part


def _key(name: pb.Name, part: str) -> bytes:
    return f"{_PREFIX},{name.stream},{name.partition},{name.group},{part}".encode()
