"""Finds and summarises the readers of a stream: groups, work queues, cursors and subscriptions.

Its publishers are reported beside them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, NamedTuple

from liftbridge.admin.deferred import lc
from liftbridge.admin.formatting import rate_text
from liftbridge.util.formatting import counted, time_as_text

if TYPE_CHECKING:
    from liftbridge.client import (
        ConsumerPosition,
        MessageSources,
        OpenSubscription,
        QueueReader,
        StreamPublisher,
        StreamReaders,
    )


class StreamReaderSummary(NamedTuple):
    """A consumer group, a work queue, a cursor, or the subscriptions of one client connection."""

    kind: str
    name: str
    partitions: int
    lag: int | None
    """The total lag in the partitions where it is known, or None if it is known in none."""
    details: str


def member_name(subscription: OpenSubscription) -> str:
    return f"{subscription.group}/{subscription.consumer}" if subscription.group else ""


async def find_readers(client: lc.Client, stream: str) -> StreamReaders:
    """Fetch the readers of a stream. An RPC error is returned in `incomplete` instead of being raised."""
    try:
        return await client.cluster.readers(stream)
    except lc.RpcError as error:
        return lc.StreamReaders(
            incomplete=(f"the readers are not known: {error}",),
            publishers_incomplete=(f"the publishers are not known: {error}",),
        )


def readers_document(found: StreamReaders) -> dict[str, object]:
    from dataclasses import asdict  # imported late, since --help does not need it

    def positions(every: Iterable[ConsumerPosition]) -> list[dict[str, object]]:
        return [
            {"partition": at.partition, "position": at.position, "end": at.end, "lag": at.lag} for at in every
        ]

    return {
        "groups": [
            {
                "group": name,
                "members": [
                    {"consumer": each.id, "partitions": [n for share in each.streams.values() for n in share]}
                    for each in group.members
                ],
                "partitions": positions(group.positions),
                "lag": _lag(group.positions),
            }
            for name, group in found.groups.items()
        ],
        "queues": [asdict(each) for each in found.queues],
        "cursors": [
            {"cursor": name, "partitions": positions(every), "lag": _lag(every)}
            for name, every in found.cursors.items()
        ],
        "subscriptions": [asdict(each) for each in found.subscriptions],
        "incomplete": list(found.incomplete),
        "publishers": [asdict(each) for each in found.publishers],
        "sources": found.sources and asdict(found.sources) | {"nats_share": found.sources.nats_share},
        "publishers_incomplete": list(found.publishers_incomplete),
    }


def publisher_name(publisher: StreamPublisher) -> str:
    return " at ".join(filter(None, (publisher.client, publisher.address))) or "other clients"


def sources_text(sources: MessageSources) -> str:
    """Say in a sentence how many messages a stream receives, and from where."""
    total = sources.grpc + sources.nats + sources.other_streams
    if not total:
        return "No publisher has sent the stream a message in the last minute."
    shares = [f"{_percent(sources.nats / total)} from NATS", f"{_percent(sources.grpc / total)} through gRPC"]
    if sources.other_streams:
        shares.append(f"{_percent(sources.other_streams / total)} through other streams on its subjects")
    return f"{rate_text(total)} messages a second came in about the last minute: {', '.join(shares)}."


def _percent(share: float) -> str:
    """Format a share, and round it neither to none nor to all."""
    if 0 < share < 0.01:
        return "under 1%"
    return "over 99%" if 0.99 < share < 1 else f"{share:.0%}"


def summary_of(found: StreamReaders) -> list[StreamReaderSummary]:
    """Summarise groups, queues, cursors and subscribers, each kind sorted by descending lag."""
    groups = [
        StreamReaderSummary(
            "group", name, len(each.positions), _lag(each.positions), counted(len(each.members), "member")
        )
        for name, each in found.groups.items()
    ]
    by_queue: defaultdict[str, list[QueueReader]] = defaultdict(list)
    for queue in found.queues:
        by_queue[queue.group].append(queue)
    queues = [
        StreamReaderSummary(
            "queue",
            name,
            len(every),
            _lag(every),
            counted(len({w for at in every for w in at.workers}), "worker"),
        )
        for name, every in by_queue.items()
    ]
    cursors = [
        StreamReaderSummary("cursor", name, len(each), _lag(each), "") for name, each in found.cursors.items()
    ]
    by_client: defaultdict[tuple[str, ...], list[OpenSubscription]] = defaultdict(list)
    for each in found.subscriptions:
        by_client[each.broker, each.address, each.client, each.group, each.consumer].append(each)
    subscribers = [_subscriber(every) for every in by_client.values()]
    return [
        reader
        for kind in (groups, queues, cursors, subscribers)
        for reader in sorted(kind, key=lambda reader: (-(reader.lag or 0), reader.name))
    ]


def _subscriber(every: Sequence[OpenSubscription]) -> StreamReaderSummary:
    first = min(every, key=lambda each: each.since)
    details = (
        f"member {member_name(first)}" if first.group else "",
        "filtered" if any(each.filtered for each in every) else "",
        "in reverse" if any(each.reverse for each in every) else "",
        f"on {first.broker} since {time_as_text(first.since)[:19]}Z",
        first.agent.partition(" ")[0],
    )
    return StreamReaderSummary(
        "subscription",
        f"{first.client} at {first.address}" if first.client else first.address,
        len({each.partition for each in every}),
        sum(each.lag for each in every),
        ", ".join(filter(None, details)),
    )


def _lag(positions: Iterable[ConsumerPosition | QueueReader]) -> int | None:
    known = [each.lag for each in positions if each.lag is not None]
    return sum(known) if known else None
