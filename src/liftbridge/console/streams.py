"""The list of streams, and one stream with its partitions and settings. Both are cut into pages here, because
a cluster may have 100,000 partitions.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from datetime import timedelta
from typing import Any

from liftbridge import client as lc
from liftbridge.cli.streams.contents import partition_of, problem_document
from liftbridge.cli.streams.partition_fields import FIELDS, Field
from liftbridge.cli.streams.settings import duration_text
from liftbridge.client import PartitionInfo, StreamDescription, StreamSettings
from liftbridge.console.answers import RefusedError, milliseconds
from liftbridge.console.arguments import choices_of, setting_flag
from liftbridge.console.snapshot import Snapshot, StreamSummary, problem_of
from liftbridge.console.watch import Watch
from liftbridge.protocol.stream_settings import FORM, SETTINGS, Setting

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
MOST_PARTITIONS = 500
"""In a question of `Oldest`, unless a single stream has more. The page asks again soon, for the next ones."""
_COLUMNS = [field for field in FIELDS if field.page]


def row_document(row: StreamSummary) -> dict[str, object]:
    return {
        "name": row.name,
        "subject": row.subject,
        "internal": row.internal,
        "partitions": row.partitions,
        "messages": row.messages,
        "size": row.size,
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
    snapshot: Snapshot, *, search: str, order: str, down: bool, internal: bool, first: int, count: int
) -> dict[str, Any]:
    """A part of the list.

    Args:
        snapshot: what was seen last.
        search: words that all have to be in the name or the subject, in any case.
        order: one of `ORDERS`.
        down: the greatest first.
        internal: the server's own streams, too.
        first, count: which rows.
    """
    if order not in _ORDERS:
        raise RefusedError(400, f"streams have no order {order[:40]!r}; there are {', '.join(ORDERS)}")
    words = search.lower().split()
    found = [
        row
        for row in snapshot.streams.values()
        if (internal or not row.internal)
        and all(word in f"{row.name}\n{row.subject}".lower() for word in words)
    ]
    if order != "name" or down:
        found.sort(key=_ORDERS[order], reverse=down)
    return {
        "found": len(found),
        "all": sum(internal or not row.internal for row in snapshot.streams.values()),
        "first": first,
        "rows": [row_document(row) for row in found[first : first + count]],
    }


class Oldest:
    """When the oldest messages of streams were stored, for the streams that a page shows.

    A server has to read a log for each of these times. So it is asked only for what somebody looks at, for
    some partitions at a time, and again only after a partition has lost its oldest message.
    """

    def __init__(self, watch: Watch) -> None:
        self._watch = watch
        self._times: dict[str, tuple[int, int | None]] = {}
        """For each stream which messages were the oldest, and when the first of them was stored."""

    async def add(self, snapshot: Snapshot, rows: Collection[dict[str, Any]]) -> None:
        """Add the time to the documents of streams; None where it is not known yet."""
        now = {
            name: _state(found)
            for name in (str(row["name"]) for row in rows)
            if (found := snapshot.described.get(name)) is not None
        }
        wanted: list[str] = []
        partitions = 0
        for name, state in now.items():
            if self._times.get(name, (None,))[0] != state:
                partitions += len(snapshot.described[name].partitions)
                if wanted and partitions > MOST_PARTITIONS:
                    break
                wanted.append(name)
        if wanted and self._watch.fault is None:
            await self._ask(wanted)
        for row in rows:
            row["oldest"] = milliseconds(self._times.get(str(row["name"]), (0, None))[1])

    async def _ask(self, names: list[str]) -> None:
        try:
            found = await self._watch.client.cluster.streams(names)
        except lc.LiftbridgeError:
            return  # the next look at the cluster says why
        known = {} if self._watch.snapshot is None else self._watch.snapshot.streams
        self._times = {name: each for name, each in self._times.items() if name in known}
        for name, stream in found.items():
            times = [each.oldest_time for each in stream.partitions.values()]
            self._times[name] = _state(stream), min(filter(None, times), default=None)


def _state(stream: StreamDescription) -> int:
    """The same for as long as all partitions keep their oldest message."""
    return hash(
        tuple(
            (number, each.stream_id, each.first_offset, each.stored == 0)
            for number, each in stream.partitions.items()
        )
    )


def partition_documents(
    snapshot: Snapshot, name: str, *, troubled: bool, first: int, count: int
) -> dict[str, object]:
    """Some partitions of a stream; with `troubled` only those with something special."""
    info = snapshot.metadata.streams[name]
    every = [info.partitions[number] for number in sorted(info.partitions)]
    if troubled:
        every = [each for each in every if _special(snapshot, name, each)]
    rows = [_partition_document(snapshot, name, each) for each in every[first : first + count]]
    columns = [{"title": field.page, "kind": field.kind} for field in _columns(snapshot, name)]
    return {"found": len(every), "first": first, "columns": columns, "rows": rows}


def _columns(snapshot: Snapshot, name: str) -> list[Field]:
    is_mirror = snapshot.metadata.streams[name].mirror is not None
    return [field for field in _COLUMNS if is_mirror or field.name != "mirror_lag"]


def _special(snapshot: Snapshot, name: str, partition: PartitionInfo) -> bool:
    lacking = len(partition.isr) < len(partition.replicas)
    problem = problem_of(partition, snapshot.contents(name, partition.id))
    return lacking or partition.paused or partition.readonly or problem is not None


def _partition_document(snapshot: Snapshot, name: str, partition: PartitionInfo) -> dict[str, object]:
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
        "messages": contents.stored,
        "cells": [field.get(shown) for field in _columns(snapshot, name)],
        "in": snapshot.rates.get(key, 0.0),
        "newest": milliseconds(contents.newest_time or contents.last_received),
        "problem": None if problem is None else problem_document(problem),
    }


# -- settings ------------------------------------------------------------------------------------------


def form_documents() -> list[dict[str, object]]:
    """The settings that the form of a stream has, and how it asks for them."""
    return [
        SETTINGS[name]._asdict() | {"name": name, "choices": list(choices_of(SETTINGS[name]).items())}
        for name in FORM
    ]


def settings_documents(settings: StreamSettings | None) -> list[dict[str, object]]:
    """The settings in effect: those that the form has come first."""
    if settings is None:
        return []
    return [
        _setting_document(SETTINGS[name], getattr(settings, name)) | {"own": name in settings.own}
        for name in dict.fromkeys((*FORM, *SETTINGS))
        if getattr(settings, name) is not None
    ]


def _setting_document(setting: Setting, value: Any) -> dict[str, object]:
    """A setting with its value, as the command line takes it and as people read it."""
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
    """What a stream keeps, in a few words; None if that is not known."""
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
    """A size such as `512MiB` or `10GB`, exact to the byte."""
    forms = [str(value)]
    for base, suffix in ((1024, "iB"), (1000, "B")):
        for power, letter in enumerate("KMGT", 1):
            if value and value % base**power == 0:
                forms.append(f"{value // base**power}{letter}{suffix}")
    return min(forms, key=lambda form: sum(each.isdigit() for each in form))
