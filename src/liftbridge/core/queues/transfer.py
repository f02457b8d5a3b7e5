"""Transfers the stored state of a queue to a copy of its stream, for restores and mirrors.

The parts are copied unchanged, except for references to the original cluster: workers, leader epochs and
stream UUIDs. Jobs that were in progress become ready again, and keep their failure counts.

Invariant: a copied queue never treats an offset as read unless its partition received that offset
from the original.

Tests: tests/cli/transfer/test_cli_backup_state.py.
"""

from __future__ import annotations

from collections.abc import Mapping

from liftbridge.core.queues.stored import HEAD, WORKERS
from liftbridge.core.queues.table import FENCE, Request
from liftbridge.proto import backup_pb2
from liftbridge.proto import queue_state_pb2 as pb

# When a queue is loaded, it rereads all messages whose leader epoch is above its stored `log_epoch`. The
# epochs of a copied stream are unrelated to the original's, so an export disables that check with this value.
_ANY_EPOCH = 2**64 - 1


def read_request(name: pb.Name, stream_id: bytes) -> Request:
    """Build the request that reads a queue's stored state without fencing its current leader."""
    return Request(kind=Request.READ, fence=pb.Fence(name=name, stream_id=stream_id))


def is_copy(parts: Mapping[str, bytes]) -> bool:
    """Return whether this stored state was restored or mirrored, and no leader has loaded it since."""
    return FENCE in parts and not pb.Fence.FromString(parts[FENCE]).run


def exported(parts: Mapping[str, bytes], dead_stream_id: bytes) -> backup_pb2.Queue | None:
    """Convert the stored parts of a queue for export. Returns None if the queue has stored nothing yet.

    `dead_stream_id` is the UUID of the current dead-letter stream, or empty if there is none.
    """
    if HEAD not in parts:
        return None
    head = pb.Head.FromString(parts[HEAD])
    fence = pb.Fence.FromString(parts[FENCE])
    has_letters = bool(dead_stream_id) and head.dead_stream_id == dead_stream_id
    head.ClearField("started")
    head.log_epoch = _ANY_EPOCH
    head.origin = head.origin or fence.stream_id
    queue = backup_pb2.Queue(
        parts={name: part for name, part in parts.items() if name not in (FENCE, WORKERS)},
        partitions=fence.partitions,
        reach=max(head.next, sum(head.ahead)),
        has_letters=has_letters,
        ordered=head.ordered,
        letters_end=head.dead_until if has_letters else 0,
    )
    if head.HasField("copied_end"):
        queue.reach = min(queue.reach, head.copied_end)
    queue.parts[HEAD] = head.SerializeToString()
    return queue


def limit(queue: backup_pb2.Queue, end: int) -> None:
    """Mark an exported queue so that, when it is loaded, it treats the offsets from `end` on as unread."""
    if queue.reach > end:
        head = pb.Head.FromString(queue.parts[HEAD])
        head.copied_end = queue.reach = end
        queue.parts[HEAD] = head.SerializeToString()


def copy_request(fence: pb.Fence, queue: backup_pb2.Queue, dead_stream_id: bytes) -> Request:
    """Build the request that stores an exported queue, or deletes the stored one if the export is empty."""
    kind = Request.COPY_MORE if queue.continues else Request.COPY
    request = Request(kind=kind, fence=fence, parts=queue.parts)
    request.fence.partitions = queue.partitions
    if HEAD in queue.parts and queue.has_letters and dead_stream_id:
        head = pb.Head.FromString(queue.parts[HEAD])
        head.dead_stream_id = dead_stream_id
        request.parts[HEAD] = head.SerializeToString()
    return request
