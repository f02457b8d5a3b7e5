"""Who reads a stream: `liftbridge stream readers`, and the summary in `stream info` and in the console.

`stream readers` has a row for each reader and partition. The summary has one for each reader.
"""

from __future__ import annotations

import argparse
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, NamedTuple

from liftbridge.cli.common.deferred import lc
from liftbridge.cli.common.output import Output, counted, plain, time_as_text

if TYPE_CHECKING:
    from liftbridge.client import ConsumerPosition, OpenSubscription, QueueReader, StreamReaders

SUMMARY_ROWS = 20
_NOBODY = "no groups, queues, cursors or subscriptions"


class Reader(NamedTuple):
    """A group, a work queue, a cursor, or the subscriptions of one client on one connection."""

    kind: str
    name: str
    partitions: int
    lag: int | None
    """The sum of what is known; None if nothing is."""
    details: str


async def show_readers(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
    """Print all readers of a stream."""
    found = await client.cluster.readers(options.name, options.partition)
    output.document({"stream": options.name, **readers_document(found)})
    rows = [["-" if cell in (None, "") else cell for cell in row] for row in _rows(found)]
    headings = ("KIND", "NAME", "PARTITION", "POSITION", "LAG", "MEMBER", "ADDRESS", "SERVER", "SINCE")
    output.table(headings, rows, "" if found.incomplete else f"The stream has {_NOBODY}.")
    for reason in found.incomplete:
        output.note(reason)


def _rows(found: StreamReaders) -> Iterable[Sequence[object]]:
    for name, group in found.groups.items():
        owners = {
            number: member.id
            for member in group.members
            for each in member.streams.values()
            for number in each
        }
        for at in group.positions:
            yield "group", name, at.partition, at.position, at.lag, owners.get(at.partition), "", "", ""
    for queue in found.queues:
        yield "queue", queue.group, queue.partition, None, queue.lag, ",".join(queue.workers), "", "", ""
    for name, positions in found.cursors.items():
        for at in positions:
            yield "cursor", name, at.partition, at.position, at.lag, "", "", "", ""
    for each in found.subscriptions:
        position = each.next + 1 if each.reverse else each.next - 1
        where = each.address, each.broker, time_as_text(each.since)
        yield "subscription", each.client, each.partition, position, each.lag, _member(each), *where


def _member(subscription: OpenSubscription) -> str:
    return f"{subscription.group}/{subscription.consumer}" if subscription.group else ""


async def find_readers(client: lc.Client, stream: str) -> StreamReaders:
    """Return the readers of a stream. A failure becomes a reason, so the rest of a report is still shown."""
    try:
        return await client.cluster.readers(stream)
    except lc.RpcError as error:
        return lc.StreamReaders(incomplete=(f"the readers are not known: {error}",))


def readers_document(found: StreamReaders) -> dict[str, object]:
    """The readers as JSON."""
    from dataclasses import asdict  # slow to import, and help texts do not need it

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
    }


def summary_of(found: StreamReaders) -> list[Reader]:
    """Return groups, queues, cursors and subscribers. In each kind, the greatest lag comes first."""
    groups = [
        Reader("group", name, len(each.positions), _lag(each.positions), counted(len(each.members), "member"))
        for name, each in found.groups.items()
    ]
    by_queue: defaultdict[str, list[QueueReader]] = defaultdict(list)
    for queue in found.queues:
        by_queue[queue.group].append(queue)
    queues = [
        Reader(
            "queue",
            name,
            len(every),
            _lag(every),
            counted(len({w for at in every for w in at.workers}), "worker"),
        )
        for name, every in by_queue.items()
    ]
    cursors = [Reader("cursor", name, len(each), _lag(each), "") for name, each in found.cursors.items()]
    by_client: defaultdict[tuple[str, ...], list[OpenSubscription]] = defaultdict(list)
    for each in found.subscriptions:
        by_client[each.broker, each.address, each.client, each.group, each.consumer].append(each)
    subscribers = [_subscriber(every) for every in by_client.values()]
    return [
        reader
        for kind in (groups, queues, cursors, subscribers)
        for reader in sorted(kind, key=lambda reader: (-(reader.lag or 0), reader.name))
    ]


def _subscriber(every: Sequence[OpenSubscription]) -> Reader:
    first = min(every, key=lambda each: each.since)
    details = (
        f"member {_member(first)}" if first.group else "",
        "filtered" if any(each.filtered for each in every) else "",
        "in reverse" if any(each.reverse for each in every) else "",
        f"on {first.broker} since {time_as_text(first.since)[:19]}Z",
        first.agent.partition(" ")[0],
    )
    return Reader(
        "subscription",
        f"{first.client} at {first.address}" if first.client else first.address,
        len({each.partition for each in every}),
        sum(each.lag for each in every),
        ", ".join(filter(None, details)),
    )


def _lag(positions: Iterable[ConsumerPosition | QueueReader]) -> int | None:
    known = [each.lag for each in positions if each.lag is not None]
    return sum(known) if known else None


def show_summary(output: Output, found: StreamReaders) -> None:
    """Print the readers for people: of each kind those with the greatest lag."""
    readers = summary_of(found)
    shown = [
        reader
        for kind in dict.fromkeys(each.kind for each in readers)
        for reader in [each for each in readers if each.kind == kind][:SUMMARY_ROWS]
    ]
    if shown:
        rows = [["-" if cell in (None, "") else cell for cell in reader] for reader in shown]
        output.table(("READER", "NAME", "PARTITIONS", "LAG", "DETAILS"), rows)
    elif not found.incomplete:
        output.line(f"readers  {_NOBODY}")
    if len(readers) > len(shown):
        output.line(f"and {len(readers) - len(shown)} more; `liftbridge stream readers` lists all")
    for reason in found.incomplete:
        output.line(f"readers  {plain(reason)}")
