"""The private subjects of streams with the setting `nats-plain`.

NATS subscribers get an ordinary message from such a stream (`native/wire/plain.pxi`). That message has no
key and no ack inbox, and does not name its partition. So its envelope travels separately, on
`<namespace>.partition.<UUID of the stream>.<partition>.<subject>`, and the leader stores it with `<subject>`.

Invariant: no server publishes to a private subject before its leader has subscribed, although servers learn
of an edit at different times. Leaders subscribe as soon as the stream has any value for the setting. An edit
therefore stores "off" before the first "on", fails unless every leader confirms its subscriptions, and never
removes the value (`broker/api/stream_admin.py`).

Tests: tests/system/server/test_server_nats_neighbour.py.
"""

from __future__ import annotations

from liftbridge.core.metadata.model import Stream
from liftbridge.native._wire import PlainRoute


def plain_route(namespace: str, stream: Stream) -> PlainRoute | None:
    """Return the route of a stream whose leaders subscribe to private subjects, and None for others."""
    if stream.settings.nats_plain is None or stream.group:
        return None
    return PlainRoute(f"{namespace}.partition.{stream.stream_id.hex}.".encode(), stream.stream_id.bytes)


def private_prefix(route: PlainRoute, partition_id: int) -> bytes:
    """Return the prefix of the private subjects of a partition."""
    return b"%s%d." % (route.prefix, partition_id)
