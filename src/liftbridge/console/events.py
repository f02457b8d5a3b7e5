"""The events page, which merges the activity stream with the changes that the console has observed."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import anyio
from google.protobuf.message import DecodeError

from liftbridge import client as lc
from liftbridge.admin.reading.activity import OPS
from liftbridge.client import Message
from liftbridge.console.changes import ClusterChangeEvent
from liftbridge.console.search import SearchText
from liftbridge.console.wording import counted, sentence_start
from liftbridge.core.metadata.validation import ACTIVITY_STREAM, RESERVED_NAMES
from liftbridge.proto import api_pb2
from liftbridge.util.printable import printable

KINDS = {
    "streams": frozenset(name for name in OPS.values() if "stream" in name),
    "groups": frozenset(name for name in OPS.values() if "group" in name),
}
"""The activity stream event types in each category of the events page's filter.

The category `servers` is not listed, because its events come from the console's polls of the cluster.
"""
SEARCH_TIMEOUT = 4.0
"""Seconds after which a search returns the events that it has found so far."""


async def events_document(
    client: lc.Client,
    changes: Iterable[ClusterChangeEvent],
    *,
    kind: str,
    search: str,
    before: int | None,
    count: int,
) -> dict[str, object]:
    """Return a page of events, newest first.

    Args:
        kind: a key of `KINDS`, `servers`, or empty for all events.
        search: words that must all occur in an event. Internal streams match only if a word contains `__`.
        before: the activity stream offset at which the previous page ended, or None for the first page.
    """
    matches = partial(_matches, SearchText(search), "__" in search)
    stored: list[dict[str, object]] = []
    missing = ""
    oldest: int | None = None
    if kind != "servers":
        try:
            stored, oldest = await _stored_events(client, KINDS.get(kind), matches, before, count)
        except lc.NotFoundError:
            missing = "The server keeps no activity stream: set activity.stream.enabled in its configuration."
        except lc.PermissionDeniedError as error:
            missing = f"The activity stream cannot be read: {error.message}"
    found = [*stored]
    if kind in ("", "servers"):
        newest_time = float("inf") if before is None else await _time_at(client, before)
        oldest_time = float(str(stored[-1]["time"])) if stored and oldest is not None else 0.0
        seen = (
            _change_document(change) for change in changes if oldest_time <= change.time * 1000 < newest_time
        )
        found += [each for each in seen if matches(each)]
    found.sort(key=lambda each: each["time"], reverse=True)  # type: ignore[arg-type, return-value]
    return {"events": found, "before": oldest, "missing": missing or None}


async def _time_at(client: lc.Client, offset: int) -> float:
    """Return the time in milliseconds at which the event at `offset` was stored."""
    async with client.subscribe(ACTIVITY_STREAM, start=offset, reverse=True) as messages:
        async for message in messages:
            return message.timestamp / 1e6
    return 0.0


async def _stored_events(
    client: lc.Client,
    ops: frozenset[str] | None,
    matches: Callable[[dict[str, object]], bool],
    before: int | None,
    count: int,
) -> tuple[list[dict[str, object]], int | None]:
    """Read a page of the activity stream. Also return the next page's `before` offset, or None at the end."""
    found: list[dict[str, object]] = []
    seen: set[bytes] = set()  # an event may be stored twice
    if before is not None and before <= 0:
        return found, None
    start: lc.StartPosition = "latest" if before is None else before - 1
    reached = before
    with anyio.move_on_after(SEARCH_TIMEOUT):
        async with client.subscribe(ACTIVITY_STREAM, start=start, reverse=True) as messages:
            async for message in messages:
                reached = message.offset
                event = event_of(message)
                if event is None or message.value in seen or (ops is not None and event["kind"] not in ops):
                    continue
                seen.add(message.value)
                if matches(event):
                    found.append(event)
                    if len(found) == count:
                        return found, reached
        return found, None
    return found, reached


def _matches(search: SearchText, with_internal: bool, event: dict[str, object]) -> bool:
    if event["stream"] in RESERVED_NAMES and not with_internal:
        return False
    return search.words_occur_in(str(event["text"]), str(event["kind"]))


def _change_document(change: ClusterChangeEvent) -> dict[str, object]:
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
    """Decode an event, or return None if the message is not a valid activity event."""
    try:
        event = api_pb2.ActivityStreamEvent.FromString(message.value)
    except DecodeError:
        return None
    kind = OPS.get(event.op, f"op-{event.op}")
    details = [value for field, value in event.ListFields() if field.message_type is not None]
    detail: Any = details[0] if details else None
    return {
        "time": message.timestamp / 1e6,
        "kind": kind,
        "text": printable(_text(kind, detail)),  # names may contain Unicode bidi control characters
        "level": "note",
        "stream": getattr(detail, "stream", "") or None,
        "group": getattr(detail, "groupId", "") or None,
        "offset": message.offset,
    }


def _text(kind: str, detail: Any) -> str:
    """Describe an event in a sentence."""
    if detail is None:
        return kind
    match kind:
        case "create-stream":
            return f"Stream {detail.stream} was created with {counted(len(detail.partitions), 'partition')}"
        case "delete-stream":
            return f"Stream {detail.stream} was deleted"
        case "pause-stream":
            return f"{sentence_start(detail.stream, detail.partitions, past=True)} paused"
        case "resume-stream":
            return f"{sentence_start(detail.stream, detail.partitions, past=True)} resumed"
        case "set-stream-readonly":
            state = "read-only" if detail.readonly else "writable"
            return f"{sentence_start(detail.stream, detail.partitions, past=True)} made {state}"
        case "purge-stream":
            offsets = set(detail.beforeOffsets)
            limit = f" before offset {offsets.pop()}" if len(offsets) == 1 else ""
            return f"{sentence_start(detail.stream, detail.partitions, past=True)} purged{limit}"
        case "edit-stream":
            changes = {
                "changed": [name.replace("_", "-") for name in detail.changedSettings],
                "reset": [name.replace("_", "-") for name in detail.resetSettings],
                "added the subjects": detail.addedSubjects,
                "removed the subjects": detail.removedSubjects,
            }
            what = "; ".join(f"{verb} {', '.join(names)}" for verb, names in changes.items() if names)
            return f"Stream {detail.stream} was edited" + (f": {what}" if what else "")
        case "join-consumer-group":
            return f"{detail.consumerId} joined group {detail.groupId} to read {', '.join(detail.streams)}"
        case "leave-consumer-group":
            how = "was removed from" if detail.expired else "left"
            why = " because its session expired" if detail.expired else ""
            return f"{detail.consumerId} {how} group {detail.groupId}{why}"
    values = (f"{field.name}={value}" for field, value in detail.ListFields())
    return f"{kind}: {', '.join(values)}"
