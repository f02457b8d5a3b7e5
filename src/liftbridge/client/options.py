"""The settings of a client: timeouts and limits, in one immutable value.

Times are in seconds, and sizes in bytes. The defaults are those of the official Go client. Where that has no
limit, there is one here, so nothing waits for ever.
"""

from __future__ import annotations

from dataclasses import dataclass, fields

from liftbridge.client._util.durations import check_seconds

KIB = 1024
MIB = 1024 * KIB


@dataclass(frozen=True, kw_only=True)
class Options:
    """What `connect` takes as keyword arguments, apart from TLS.

    Raises:
        ValueError: a value is not positive, or a window lies outside of what HTTP/2 can express.
    """

    timeout: float = 10.0
    """For one call and all its attempts, unless the method is told otherwise."""
    ack_timeout: float = 5.0
    """How long a publish waits for its ack."""
    retry_timeout: float = 30.0
    """How long a subscription tries to go on after a fault, and a message without an ack is sent again."""
    retry_pause: float = 0.05
    """Between two attempts; doubled each time up to a second."""
    connect_timeout: float = 5.0
    """For one attempt to connect, TLS included."""
    metadata_interval: float = 30.0
    """How often subscriptions look for partitions that were added to their stream."""
    keepalive_interval: float = 20.0
    """Without a byte from the server for so long while calls are open, it is sent a PING.

    Servers of the original Liftbridge close connections with frequent PINGs: they get one after five minutes
    at the earliest."""
    keepalive_timeout: float = 10.0
    """Without a byte for so long after that PING, the connection is given up."""
    stream_window: int = 1 * MIB
    """Bytes the server may send on one call ahead of its reader: what a slow subscription can hold."""
    max_message_bytes: int = 72 * MIB
    """The longest message accepted from a server. Stored messages fit: NATS takes up to 64 MiB."""
    blocked_timeout: float = 300.0
    """For how long a member of a consumer group stays one while its program blocks the event loop."""
    write_buffer: int = 1 * MIB
    """Bytes that wait for the socket of a connection; who has more to send waits."""
    tracing: bool = True
    """Whether to take part in the traces of a program that uses OpenTelemetry."""

    def __post_init__(self) -> None:
        for field in fields(self):
            check_seconds(field.name, getattr(self, field.name))
            if field.type != "bool" and not getattr(self, field.name) > 0:
                raise ValueError(f"{field.name} must be positive, not {getattr(self, field.name)!r}")
        if not 64 * KIB <= self.stream_window < 1 << 31:
            raise ValueError(f"stream_window must lie between 65536 and 2147483647, not {self.stream_window}")
