"""The timeouts and limits of a client.

The defaults are those of the official Go client, except that nothing is allowed to wait forever.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, fields
from importlib.util import find_spec
from inspect import iscoroutinefunction
from typing import Literal

from liftbridge.client._util.durations import check_seconds

KIB = 1024
MIB = 1024 * KIB


class DefaultSeconds(float):
    """The default of an option that has a further effect if the program sets it, even to the same value."""


class DefaultBytes(int):
    """The default of a size that adapts, unless the program sets it, even to the same value."""


_RETRY_TIMEOUT = DefaultSeconds(30)
_PUBLISHER_RETRY_TIMEOUT = 120.0
_BLOCKED_TIMEOUT = DefaultSeconds(300)
_STREAM_WINDOW = DefaultBytes(1 * MIB)


@dataclass(frozen=True, kw_only=True)
class Options:
    """Timeouts and limits for `connect`. Times are in seconds, and sizes in bytes.

    Raises:
        ValueError: A value is not positive, `stream_window` is outside the range that HTTP/2 allows, or
            `compression` is not available.
    """

    timeout: float = 10.0
    """The default timeout of a call, including its retries."""
    ack_timeout: float = 5.0
    """How long a publish waits for its ack."""
    retry_timeout: float = _RETRY_TIMEOUT
    """How long the client keeps trying to resubscribe after a failure, or to resend an unacked message.

    Unless you set this option, a `Publisher` keeps trying for two minutes.
    """
    retry_pause: float = 0.05
    """The delay before the first retry. It doubles with each retry, up to one second."""
    connect_timeout: float = 5.0
    """The timeout of one connection attempt, including the TLS handshake."""
    metadata_interval: float = 5.0
    """How long stream metadata is cached, and so how soon publishers and readers notice added partitions."""
    keepalive_interval: float = 5.0
    """How long a server may be silent while calls are open, before the client sends a PING.

    Behind an HTTP/2 proxy, it is the interval of the heartbeats that subscriptions ask for. The original
    server closes connections that ping often, so it and such proxies are pinged at most every five minutes.
    """
    keepalive_timeout: float = 10.0
    """How long the response to a PING or a heartbeat may be overdue, before the client tries another server.

    Workers wait half as long for a response. Behind a proxy, so do lookups and new subscriptions at most.
    """
    stream_window: int = _STREAM_WINDOW
    """The HTTP/2 flow control window of each call, which bounds the buffer of a slow subscription.

    If you set this option, the window is fixed. Otherwise it starts at 1 MiB, and grows for a fast reader far
    from its server, by at most 32 MiB for one call and 64 MiB for all calls of a connection.
    """
    max_message_bytes: int = 72 * MIB
    """The largest message accepted from a server. The default covers the NATS maximum of 64 MiB."""
    blocked_timeout: float = _BLOCKED_TIMEOUT
    """How long the handler of a consumer may hold its messages, before the client logs that.

    If you set this option, or if the handler blocks the event loop, other members then get its partitions.
    """
    write_buffer: int = 1 * MIB
    """The size of each connection's send buffer. Senders wait while it is full."""
    tracing: bool = True
    """Whether to create spans if the program uses OpenTelemetry."""
    compression: Literal["none", "gzip", "zstd"] = "none"
    """How batches and large messages cross the network, in both directions.

    `zstd` is several times faster than `gzip`, and needs `liftbridge-client[zstd]`.
    """
    on_published: Callable[[str, int, int, float, BaseException | None], object] | None = None
    """Called for each answered publish request, with its stream, messages, bytes, seconds and error.

    Like the next two hooks, it must neither block nor call the client. Its exceptions are only logged.
    """
    on_handled: Callable[[str, int, int, float, BaseException | None], object] | None = None
    """Called for each handled batch or job, with its stream, partition, messages, seconds and error."""
    on_retry: Callable[[str, BaseException], object] | None = None
    """Called for each failure that the client retries, with the name of the operation and the error."""

    @property
    def publisher_retry_timeout(self) -> float:
        """How long a `Publisher` resends a message, which follows from `retry_timeout`."""
        is_default = isinstance(self.retry_timeout, DefaultSeconds)
        return _PUBLISHER_RETRY_TIMEOUT if is_default else self.retry_timeout

    def __post_init__(self) -> None:
        for field in fields(self):
            check_seconds(field.name, getattr(self, field.name))
            if field.type in ("int", "float") and not getattr(self, field.name) > 0:
                raise ValueError(f"{field.name} must be positive, not {getattr(self, field.name)!r}")
        for hook in (self.on_published, self.on_handled, self.on_retry):
            if hook is not None and (not callable(hook) or iscoroutinefunction(hook)):
                raise TypeError(f"a hook must be a plain function, not {hook!r}")
        if not 64 * KIB <= self.stream_window < 1 << 31:
            raise ValueError(f"stream_window must lie between 65536 and 2147483647, not {self.stream_window}")
        if self.compression not in ("none", "gzip", "zstd"):
            raise ValueError(f"compression must be 'none', 'gzip' or 'zstd', not {self.compression!r}")
        if self.compression == "zstd" and find_spec("zstandard") is None:
            raise ValueError("zstd needs the package zstandard: install liftbridge-client[zstd], or use gzip")
