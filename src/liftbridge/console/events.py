"""What has happened: the activity stream, and what the console has seen itself (`changes`), by time."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Any

import anyio
from google.protobuf.message import DecodeError

from liftbridge import client as lc
from liftbridge.client import Message
from liftbridge.console.changes import Change
from liftbridge.console.findings import counted, subject
from liftbridge.core.metadata.validation import ACTIVITY_STREAM, RESERVED_NAMES
from liftbridge.proto import api_pb2
from liftbridge.util.printable import printable

KINDS = {
    "streams": frozenset(
        ("create-stream", "delete-stream", "pause-stream", "resume-stream", "set-stream-readonly")
    ),
    "groups": frozenset(("join-consumer-group", "leave-consumer-group")),
}
"""Groups of events that can be chosen. `servers` are those that the console has seen."""
SECONDS = 4.0
"""For a search; the page has what was found until then."""
_OPS = {number: name.lower().replace("_", "-") for name, number in api_pb2.ActivityStreamOp.items()}


async def page(
    client: lc.Client, changes: Iterable[Change], *, kind: str, search: str, before: int | None, count: int
) -> dict[str, object]:
    """Some events, the newest first.

    Args:
        client: reads the activity stream.
        changes: what the console has seen.
        kind: one of `KINDS`, `servers`, or empty for all.
        search: words that all have to be in the text. Only with `__` in it, streams of the server are found.
        before: offset in the activity stream behind the page before; None for the newest events.
        count: events of a page.
    """
    words = search.lower().split()
    stored: list[dict[str, object]] = []
    missing = ""
    oldest: int | None = None
    if kind != "servers":
        try:
            stored, oldest = await _stored(client, KINDS.get(kind), words, before, count)
        except lc.NotFoundError:
            missing = "The server keeps no activity stream: set activity.stream.enabled in its configuration."
        except lc.PermissionDeniedError as error:
            missing = f"The activity stream cannot be read: {error.message}"
    found = [*stored]
    if kind in ("", "servers"):
        newest_time = float("inf") if before is None else await _time_at(client, before)
        oldest_time = float(str(stored[-1]["time"])) if stored and oldest is not None else 0.0
        seen = (_seen(change) for change in changes if oldest_time <= change.time * 1000 < newest_time)
        found += [each for each in seen if _has(each, words)]
    found.sort(key=lambda each: each["time"], reverse=True)  # type: ignore[arg-type, return-value]
    return {"events": found, "before": oldest, "missing": missing or None}


async def _time_at(client: lc.Client, offset: int) -> float:
    """When the event at an offset was stored."""
    async with client.subscribe(ACTIVITY_STREAM, start=offset, reverse=True) as messages:
        async for message in messages:
            return message.timestamp / 1e6
    return 0.0


async def _stored(
    client: lc.Client, ops: frozenset[str] | None, words: list[str], before: int | None, count: int
) -> tuple[list[dict[str, object]], int | None]:
    """Events of the activity stream, and the offset where the next page begins; None at its end."""
    found: list[dict[str, object]] = []
    seen: set[bytes] = set()  # an event may be stored twice
    if before is not None and before <= 0:
        return found, None
    start: lc.StartPosition = "latest" if before is None else before - 1
    reached = before
    with anyio.move_on_after(SECONDS):
        async with client.subscribe(ACTIVITY_STREAM, start=start, reverse=True) as messages:
            async for message in messages:
                reached = message.offset
                event = event_of(message)
                if event is None or message.value in seen or (ops is not None and event["kind"] not in ops):
                    continue
                seen.add(message.value)
                if _has(event, words):
                    found.append(event)
                    if len(found) == count:
                        return found, reached
        return found, None
    return found, reached


def _has(event: dict[str, object], words: Collection[str]) -> bool:
    if event["stream"] in RESERVED_NAMES and not any("__" in word for word in words):
        return False
    text = f"{event['text']}\n{event['kind']}".lower()
    return all(word in text for word in words)


def _seen(change: Change) -> dict[str, object]:
    return {
        "time": change.time * 1000,
        "kind": change.kind,
        "text": change.text,
        "level": change.level,
        "stream": change.stream or None,
        "server": change.server or None,
        "seen": True,
    }


def event_of(message: Message) -> dict[str, object] | None:
    """An event of the activity stream; None for a message that is none, as others may publish there."""
    try:
        event = api_pb2.ActivityStreamEvent.FromString(message.value)
    except DecodeError:
        return None
    kind = _OPS.get(event.op, f"op-{event.op}")
    details = [value for field, value in event.ListFields() if field.message_type is not None]
    detail: Any = details[0] if details else None
    return {
        "time": message.timestamp / 1e6,
        "kind": kind,
        "text": printable(_text(kind, detail)),  # a name may turn the words around it
        "level": "note",
        "stream": getattr(detail, "stream", "") or None,
        "group": getattr(detail, "groupId", "") or None,
        "offset": message.offset,
    }


def _text(kind: str, detail: Any) -> str:
    """An event in a sentence."""
    if detail is None:
        return kind
    match kind:
        case "create-stream":
            return f"Stream {detail.stream} was created with {counted(len(detail.partitions), 'partition')}"
        case "delete-stream":
            return f"Stream {detail.stream} was deleted"
        case "pause-stream":
            return f"{subject(detail.stream, detail.partitions, past=True)} paused"
        case "resume-stream":
            return f"{subject(detail.stream, detail.partitions, past=True)} resumed"
        case "set-stream-readonly":
            state = "read-only" if detail.readonly else "writable"
            return f"{subject(detail.stream, detail.partitions, past=True)} made {state}"
        case "join-consumer-group":
            return f"{detail.consumerId} joined group {detail.groupId} to read {', '.join(detail.streams)}"
        case "leave-consumer-group":
            how = "was removed from" if detail.expired else "left"
            why = ", as it was not heard of" if detail.expired else ""
            return f"{detail.consumerId} {how} group {detail.groupId}{why}"
    values = (f"{field.name}={value}" for field, value in detail.ListFields())
    return f"{kind}: {', '.join(values)}"
