"""Reads and decodes the events of the activity stream."""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, NamedTuple

from liftbridge.admin.deferred import lc
from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.admin.reading.subscriptions import batches
from liftbridge.protocol.names import ACTIVITY_STREAM

if TYPE_CHECKING:
    from liftbridge.client import StartPosition, StopPosition


ACTIVITY_DISABLED = (
    "the server has no activity stream: set activity.stream.enabled in its configuration and start it again"
)
_DEDUPLICATION_WINDOW = 100  # number of recent events
# The names of the API's ActivityStreamOp values. They are repeated here, so that --help needs no protobuf.
OPS = {
    0: "create-stream",
    1: "delete-stream",
    2: "pause-stream",
    3: "resume-stream",
    4: "set-stream-readonly",
    5: "join-consumer-group",
    6: "leave-consumer-group",
    1001: "purge-stream",
    1002: "edit-stream",
}


class ActivityEvent(NamedTuple):
    """One event of the activity stream."""

    offset: int
    timestamp: int
    id: int
    op: str
    """The operation, such as `create-stream`."""
    detail: dict[str, object]
    """The fields of the operation."""


async def events(
    client: lc.Client, start: StartPosition, stop: StopPosition, live: list[lc.Subscription] | None = None
) -> AsyncIterator[list[ActivityEvent]]:
    """Yield batches of events without duplicates. Raises CommandError if there is no activity stream.

    An event may be stored twice in quick succession. Duplicates are detected by content rather than by id,
    because any client that can publish on the subject can use any id.
    """
    seen: deque[bytes] = deque(maxlen=_DEDUPLICATION_WINDOW)
    subscription = client.subscribe(ACTIVITY_STREAM, start=start, stop=stop)
    try:
        async for batch in batches(subscription, [] if live is None else live):
            found = []
            for message in batch:
                event = decode_event(message)
                if event is not None and message.value not in seen:
                    seen.append(message.value)
                    found.append(event)
            yield found
    except lc.StreamDeletedError:
        raise
    except lc.NotFoundError as error:
        raise CommandError(ACTIVITY_DISABLED, ExitStatus.NOT_FOUND) from error


def decode_event(message: lc.Message) -> ActivityEvent | None:
    """Decode an event, or return None if the message is not a valid activity event."""
    from google.protobuf.message import DecodeError

    from liftbridge.proto import api_pb2

    try:
        event = api_pb2.ActivityStreamEvent.FromString(message.value)
    except DecodeError:
        return None
    detail: dict[str, object] = {}
    for described, value in event.ListFields():
        if described.message_type is not None:
            # Include the fields that have their default value, which ListFields omits.
            for entry in described.message_type.fields:
                found = getattr(value, entry.name)
                detail[_snake_case(entry.name)] = found if isinstance(found, (str, int)) else list(found)
    op = OPS.get(event.op, f"op-{event.op}")
    return ActivityEvent(message.offset, message.timestamp, event.id, op, detail)


def _snake_case(name: str) -> str:
    return "".join(f"_{c.lower()}" if c.isupper() else c for c in name)
