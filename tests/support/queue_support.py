"""What the tests of workers, of `liftbridge queue` and of the console's queues share."""

from __future__ import annotations

from typing import Any

from calls import fresh
from servers import until

from liftbridge.client import QueueDescription, sync

GROUP = "g"


def filled(client: sync.Client, jobs: int = 0, partitions: int = 1, name: str = "", **settings: Any) -> str:
    """A new stream whose jobs have the values 0, 1, 2 ..., spread over its partitions."""
    name = name or fresh()
    client.create_stream(name, partitions=partitions, **settings)
    with client.publisher(name, ack_policy=sync.AckPolicy.ALL) as publisher:
        publisher.send_batch(sync.Outgoing(b"%d" % each, partition=each % partitions) for each in range(jobs))
    return name


def counted(client: sync.Client, stream: str, group: str = GROUP, **expected: Any) -> QueueDescription:
    """Wait until the queue has these numbers."""
    seen: list[QueueDescription] = []

    def reached() -> bool:
        seen[:] = client.cluster.queues(stream, group)
        known = seen and not any(each.error for each in seen[0].partitions)
        return bool(known) and all(getattr(seen[0], name) == value for name, value in expected.items())

    try:
        until(reached)
    except AssertionError:
        raise AssertionError(f"{seen} never had {expected}") from None
    return seen[0]


def with_jobs_in_each_state(client: sync.Client, name: str = "", group: str = GROUP) -> str:
    """A stream whose queue has one job done, one dead, one delayed and two waiting, and no worker."""
    name = filled(client, 5, name=name)
    with client.queue(name, group=group) as jobs:
        next(jobs).done()
        next(jobs).reject("bad")
        next(jobs).retry(after=3600)
    counted(client, name, group, done=1, dead_letters=1, delayed=1, waiting=2, workers=())
    return name
