"""Takes a snapshot of the cluster, which all pages and all browsers share.

The original server reports less information, and an authorization policy may deny some calls. Unavailable
values are None, and `missing` gives the reasons.

Invariant: a count does not fall because a leader is silent, since that would look like a loss. Such a
partition keeps the contents that were last reported, and is marked as outdated.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import anyio

from liftbridge import client as lc
from liftbridge.admin.streams.contents import messages_of, sum_messages
from liftbridge.client import (
    ClusterStatus,
    Metadata,
    MirrorInfo,
    PartitionContents,
    PartitionInfo,
    Problem,
    StreamDescription,
    StreamInfo,
    StreamSettings,
)
from liftbridge.core.metadata.validation import RESERVED_NAMES
from liftbridge.protocol.conditions import StatusCondition

NO_LEADER = Problem(StatusCondition.NO_LEADER.label, "no server leads it", StatusCondition.NO_LEADER.remedy)
UNKNOWN_CONTENTS = PartitionContents()


@dataclass(frozen=True, slots=True)
class StreamSummary:
    """One stream's row in the stream list. A total is None if some leader has never reported."""

    name: str
    subject: str
    """All subjects, separated by commas."""
    created: int
    """In ns since the epoch."""
    internal: bool
    """Whether this is one of the server's internal streams."""
    partitions: int
    messages: int | None
    size: int | None
    """Bytes on the disks of the leaders."""
    rate_in: float
    """Messages per second since the previous poll. The first poll uses the servers' recent average."""
    rate_out: float | None
    newest: int | None
    """The time of the newest message in ns, or 0 if there are no messages."""
    replicas: int
    in_sync: int
    """The size of the smallest ISR among the stream's partitions."""
    lagging: int
    """The number of under-replicated partitions."""
    offline: int
    """The number of partitions that cannot store messages or cannot be read."""
    paused: int
    readonly: int
    problem: Problem | None
    """The most severe problem of any partition."""
    settings: StreamSettings | None
    mirror: MirrorInfo | None = None
    mirror_lag: int | None = None
    messages_exact: bool = True
    """False if `messages` is an upper bound."""
    outdated: int = 0
    """The number of partitions whose contents are from an earlier poll."""

    @property
    def known_rate_in(self) -> float | None:
        """`rate_in`, or None if no leader has reported the stream's contents."""
        return None if self.newest is None else self.rate_in


@dataclass(frozen=True, slots=True)
class ClusterSnapshot:
    """The state of the cluster as found by one poll."""

    time: float
    """In seconds since the epoch."""
    took: float
    status: ClusterStatus | None
    metadata: Metadata
    described: Mapping[str, StreamDescription]
    streams: Mapping[str, StreamSummary]
    rates: Mapping[tuple[str, int], float]
    """Messages per second for each partition that is receiving messages."""
    missing: tuple[str, ...] = ()
    """The reasons why some values are unknown."""
    disks: Mapping[str, int] = field(default_factory=dict)
    """The bytes stored on each server, assuming that each replica is as large as its leader's log."""
    partial: bool = False
    """Whether the snapshot covers only the servers, and not yet the streams."""
    outdated: Mapping[str, Collection[int]] = field(default_factory=dict)
    """For each stream, the partitions whose contents are from an earlier poll."""
    address: str = ""
    """The address that has answered, or empty if the connection has closed since."""

    @property
    def users_streams(self) -> list[StreamSummary]:
        """All streams except the server's internal ones."""
        return [row for row in self.streams.values() if not row.internal]

    def contents(self, stream: str, partition: int) -> PartitionContents:
        """Return a partition's contents, or a placeholder if they are unknown."""
        found = self.described.get(stream)
        return UNKNOWN_CONTENTS if found is None else found.partitions.get(partition, UNKNOWN_CONTENTS)


async def take_partial_snapshot(client: lc.Client) -> ClusterSnapshot | None:
    """Fetch only the cluster status, which is fast with any number of partitions.

    Returns None if the call is unsupported or denied. Raises LiftbridgeError if no server responds.
    """
    begun = time.perf_counter()
    try:
        status = await client.cluster.status()
    except (lc.UnsupportedError, lc.PermissionDeniedError):
        return None
    took = time.perf_counter() - begun
    return ClusterSnapshot(time.time(), took, status, Metadata({}, {}), {}, {}, {}, partial=True)


async def take_snapshot(client: lc.Client, before: ClusterSnapshot | None) -> ClusterSnapshot:
    """Fetch everything that the pages show. Raises LiftbridgeError if no server responds."""
    begun = time.perf_counter()
    metadata = await client.metadata()
    answers: dict[str, Any] = {}
    missing: list[str] = []

    async def ask(name: str, call: Callable[[], Awaitable[Any]], untold: str, unknown: str) -> None:
        try:
            answers[name] = await call()
        except lc.UnsupportedError:
            missing.append(f"This server does not report {untold}.")
        except lc.PermissionDeniedError as error:
            missing.append(f"{unknown} not known: {error.message}.")
        except (lc.UnavailableError, lc.DeadlineExceededError) as error:
            missing.append(f"{unknown} not known now: {error.message}.")

    async with anyio.create_task_group() as tasks:
        cluster = client.cluster
        tasks.start_soon(ask, "status", cluster.status, "its health", "The health of the cluster is")
        tasks.start_soon(
            ask, "streams", cluster.streams, "what streams contain", "The contents of streams are"
        )
    described: Mapping[str, StreamDescription] = answers.get("streams", {})
    now = time.time()
    if before is None or before.partial:
        rates = dict(_averages(described))
    else:
        rates = dict(_rates_since(described, before, max(now - before.time, 0.001)))
    outdated: dict[str, Collection[int]] = {}
    if before is not None:
        described, outdated = with_last_known(described, metadata, before)
    streams = {
        name: summary_of(info, described.get(name), rates, len(outdated.get(name, ())))
        for name, info in sorted(metadata.streams.items())
    }
    took = time.perf_counter() - begun
    disks = _disks(metadata, described)
    status = answers.get("status")
    connection = client._router.connection_if_open()
    address = "" if connection is None else connection.address
    return ClusterSnapshot(
        now,
        took,
        status,
        metadata,
        described,
        streams,
        rates,
        tuple(missing),
        disks,
        outdated=outdated,
        address=address,
    )


def with_last_known(
    described: Mapping[str, StreamDescription], metadata: Metadata, before: ClusterSnapshot
) -> tuple[dict[str, StreamDescription], dict[str, Collection[int]]]:
    """Fill in from `before` what no leader has reported. Also return the partitions that are outdated."""
    completed = dict(described)
    outdated: dict[str, Collection[int]] = {}
    for name, then in before.described.items():
        info, old_info = metadata.streams.get(name), before.metadata.streams.get(name)
        if info is None or old_info is None or info.creation_timestamp != old_info.creation_timestamp:
            continue
        now = described.get(name) or StreamDescription(name)
        kept, silent = {}, set()
        for number, old in then.partitions.items():
            new = now.partitions.get(number, UNKNOWN_CONTENTS)
            if new.next_offset < 0 <= old.next_offset:
                kept[number] = replace(old, problem=new.problem, messages_out=None, mirror_lag=None)
                silent.add(number)
            elif new.size_bytes is None and new.stored == old.stored:  # a paused partition's log is closed
                kept[number] = replace(new, size_bytes=old.size_bytes)
        if kept:
            completed[name] = StreamDescription(
                name, now.settings or then.settings, {**now.partitions, **kept}
            )
        if silent:
            outdated[name] = silent
    return completed, outdated


def _disks(metadata: Metadata, described: Mapping[str, StreamDescription]) -> dict[str, int]:
    found: dict[str, int] = {}
    for name, stream in described.items():
        info = metadata.streams.get(name)
        for number, contents in stream.partitions.items():
            size = contents.size_bytes
            if size and info is not None and number in info.partitions:
                for server in info.partitions[number].replicas:
                    found[server] = found.get(server, 0) + size
    return found


def _averages(described: Mapping[str, StreamDescription]) -> Iterable[tuple[tuple[str, int], float]]:
    """Yield the message rates that the servers have measured over the last minute or two."""
    for name, stream in described.items():
        for number, partition in stream.partitions.items():
            if partition.messages_in:
                yield (name, number), partition.messages_in


def _rates_since(
    described: Mapping[str, StreamDescription], before: ClusterSnapshot, elapsed: float
) -> Iterable[tuple[tuple[str, int], float]]:
    """Yield the message rate of each partition that has grown since the previous snapshot."""
    for name, stream in described.items():
        then = before.described.get(name)
        if then is None:
            continue
        outdated = before.outdated.get(name, ())  # their growth has taken longer than `elapsed`
        for number, partition in stream.partitions.items():
            old = then.partitions.get(number, UNKNOWN_CONTENTS)
            same = old.next_offset >= 0 and old.stream_id == partition.stream_id and number not in outdated
            if same and partition.next_offset > old.next_offset:
                yield (name, number), (partition.next_offset - old.next_offset) / elapsed


def summary_of(
    info: StreamInfo,
    described: StreamDescription | None,
    rates: Mapping[tuple[str, int], float],
    outdated: int = 0,
) -> StreamSummary:
    """Summarise a stream's partitions in one row."""
    partitions = list(info.partitions.values())
    found = {} if described is None else described.partitions
    contents = [found.get(partition.id, UNKNOWN_CONTENTS) for partition in partitions]
    problems = [problem_of(*pair) for pair in zip(partitions, contents, strict=True)]
    failing = [
        problem for problem in problems if problem is not None and not (problem.stores and problem.reads)
    ]
    outs = [out for each in contents if (out := each.messages_out) is not None]
    newest = [each.newest_time or each.last_received for each in contents]
    total = sum_messages(messages_of(each, each.stored) for each in contents)
    return StreamSummary(
        name=info.name,
        subject=", ".join(info.subjects),
        created=info.creation_timestamp,
        internal=info.name in RESERVED_NAMES,
        partitions=len(partitions),
        messages=total.messages,
        messages_exact=total.messages_exact,
        size=_sum(each.size_bytes for each in contents),
        rate_in=sum(rates.get((info.name, partition.id), 0.0) for partition in partitions),
        rate_out=sum(outs) if outs else None,
        newest=max(newest, default=0) if found else None,
        replicas=max((len(partition.replicas) for partition in partitions), default=0),
        in_sync=min((len(partition.isr) for partition in partitions), default=0),
        lagging=sum(len(partition.isr) < len(partition.replicas) for partition in partitions),
        offline=len(failing),
        paused=sum(partition.paused for partition in partitions),
        readonly=sum(partition.readonly for partition in partitions),
        problem=next(iter(failing), None) or next(filter(None, problems), None),
        settings=None if described is None else described.settings,
        outdated=outdated,
        mirror=info.mirror,
        mirror_lag=_sum(each.mirror_lag for each in contents),
    )


def problem_of(partition: PartitionInfo, contents: PartitionContents) -> Problem | None:
    """Return a partition's problem, if any. Having no leader is not a problem while it is paused."""
    if contents.problem is None and not partition.leader and not partition.paused:
        return NO_LEADER
    return contents.problem


def _sum(values: Iterable[int | None]) -> int | None:
    total = 0
    for value in values:
        if value is None:
            return None
        total += value
    return total
