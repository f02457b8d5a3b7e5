"""Calls `SubscribeBatches` with generated stubs, and converts its responses to those of `Subscribe`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from calls import TIMEOUT, drain

from liftbridge.proto import api_pb2
from liftbridge.protocol.names import GAPS_HEADER


def subscribe_batches(api: Any, stream: str, metadata: Any = (), **fields: Any) -> Any:
    """Open a subscription and take its handshake."""
    request = api_pb2.SubscribeRequest(stream=stream, **fields)
    call = api.SubscribeBatches(request, timeout=TIMEOUT, metadata=metadata)
    assert next(call).ByteSize() == 0
    return call


def read_both_ways(api: Any, stream: str, **fields: Any) -> tuple[list[Any], list[Any]]:
    """Return all responses of `Subscribe` and of `SubscribeBatches`, which must end with the same status."""
    request = api_pb2.SubscribeRequest(stream=stream, **fields)
    (single, status), (batches, batch_status) = (
        drain(method(request, timeout=TIMEOUT, metadata=[(GAPS_HEADER, "1")]))
        for method in (api.Subscribe, api.SubscribeBatches)
    )
    assert status == batch_status
    return single, batches


def as_messages(batches: Iterable[Any], stream: str) -> list[Any]:
    """Return the responses that `Subscribe` sends for partition 0 in place of these."""
    messages = []
    for batch in batches:
        for each in batch.records or [batch]:
            messages.append(message := api_pb2.Message.FromString(each.SerializeToString()))
            if batch.records:
                message.stream = stream
                message.headers.update(subject=each.subject.encode(), reply=each.replySubject.encode())
    return messages
