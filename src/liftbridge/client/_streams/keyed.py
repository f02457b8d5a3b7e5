"""The requests for one key of a keyed stream: building an append, and reading the key's messages.

Neither request names a partition. The server derives it from the key, so outdated metadata can only send a
call to the wrong server, which the retry corrects.

Tests: tests/client/test_client_keyed.py.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client._subscribe.subscription import Subscription, SubscriptionSpec
from liftbridge.client.errors import PartitionPausedError, Reason, RpcError
from liftbridge.client.options import Options
from liftbridge.client.values import (
    AckPolicy,
    AnyOffset,
    Event,
    KeyHistory,
    Message,
    message_from,
    wrong_type,
)
from liftbridge.proto import api_pb2
from liftbridge.protocol.keys import MAX_EVENTS, MAX_KEY_BYTES, is_valid_key, partition_of_key
from liftbridge.util.quantities import INT64_MAX

_MAX_LIMIT = 2**32 - 1  # of one request


def check_key(key: bytes) -> None:
    """Raise TypeError or ValueError unless a keyed stream can have this key."""
    if not isinstance(key, bytes):
        text = "a keyed stream needs a key for each message, but it is None"
        raise wrong_type(TypeError(text), b"", key, None)
    if not is_valid_key(key):
        raise ValueError(f"the key has {len(key):,} bytes, but must have 1 to {MAX_KEY_BYTES:,}")


def append_request(
    stream: str,
    key: bytes,
    values: Iterable[bytes | Event],
    after: int | AnyOffset | None,
    headers: Mapping[str, bytes] | None,
    policy: AckPolicy,
) -> api_pb2.AppendRequest:
    """Validate the arguments of `Client.append`, and return its request."""
    check_key(key)
    if isinstance(values, (bytes, str, Event)):
        raise TypeError("values must be a list: put a single value in brackets")
    if policy is AckPolicy.NONE:
        raise ValueError("an append needs an ack: use AckPolicy.ALL or AckPolicy.LEADER")
    request = api_pb2.AppendRequest(stream=stream, key=key, ackPolicy=int(policy))  # type: ignore[arg-type]
    if after is None:
        request.after = -1
    elif isinstance(after, int) and after >= 0:
        request.after = after
    elif not isinstance(after, AnyOffset):
        raise ValueError(
            f"after must be an offset, None for a key without messages, or ANY_OFFSET, not {after!r}"
        )
    for count, event in enumerate(values):
        if count == MAX_EVENTS:
            raise ValueError(f"an append has at most {MAX_EVENTS:,} values: split it")
        value, own = (
            (event.value, {**(headers or {}), **event.headers})
            if isinstance(event, Event)
            else (event, headers)
        )
        if not isinstance(
            value, bytes
        ):  # protobuf would take None for an empty value, which may delete the key
            raise wrong_type(TypeError(), value, key, None)
        try:
            request.events.add(value=value, headers=own)
        except TypeError as error:
            raise wrong_type(error, value, key, own) from None
    if not request.events:
        raise ValueError("an append needs at least one value")
    return request


@dataclass(frozen=True, slots=True)
class KeyReader:
    """The reads of keys in one stream. `timeout` applies to each page, but not to waits for a quota."""

    router: RpcRouter
    options: Options
    stream: str
    resume: bool
    timeout: float | None = None

    async def newest(self, key: bytes) -> Message | None:
        """Return the newest message of a key, or None if it has none or is deleted."""
        request = api_pb2.FetchKeyRequest(stream=self.stream, key=key, newestOnly=True)
        while (page := await self._fetch(request)).before:
            request.before = page.before
        return message_from(page.messages[0]) if page.messages else None

    async def history(self, key: bytes, start: int | None, limit: int | None, *, reverse: bool) -> KeyHistory:
        """Validate the arguments of `Client.history`, and return its result."""
        check_key(key)
        for name, number, least in ("start", start, 0), ("limit", limit, 1):
            if number is not None and not (isinstance(number, int) and least <= number <= INT64_MAX):
                raise ValueError(f"{name} must be None or an integer from {least} on, not {number!r}")
        # Servers read faster backwards, so only a limit makes the other direction worthwhile.
        request = api_pb2.FetchKeyRequest(
            stream=self.stream, key=key, oldestFirst=bool(limit) and not reverse
        )
        if start is not None and reverse:
            request.before = min(start + 1, INT64_MAX)
        elif start is not None:
            request.startOffset = start
        events = KeyHistory()
        has_beginning = True  # after a forward page, the next one cannot vouch for the beginning
        while limit is None or len(events) < limit:
            request.limit = 0 if limit is None else min(limit - len(events), _MAX_LIMIT)
            page = await self._fetch(request)
            events.extend(map(message_from, page.messages))
            if page.HasField("truncated") and (has_beginning or page.truncated.value):
                events.truncated = page.truncated.value
            if page.next.value:
                request.startOffset = page.next.value
                has_beginning = False
            elif page.before:
                request.before = page.before
            else:
                break
        if not (reverse or request.oldestFirst):
            events.reverse()
        return events

    async def _fetch(self, request: api_pb2.FetchKeyRequest) -> api_pb2.FetchKeyResponse:
        router = self.router
        stream = self.stream
        resume = self.resume
        while True:
            try:
                raw = await router.call_leader(
                    "FetchKey",
                    request.SerializeToString(),
                    stream,
                    request.key,
                    self.timeout or self.options.timeout,
                )
                return api_pb2.FetchKeyResponse.FromString(raw)
            except RpcError as error:
                if error.reason == Reason.READ_QUOTA_EXCEEDED:
                    continue  # the server has already delayed this attempt
                if error.reason != Reason.PARTITION_PAUSED:
                    raise
                if not resume:
                    raise error.reworded(PartitionPausedError) from error
            partition = partition_of_key(
                request.key, len((await router.stream(stream, self.timeout)).partitions)
            )
            async with Subscription(router, SubscriptionSpec(stream, partition, resume=True), self.options):
                resume = False
