"""The requests for one key of a keyed stream: building an append, and reading the key's messages.

Neither request names a partition. The server derives it from the key, so outdated metadata can only send a
call to the wrong server, which the retry corrects.

Tests: tests/client/test_client_keyed.py.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client._subscribe.subscription import Subscription, SubscriptionSpec
from liftbridge.client.errors import PartitionPausedError, Reason, RpcError
from liftbridge.client.options import Options
from liftbridge.client.values import AckPolicy, AnyOffset, Event, Message, message_from, wrong_type
from liftbridge.proto import api_pb2
from liftbridge.protocol.keys import MAX_EVENTS, MAX_KEY_BYTES, partition_of_key


def is_valid_key(key: object) -> bool:
    return isinstance(key, bytes) and 0 < len(key) <= MAX_KEY_BYTES


def check_key(key: bytes) -> None:
    """Raise TypeError or ValueError unless a keyed stream can have this key."""
    if not isinstance(key, bytes):
        raise wrong_type(TypeError(), b"", key, None)
    if not is_valid_key(key):
        raise ValueError(f"the key has {len(key):,} bytes, but must have 1 to {MAX_KEY_BYTES:,}")


def append_request(
    stream: str,
    key: bytes,
    values: Iterable[bytes | Event],
    after: int | AnyOffset | None,
    headers: Mapping[str, bytes] | None,
    policy: AckPolicy,
) -> bytes:
    """Validate the arguments of `Client.append`, and return its serialized request."""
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
    for count, each in enumerate(values):
        if count == MAX_EVENTS:
            raise ValueError(f"an append has at most {MAX_EVENTS:,} values: split it")
        value, own = (
            (each.value, {**(headers or {}), **each.headers}) if isinstance(each, Event) else (each, headers)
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
    return request.SerializeToString()


async def fetch_key(
    router: RpcRouter,
    options: Options,
    stream: str,
    key: bytes,
    *,
    newest_only: bool,
    resume: bool,
    timeout: float | None,
) -> list[Message]:
    """Return the messages of a key, newest first. `timeout` applies to each page."""
    request = api_pb2.FetchKeyRequest(stream=stream, key=key, newestOnly=newest_only)
    messages: list[Message] = []
    while True:
        try:
            raw = await router.call_leader(
                "FetchKey", request.SerializeToString(), stream, key, timeout or options.timeout
            )
        except RpcError as error:
            if error.reason != Reason.PARTITION_PAUSED:
                raise
            if not resume:
                raise error.reworded(PartitionPausedError) from error
            partition = partition_of_key(key, len((await router.stream(stream, timeout)).partitions))
            async with Subscription(router, SubscriptionSpec(stream, partition, resume=True), options):
                resume = False
            continue
        page = api_pb2.FetchKeyResponse.FromString(raw)
        messages += map(message_from, page.messages)
        if not page.before:
            return messages
        request.before = page.before
