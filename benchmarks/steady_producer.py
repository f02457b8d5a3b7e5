"""A producer on grpcio stubs that sends keyed batches at a steady rate, and resends like the manual."""

from __future__ import annotations

import asyncio
import itertools
import random
import time
from contextlib import suppress

import grpc

from liftbridge.proto import api_pb2


class Producer:
    """A numbered producer. `acks` has the time at which each batch was due, and that of its ack.

    `acked_keys` has the keys of all acked messages, which are random.
    """

    def __init__(
        self, address: str, stream: str, batch_size: int, batches_per_second: int, policy: int = api_pb2.ALL
    ) -> None:
        self._policy = policy
        self.acked_keys: set[bytes] = set()
        self._rate = batches_per_second
        self.acks: list[tuple[float, float]] = []
        self.unanswered: dict[str, tuple[api_pb2.PublishBatchRequest, float]] = {}
        self._channel = grpc.aio.insecure_channel(address, [("grpc.enable_http_proxy", 0)])
        self._stream = stream
        self._size = batch_size
        self._queue: asyncio.Queue[api_pb2.PublishBatchRequest] = asyncio.Queue()

    async def produce(self) -> None:
        producer, began = random.getrandbits(63) + 1, time.monotonic()
        for batch in itertools.count():
            due = began + batch / self._rate
            await asyncio.sleep(due - time.monotonic())
            request = api_pb2.PublishBatchRequest(
                stream=self._stream,
                partition=api_pb2.PublishRequest.PARTITION_BY_KEY,
                ackPolicy=self._policy,
                producer=producer,
                number=batch * self._size,
                unacked=len(self.unanswered) * self._size,
                correlationId=str(batch),
                messages=[{"key": random.randbytes(8), "value": bytes(256)} for _ in range(self._size)],
            )
            self.unanswered[request.correlationId] = request, due
            self._queue.put_nowait(request)

    async def keep_calling(self) -> None:
        method = self._channel.stream_stream(
            "/proto.API/PublishBatches",
            api_pb2.PublishBatchRequest.SerializeToString,
            api_pb2.PublishBatchResponse.FromString,
        )
        while True:
            queue = self._queue = asyncio.Queue()
            for request, _ in self.unanswered.values():
                queue.put_nowait(request)
            with suppress(grpc.RpcError):
                async for response in method(_drain(queue)):
                    assert not (response.refusals or response.HasField("error")), response
                    request, due = self.unanswered.pop(response.correlationId)
                    self.acks.append((due, time.monotonic()))
                    self.acked_keys.update(message.key for message in request.messages)
            await asyncio.sleep(0.1)


async def _drain(queue: asyncio.Queue[api_pb2.PublishBatchRequest]):
    while True:
        yield await queue.get()


def latencies(producers: list[Producer], since: float, until: float) -> list[float]:
    """Return the milliseconds of the batches that were due in a period. Unanswered ones count until now."""
    acks = [ack for each in producers for ack in each.acks]
    acks += [(due, time.monotonic()) for each in producers for _, due in each.unanswered.values()]
    return [1000 * (acked - due) for due, acked in acks if since <= due < until]
