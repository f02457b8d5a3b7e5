"""`PublishBatches` through grpcio, with one result for each message."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from waiting import TIMEOUT

from liftbridge.proto import api_pb2

BY_KEY = api_pb2.PublishRequest.PARTITION_BY_KEY
SPREAD = api_pb2.PublishRequest.PARTITION_SPREAD


def numbers(count: int) -> list[bytes]:
    return [b"%d" % number for number in range(count)]


def batch(stream: str, messages: Iterable[bytes | dict[str, Any]], **fields: Any) -> Any:
    """Return a request. A message is a value or the fields of a `BatchMessage`."""
    entries = [{"value": each} if isinstance(each, bytes) else each for each in messages]
    return api_pb2.PublishBatchRequest(stream=stream, messages=entries, **fields)


def publish_batches(api: Any, *requests: Any, **options: Any) -> list[Any]:
    """Pipeline requests in one call, and return all its responses in the order of the requests."""
    for number, request in enumerate(requests):
        request.correlationId = f"{number:06}"
    responses = api.PublishBatches(iter(requests), timeout=TIMEOUT, **options)
    return sorted(responses, key=lambda response: response.correlationId)


def publish_batch(api: Any, stream: str, messages: Iterable[bytes | dict[str, Any]], **fields: Any) -> Any:
    """Publish one batch, and return its response."""
    (response,) = publish_batches(api, batch(stream, messages, **fields))
    return response


def results(response: Any) -> list[int | str]:
    """Return the offset of each message, or the reason why it was refused."""
    found = list(response.offsets)
    for refusal in response.refusals:
        for index in refusal.indexes:
            assert found[index] == -1
            found[index] = refusal.error.reasonCode
    return found
