"""The service that owns the quotas and reports which clients and streams they throttle.

Without quotas, `publishing` is None and `reader` returns None.

Programs that publish directly to NATS cannot be throttled. Partition leaders count their messages, and this
service reports streams whose quota is exceeded by such messages alone. These messages are not charged to the
quota, because they could then starve gRPC clients.

Tests: tests/system/server/test_server_quotas.py, tests/virtual/test_virtual_quotas.py.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import lru_cache
from itertools import islice

import trio

from liftbridge.broker.authz import identity_of
from liftbridge.broker.authz.access import AccessControlService
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.quotas.buckets import RECENT_SECONDS, TokenBucketQuota
from liftbridge.broker.quotas.publishing import PublishQuotas
from liftbridge.broker.quotas.reading import ReadThrottle
from liftbridge.broker.replication.replica import key_of
from liftbridge.broker.services import BaseServerService, ServiceRegistry
from liftbridge.broker.time_slices import in_slices
from liftbridge.core.metadata.model import PartitionKey
from liftbridge.net.rpc import CallContext, RpcRequest, client_address
from liftbridge.proto import cluster_pb2
from liftbridge.util.containment import retrying
from liftbridge.util.prometheus import MetricFamilies

POLL_INTERVAL = 2.0
# The maximum number of throttled clients or streams that a report lists for each quota.
MAX_NAMED = 20

logger = logging.getLogger("liftbridge.quotas")


class QuotaService(BaseServerService):
    """The service that owns the publish and read quotas, and reports who exceeds them."""

    def __init__(self, services: ServiceRegistry) -> None:
        self._authorizer = services[AccessControlService].authorizer
        self._replicas = services[PartitionService].replicas
        self._paths = services[PartitionService].publisher.paths
        self._publishing = publishing = PublishQuotas(services.config, self._client_of)
        self._read = TokenBucketQuota("quotas.client.read.bytes", services.config.quotas.client_read_bytes)
        self._of_streams = publishing.stream_bytes
        self._all = [quota for quota in (*publishing.active, self._read) if quota.rate]
        self.publishing = publishing if publishing.active else None
        self._from_nats: dict[PartitionKey, int] = {}  # byte counts at the last poll
        self._exceeded: dict[str, tuple[float, int]] = {}  # by stream: (time last exceeded, bytes per second)
        self._excess = 0

    async def start(self) -> None:
        if self._all:
            self.tasks.start_soon(retrying, "quotas", self._watch)

    def _client_of(self, context: CallContext) -> str:
        login = identity_of(context) if self._authorizer is None else self._authorizer.client_of(context)
        return login or _address_of(context.peer)

    def recorders(self, subject: str) -> Sequence[str]:
        """Return the streams whose quotas apply to a message on a subject."""
        return self._paths.recorders(subject) if self._of_streams.rate else ()

    @property
    def limits_reads(self) -> bool:
        return bool(self._read.rate)

    def reader(self, request: RpcRequest) -> ReadThrottle | None:
        """Return the throttle for a call that reads messages, or None if there is no read quota."""
        if not self._read.rate:
            return None
        return ReadThrottle(self._read, self._client_of(request.context), request)

    async def _watch(self) -> None:
        logged: set[tuple[str, str, bool]] = set()
        while True:
            began = trio.current_time()
            await trio.sleep(POLL_INTERVAL)
            if self._of_streams.rate:
                await self._count_from_nats(trio.current_time() - began)
            for quota in self._all:
                quota.forget_idle()
            current = {
                (each.quota, each.client or each.stream, bool(each.from_nats)) for each in self.reached()
            }
            for key, owner, from_nats in sorted(current - logged):
                effect = (
                    "by messages from NATS, which cannot be slowed down" if from_nats else "and slowed down"
                )
                logger.warning("%r is above %s %s", owner, key, effect)
            logged = current

    async def _count_from_nats(self, seconds: float) -> None:
        """Find the streams whose quota is exceeded by messages that are published directly to NATS."""
        before = self._from_nats
        self._from_nats = {}
        sizes: Counter[str] = Counter()
        async for partition in in_slices(self._replicas):
            if size := partition.counts.bytes_from_nats:
                key = key_of(partition)
                self._from_nats[key] = size
                sizes[partition.stream.name] += max(0, size - before.get(key, 0))
        now = trio.current_time()
        self._exceeded = {
            name: each for name, each in self._exceeded.items() if now - each[0] < RECENT_SECONDS
        }
        for name, size in sizes.items():
            if (excess := size - int(self._of_streams.rate * seconds)) > 0:
                self._excess += excess
                self._exceeded[name] = now, round(size / seconds)

    def reached(self) -> Iterator[cluster_pb2.ReachedQuota]:
        """Yield the clients and streams that exceeded a quota within the last `RECENT_SECONDS`."""
        for quota in self._all:
            for owner in quota.slowed()[:MAX_NAMED]:
                stream, client = (owner, "") if quota.of_streams else ("", owner)
                yield cluster_pb2.ReachedQuota(
                    quota=quota.key, limit=quota.rate, client=client, stream=stream
                )
        quota = self._of_streams
        for name, (_, rate) in islice(self._exceeded.items(), MAX_NAMED):
            yield cluster_pb2.ReachedQuota(quota=quota.key, limit=quota.rate, stream=name, from_nats=rate)

    def add_metrics(self, metrics: MetricFamilies) -> None:
        limit = metrics.gauge("quota_limit", "The quotas that are set, per second.")
        slowed = metrics.gauge(
            "quota_slowed", "Clients or streams that a quota has slowed down in the last 10 s."
        )
        delays = metrics.counter("quota_delays_total", "How often calls have waited for a quota.")
        seconds = metrics.counter(
            "quota_delay_seconds_total", "Total time that calls have waited for a quota."
        )
        for quota in self._all:
            limit.add(quota.rate, quota=quota.key)
            slowed.add(len(quota.slowed()), quota=quota.key)
            delays.add(quota.delays, quota=quota.key)
            seconds.add(quota.delay_seconds, quota=quota.key)
        text = "Unary calls that were refused, because they could not wait for a quota."
        metrics.counter("quota_refusals_total", text, self._publishing.refused)
        text = "Bytes that programs have published directly to NATS, which no quota can slow down."
        metrics.counter("quota_from_nats_bytes_total", text, self._replicas.counts.bytes_from_nats)
        text = "Bytes published directly to NATS in excess of the stream's quota."
        metrics.counter("quota_from_nats_excess_bytes_total", text, self._excess)


@lru_cache(4096)
def _address_of(peer: str) -> str:
    return client_address(peer).partition(":")[2]
