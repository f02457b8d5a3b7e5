"""What `Client.publish` and `Client.append` do around `publish_one`: choose a partition and a producer.

Invariant: a message goes to a second partition only if it was certainly not stored in the first.

Tests: tests/client/test_client_keyed.py, tests/client/publish.
"""

from __future__ import annotations

from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client._publish.ignored_arguments import IgnoredArgumentWarner
from liftbridge.client._publish.partitioners import Partitioner, partition_for
from liftbridge.client._publish.producers import ProducerPool
from liftbridge.client._publish.single import STALE_PARTITION_STATUSES, publish_one
from liftbridge.client.errors import ConflictError, RpcError
from liftbridge.client.options import Options
from liftbridge.client.values import Ack, AckPolicy
from liftbridge.proto import api_pb2


class UnarySender:
    """The publishes and appends of a client that take one call each."""

    def __init__(self, router: RpcRouter, options: Options, warnings: IgnoredArgumentWarner) -> None:
        self._router = router
        self._options = options
        self._warnings = warnings
        self._producers = ProducerPool()

    async def route(
        self,
        request: api_pb2.PublishRequest,
        partitioner: Partitioner | None,
        policy: AckPolicy,
        timeout: float | None,
        at_least_once: bool,
    ) -> Ack | None:
        """Publish a message to the partition that its key or the partitioner chooses."""
        stream = request.stream
        key = request.key
        value = request.value
        refusal: RpcError | None = None
        while True:
            if partitioner is None:
                info = await self._router.streams.recent(stream)
                self._warnings.check_key(info)
            else:
                info = await self._router.stream(stream)
                if refusal is not None and not info.keyed:  # a partitioner is asked only once
                    raise refusal
            chosen = partition_for(info, key, value, partitioner)
            if refusal is not None and chosen == request.partition:
                raise refusal
            request.partition = chosen
            try:
                return await self.send(
                    "Publish", request.SerializeToString(), stream, chosen, policy, timeout, at_least_once
                )
            except RpcError as error:
                # Since its metadata was cached, the stream may have become keyed or may have been recreated.
                if refusal or not key or error.cut_off or error.code not in STALE_PARTITION_STATUSES:
                    raise
                refusal = error

    async def send(
        self,
        method: str,
        request: bytes,
        stream: str,
        partition: int,
        policy: AckPolicy,
        timeout: float | None,
        at_least_once: bool,
    ) -> Ack | None:
        """Send a publish or an append with a sequence number, so that it is safe to retry."""
        options = self._options
        now = self._router.tasks.now
        producer = None
        if policy is not AckPolicy.NONE and await self._router.takes_numbers():
            producer = self._producers.take(stream, partition, now())
        attempt_timeout = timeout or options.ack_timeout
        may_retry = at_least_once or (producer is not None and timeout is None)
        try:
            ack = await publish_one(
                self._router,
                request,
                policy,
                partition,
                timeout=attempt_timeout,
                retry_timeout=max(options.retry_timeout, attempt_timeout) if may_retry else attempt_timeout,
                pause=options.retry_pause,
                at_least_once=at_least_once,
                fields=None if producer is None else producer.next_fields(),
                stream=stream,
                method=method,
            )
        except ConflictError as error:
            # Conflicts are routine, and the leader has to remember every new producer for minutes.
            if producer is not None and not error.cut_off:
                self._producers.put_back(stream, partition, producer, now())
            raise
        if producer is not None:
            self._producers.put_back(stream, partition, producer, now())
        return ack
