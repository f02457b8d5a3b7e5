"""The private subjects of streams with `nats-plain` or without `nats-copies`.

NATS subscribers of a stream with `nats-plain` get plain messages (`native/wire/plain.pxi`), which have no
key, ack inbox or partition. `PublishToSubject` therefore sends the full message, in its envelope, to the
partition leader separately, on the private subject
`<namespace>.partition.<UUID of the stream>.<partition>.<subject>`. The leader stores it under `<subject>`.

Invariant: no server publishes to a private subject before the partition leader has subscribed to
it, although servers learn of a stream edit at different times. To ensure this, leaders subscribe as
soon as either setting has any value. The edit that first needs the private subjects stores `nats-plain`
"off", waits for every leader to confirm its subscription, and only then makes its change. The values are
never removed (`broker/stream_admin/editing.py`).

Tests: tests/system/server/test_server_nats_neighbour.py.
"""

from __future__ import annotations

from liftbridge.core.metadata.model import StreamRecord
from liftbridge.native._wire import PlainNatsRoute


def stream_prefix(namespace: str, stream: StreamRecord) -> bytes:
    """Return the prefix of the private subjects of all partitions of a stream."""
    return f"{namespace}.partition.{stream.stream_id.hex}.".encode()


def plain_route(namespace: str, stream: StreamRecord) -> PlainNatsRoute | None:
    """Return the route to a stream's private subjects, or None if the stream has never had either setting
    or is in a load-balance group."""
    if (stream.settings.nats_plain is None and stream.settings.nats_copies is None) or stream.group:
        return None
    return PlainNatsRoute(stream_prefix(namespace, stream), stream.stream_id.bytes)


def private_prefix(route: PlainNatsRoute, partition_id: int) -> bytes:
    """Return the prefix of the private subjects of a partition."""
    return b"%s%d." % (route.prefix, partition_id)


def private_subject(route: PlainNatsRoute, partition_id: int) -> str:
    """Return the pattern that matches the private subjects of a partition."""
    return f"{private_prefix(route, partition_id).decode()}>"
