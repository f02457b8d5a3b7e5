"""Sends the acks of a stream to the inboxes of its NATS publishers.

A subscriber of these inboxes can be slow like any other, so acks are paced too (`net/nats/pacing.py`). Acks
that do not fit into their stream's backlog are dropped, counted and reported in the status. The alternative
would be to stop reading from NATS, which would stop all streams.

Tests: tests/virtual/test_virtual_slow_subscribers.py.
"""

from __future__ import annotations

from liftbridge.native._wire import WaitingCommands
from liftbridge.net.nats.backlog import Traffic
from liftbridge.net.nats.connection import NatsConnection


class StreamAckSender:
    """One stream's use of the connection for acks."""

    __slots__ = ("_connection", "_stream")

    def __init__(self, connection: NatsConnection, stream: str) -> None:
        self._connection = connection
        self._stream = stream

    def enqueue(self, data: bytes) -> None:
        """Send PUB commands without waiting, or drop them if there is no room."""
        connection = self._connection
        pacer = connection.pacer
        if not pacer.is_active and connection.writer.has_room():
            connection.writer.write(data)
            pacer.count_written(len(data))
        elif pacer.is_active and pacer.admits(Traffic.ACKS, self._stream):
            pacer.add(Traffic.ACKS, self._stream, WaitingCommands(connection.writer, data))
        else:
            connection.refused_sends += 1
