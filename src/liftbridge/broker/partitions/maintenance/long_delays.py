"""Finds delayed jobs that retention or expiry would remove before they are due.

The server that receives a publish refuses such a job, so the client gets the error even if it asks for no
ack. Two cases cannot be refused: jobs that are published directly to NATS, and a retention that is shortened
later. Both are reported as health problems of the server. Restores and mirrors append without these checks.

Tests: tests/system/server/test_server_queue_health.py.
"""

from __future__ import annotations

import shlex
import time
from collections.abc import Iterable, Iterator, Mapping

from liftbridge.broker.config import ServerConfig
from liftbridge.broker.config.partition_settings import partition_settings
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.broker.services import ServerProblem
from liftbridge.native._wire import delay_refusal
from liftbridge.proto import api_pb2
from liftbridge.protocol.conditions import StatusCondition
from liftbridge.protocol.metadata_errors import invalid
from liftbridge.util.quantities import SECOND


class RetentionMaxAgeCache(dict[bytes, int]):
    """A cache of each stream's retention age in ns (0 for unlimited), keyed by stream name. The C publish
    pipeline reads it."""

    def __init__(self, config: ServerConfig, controller: MetadataController) -> None:
        self._config = config
        self._state = controller.state
        controller.subscribe(lambda *_: self.clear(), self.clear)

    def __missing__(self, name: bytes) -> int:
        if (stream := self._state.streams.get(name.decode())) is None:
            return 0
        self[name] = partition_settings(self._config, stream).log.retention_max_age_ns
        return self[name]

    def check(self, headers: Mapping[str, bytes], streams: Iterable[str]) -> None:
        """Raise INVALID_ARGUMENT if every one of `streams` would remove a delayed message before
        it is due."""
        message = api_pb2.Message(headers=headers).SerializeToString()
        refusals = [delay_refusal(message, name, self[name]) for name in map(str.encode, streams)]
        if refusals and all(refusals):
            raise invalid(refusals[0])


def delay_beyond_retention(partition: PartitionReplica, delay: int) -> ServerProblem | None:
    """Return a health problem if a job with this delay would outlive the partition's retention."""
    retention = partition.settings.log.retention_max_age_ns
    name = partition.stream.name
    if not 0 < retention < delay:
        return None
    return ServerProblem(
        StatusCondition.DELAY_BEYOND_RETENTION,
        f"stream {name!r} has jobs whose delay is longer than its retention of {retention / SECOND:.10g} s, "
        "so they are removed before they are due",
        f"raise it with `liftbridge stream edit {shlex.quote(name)} --retention-max-age`",
    )


def problems_of_delays(partitions: Iterable[PartitionReplica]) -> Iterator[ServerProblem]:
    """Yield a health problem for each partition whose delayed jobs will be removed before they are due."""
    now = time.time_ns()
    for partition in partitions:
        delays = partition.counts.delays
        is_pending = now < delays.until and delays.offset >= partition.metadata.purged
        if is_pending and (problem := delay_beyond_retention(partition, delays.longest)):
            yield problem
        if now < delays.expiring_until:
            yield ServerProblem(
                StatusCondition.DELAY_BEYOND_RETENTION,
                f"stream {partition.stream.name!r} has received jobs whose delay is longer than their "
                "Nats-TTL, so they expire before they are due",
                "let their NATS publisher set a longer Nats-TTL, or none",
            )
