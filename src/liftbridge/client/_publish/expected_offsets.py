"""Refuses an expected offset before it is sent to a stream that does not check offsets.

The server cannot always do that, because a `PublishRequest` that expects offset 0 looks like one that expects
nothing. Servers before 0.10.0 ignore every expected offset in such a stream.

Tests: tests/client/publish/test_client_expected_offsets.py.
"""

from __future__ import annotations

from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client.errors import InvalidArgumentError, Reason


async def require_offset_checks(router: RpcRouter, stream: str, expected_offset: int) -> None:
    """Raise InvalidArgumentError unless a stream checks offsets. Raises NotFoundError and RpcError."""
    info = router.streams.peek(stream)
    # The setting may have been edited. Neither a refusal nor a condition that the server misses rests on the
    # cache.
    if info is not None and (info.ignores_expected_offset or expected_offset == 0):
        router.forget(stream)
    if (await router.stream(stream)).ignores_expected_offset:
        raise InvalidArgumentError.of(
            Reason.INVALID_ARGUMENT,
            f"the message has an expected offset, but stream {stream!r} does not check offsets; "
            f"`liftbridge stream edit {stream} --optimistic-concurrency-control` changes that",
        )
