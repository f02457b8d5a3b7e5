"""The JSON for the stream list and the stream page, paginated since there may be 100,000 partitions."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterable
from datetime import timedelta
from typing import Any

from liftbridge import client as lc
from liftbridge.admin.streams.contents import messages_of, partition_of, problem_document
from liftbridge.admin.streams.partition_fields import FIELDS, PartitionTableColumn
from liftbridge.admin.streams.readers import publisher_name, sources_text, summary_of
from liftbridge.client import PartitionInfo, StreamDescription, StreamPublisher, StreamSettings
from liftbridge.console.arguments import choices_of, setting_flag
from liftbridge.console.poller import ClusterPoller
from liftbridge.console.responses import ApiError, milliseconds
from liftbridge.console.search import SearchText
from liftbridge.console.snapshot import ClusterSnapshot, StreamSummary, problem_of
from liftbridge.protocol.stream_settings import FORM, SETTINGS, StreamSettingSpec
from liftbridge.util.formatting import duration_text

_ORDERS: dict[str, Callable[[StreamSummary], Any]] = {
    "name": lambda row: row.name,
    "in": lambda row: row.rate_in,
    "out": lambda row: row.rate_out or 0,
    "size": lambda row: row.size or 0,
    "messages": lambda row: row.messages or 0,
    "partitions": lambda row: row.partitions,
    "newest": lambda row: row.newest or 0,
}
ORDERS = tuple(_ORDERS)
MAX_PARTITIONS_PER_REQUEST = 500
"""The maximum number of partitions that `OldestMessageTimeCache` queries in one request.

A stream with more partitions than this gets a request of its own.
"""
_COLUMNS = [field for field in FIELDS if field.page]
# The page that lists a stream's readers waits this multiple of its last request's duration between polls.
_READERS_INTERVAL_FACTOR = 10


def row_document(row: StreamSummary) -> dict[str, object]:
    return {
        "name": row.name,
        "subject": row.subject,
        "internal": row.internal,
        "keyed": bool(row.settings and row.settings.keyed),
        "partitions": row.partitions,
        "messages": row.messages,
        "messages_exact": row.messages_exact,
        "size": row.size,
        "outdated": row.outdated,
        "in": row.known_rate_in,
        "out": row.rate_out,
        "newest": milliseconds(row.newest),
        "retention": retention_text(row.settings),
        "replicas": row.replicas,
        "in_sync": row.in_sync,
        "lagging": row.lagging,
        "offline": row.offline,
        "paused": row.paused,
        "readonly": row.readonly,
        "mirror": row.mirror
        and {"source": row.mirror.source, "stream": row.mirror.stream, "lag": row.mirror_lag},
        "problem": None if row.problem is None else str(row.problem),
    }


def list_document(
    snapshot: ClusterSnapshot,
    *,
    search: str,
    order: str,
    down: bool,
    internal: bool,
    troubled: bool,
    first: int,
    count: int,
) -> dict[str, Any]:
    """Return a page of the stream list.

    Every word of `search` must occur in a stream's name or subject, ignoring case. `order` is one of
    `ORDERS`, `down` sorts in descending order, and `internal` includes the server's internal streams.
    `troubled` leaves out the streams that are available and in sync.
    """
    if order not in _ORDERS:
        raise ApiError(400, f"streams cannot be sorted by {order[:40]!r}; choose one of {', '.join(ORDERS)}")
    text = SearchText(search)
    found = [
        row
        for row in snapshot.streams.values()
        if (internal or not row.internal)
        and (not troubled or row.lagging or row.problem)
        and text.words_occur_in(row.name, row.subject)
    ]
    if order != "name" or down:
        found.sort(key=_ORDERS[order], reverse=down)
    return {
        "found": len(found),
        "all": sum(internal or not row.internal for row in snapshot.streams.values()),
        "first": first,
        "rows": [row_document(row) for row in found[first : first + count]],
    }


class OldestMessageTimeCache:
    """A cache of the time of each displayed stream's oldest message.

    A server must read a log to find such a time. Times are therefore requested only for visible streams, for
    a limited number of partitions at once, and again only after a partition's oldest message has changed.
    """

    def __init__(self, poller: ClusterPoller) -> None:
        self._poller = poller
        self._times: dict[str, tuple[int, int | None]] = {}
        """For each stream, a hash of its partitions' first offsets, and the time of its oldest message."""

    async def add(self, snapshot: ClusterSnapshot, rows: Collection[dict[str, Any]]) -> None:
        """Add the field `oldest` to each stream row. It is None while the time is not known yet."""
        now = {
            name: _log_start_fingerprint(found)
            for name in (str(row["name"]) for row in rows)
            if (found := snapshot.described.get(name)) is not None
        }
        stale: list[str] = []
        partitions = 0
        for name, state in now.items():
            if self._times.get(name, (None,))[0] != state:
                partitions += len(snapshot.described[name].partitions)
                if stale and partitions > MAX_PARTITIONS_PER_REQUEST:
                    break
                stale.append(name)
        if stale and self._poller.late is None:
            await self._ask(stale)
        for row in rows:
            row["oldest"] = milliseconds(self._times.get(str(row["name"]), (0, None))[1])

    async def _ask(self, names: list[str]) -> None:
        try:
            found = await self._poller.client.cluster.streams(names)
        except lc.LiftbridgeError:
            return  # the next poll reports the error
        known = {} if self._poller.snapshot is None else self._poller.snapshot.streams
        self._times = {name: each for name, each in self._times.items() if name in known}
        for name, stream in found.items():
            times = [each.oldest_time for each in stream.partitions.values()]
            self._times[name] = _log_start_fingerprint(stream), min(filter(None, times), default=None)


def _log_start_fingerprint(stream: StreamDescription) -> int:
    """Return a hash that changes whenever the oldest message of any partition changes."""
    return hash(
        tuple(
            (number, each.stream_id, each.first_offset, each.stored == 0)
            for number, each in stream.partitions.items()
        )
    )


def partition_documents(
    snapshot: ClusterSnapshot, name: str, *, troubled: bool, first: int, count: int
) -> dict[str, object]:
    """Return a page of a stream's partitions; with `troubled`, only unhealthy, paused or read-only ones."""
    info = snapshot.metadata.streams[name]
    every = [info.partitions[number] for number in sorted(info.partitions)]
    if troubled:
        every = [each for each in every if _needs_attention(snapshot, name, each)]
    rows = [_partition_document(snapshot, name, each) for each in every[first : first + count]]
    columns = [{"title": field.page, "kind": field.kind} for field in _columns(snapshot, name)]
    return {"found": len(every), "first": first, "columns": columns, "rows": rows}


def _columns(snapshot: ClusterSnapshot, name: str) -> list[PartitionTableColumn]:
    is_mirror = snapshot.metadata.streams[name].mirror is not None
    return [field for field in _COLUMNS if is_mirror or field.name != "mirror_lag"]


def _needs_attention(snapshot: ClusterSnapshot, name: str, partition: PartitionInfo) -> bool:
    lacking = len(partition.isr) < len(partition.replicas)
    problem = problem_of(partition, snapshot.contents(name, partition.id))
    return lacking or partition.paused or partition.readonly or problem is not None


def _partition_document(snapshot: ClusterSnapshot, name: str, partition: PartitionInfo) -> dict[str, object]:
    contents = snapshot.contents(name, partition.id)
    problem = problem_of(partition, contents)
    told = contents.next_offset >= 0
    key = name, partition.id
    shown = partition_of(partition, {key: contents}, key)
    return {
        "id": partition.id,
        "leader": partition.leader or None,
        "replicas": list(partition.replicas),
        "in_sync": list(partition.isr),
        "paused": partition.paused,
        "readonly": partition.readonly,
        "first": contents.first_offset if told else None,
        "next": contents.next_offset if told else partition.newest_offset + 1,
        **messages_of(contents, contents.stored)._asdict(),
        "cells": [field.get(shown) for field in _columns(snapshot, name)],
        "in": snapshot.rates.get(key, 0.0),
        "newest": milliseconds(contents.newest_time or contents.last_received),
        "problem": None if problem is None else problem_document(problem),
    }


# -- settings ------------------------------------------------------------------------------------------


def form_documents() -> list[dict[str, object]]:
    """Describe the fields of the stream settings form."""
    return [
        SETTINGS[name]._asdict() | {"name": name, "choices": list(choices_of(SETTINGS[name]).items())}
        for name in FORM
    ]


def settings_documents(settings: StreamSettings | None) -> list[dict[str, object]]:
    """Return a stream's effective settings, starting with those that the settings form offers."""
    if settings is None:
        return []
    return [
        _setting_document(SETTINGS[name], getattr(settings, name)) | {"own": name in settings.own}
        for name in dict.fromkeys((*FORM, *SETTINGS))
        if getattr(settings, name) is not None
    ]


def _setting_document(setting: StreamSettingSpec, value: Any) -> dict[str, object]:
    """Describe a setting, with its value both in command-line syntax and as display text."""
    if isinstance(value, timedelta):
        text = duration_text(value)
    elif isinstance(value, bool):
        text = "yes" if value else "no"
    else:
        text = size_text(value) if setting.kind == "size" else str(value)
    return {
        "name": setting.name,
        "label": setting.label,
        "value": text,
        "text": setting.zero if text in ("0", "0s") else choices_of(setting).get(text, text),
        "flag": " ".join(filter(None, setting_flag(setting.name, text))) if setting.help else "",
    }


def retention_text(settings: StreamSettings | None) -> str | None:
    """Summarise a stream's retention in a few words, or return None if its settings are unknown."""
    if settings is None:
        return None
    parts = list(_limits(settings))
    return ", ".join(parts) or ("newest of each key" if settings.compact_enabled else "everything")


def _limits(settings: StreamSettings) -> Iterable[str]:
    if settings.retention_max_age:
        yield duration_text(settings.retention_max_age)
    if settings.retention_max_bytes:
        yield size_text(settings.retention_max_bytes)
    if settings.retention_max_messages:
        yield f"{settings.retention_max_messages:,} messages"


def size_text(value: int) -> str:
    """Format a size exactly, in the unit that needs the fewest digits, such as `512MiB` or `10GB`."""
    forms = [str(value)]
    for base, suffix in ((1024, "iB"), (1000, "B")):
        for power, letter in enumerate("KMGT", 1):
            if value and value % base**power == 0:
                forms.append(f"{value // base**power}{letter}{suffix}")
    return min(forms, key=lambda form: sum(each.isdigit() for each in form))


async def readers_document(client: lc.Client, stream: str, first: int, count: int) -> dict[str, object]:
    """Return a page of a stream's readers, its fastest publishers, and why either may be incomplete."""
    begun = time.monotonic()
    found = await client.cluster.readers(stream)
    readers = summary_of(found)
    return {
        "found": len(readers),
        "first": first,
        "rows": [each._asdict() for each in readers[first : first + count]],
        "incomplete": found.incomplete,
        "publishers": {
            "found": len(found.publishers),
            "rows": [_publisher_document(each) for each in found.publishers[:count]],
            "sources": found.sources and sources_text(found.sources),
            "incomplete": found.publishers_incomplete,
        },
        "interval": (time.monotonic() - begun) * _READERS_INTERVAL_FACTOR * 1000,
    }


def _publisher_document(publisher: StreamPublisher) -> dict[str, object]:
    return {
        "name": publisher_name(publisher),
        "details": ", ".join(filter(None, (f"on {publisher.broker}", publisher.agent.partition(" ")[0]))),
        "in": publisher.messages_per_second,
        "bytes_in": publisher.bytes_per_second,
    }
