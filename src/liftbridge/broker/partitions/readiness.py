"""Waits until the leaders of partitions, on any server, are ready to receive messages.

A stream is created or resumed as soon as the operation is committed, but messages published
before the leader has subscribed to NATS are lost. The client therefore gets its response only
when the leaders have subscribed or failed. Each remote leader receives one request, and responds
when it is ready. In a NATS cluster, the response also waits until the subscriptions have reached the other
NATS servers. The caller sets the timeout.

Tests: tests/system/server/test_server_streams.py, tests/system/clustering/test_cluster.py.
"""

from __future__ import annotations

import logging
import math
import shlex
from collections.abc import Iterable, Iterator
from functools import partial

import trio

from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.partitions.intake.subscribing import unneeded_subjects
from liftbridge.broker.partitions.ready_request import READY, about_partitions
from liftbridge.broker.partitions.replicas import ReplicaManager
from liftbridge.core.metadata.model import StreamRecord
from liftbridge.core.metadata.operation_format import decode_stream_id
from liftbridge.net.nats.connection import NatsConnection
from liftbridge.proto import internal_pb2

logger = logging.getLogger("liftbridge.cluster")


class LeaderReadinessWaiter:
    """A helper that waits until local and remote partition leaders are ready to receive messages.

    Arguments:
        ingest: the connection that delivers messages to partitions.
    """

    def __init__(
        self, cluster_service: ClusterService, replicas: ReplicaManager, ingest: NatsConnection
    ) -> None:
        self._controller = cluster_service.controller
        self._replicas = replicas
        self._ingest = ingest
        self._nats_paths = cluster_service.nats_paths
        self._requests = requests = cluster_service.cluster.requests
        self._propagation_timeout = cluster_service.cluster.timeouts.metadata_propagation
        requests.serve(READY, self._answer)

    async def wait_led(self, name: str, partition_id: int, until: float) -> bool:
        """Wait until a partition has a leader or the deadline `until` passes, and return whether it has one.

        Raises MetadataError if the partition no longer exists.
        """
        state = self._controller.state
        return await self._controller.wait_until(
            lambda: bool(state.partition(name, partition_id).leader), until - trio.current_time()
        )

    async def wait(self, stream: StreamRecord, partition_ids: Iterable[int] | None = None) -> list[str]:
        """Wait until the given partitions (by default, all) are ready to receive messages or have failed.

        This also waits briefly until the other servers know the stream, so that the client can use any of
        them. Without `partition_ids`, it then waits for the followers on this server, with no timeout.
        Returns the leaders' warnings about subjects that NATS refuses.
        """
        ids = range(len(stream.partitions)) if partition_ids is None else partition_ids
        state = self._controller.state
        requests = self._requests
        question = partial(about_partitions, state, stream)
        async with trio.open_nursery() as nursery:
            others = filter(state.registry.alive, requests.linked())
            nursery.start_soon(requests.ask_all, others, READY, question([]), self._propagation_timeout)
            # If a leader is down, publishers will get their own errors.
            responses = await requests.ask_leaders(stream.name, ids, READY, question, math.inf, retry=False)
            if partition_ids is None:
                await self._replicas.wait_ready(stream)
            if responses.answers:
                await self._nats_paths.wait_subscriptions_routed()
        for leader in {stream.partitions[number].leader for number in responses.pending}:
            logger.info("%s does not confirm that it knows stream %s", leader, stream.name)
        return [line for answer in responses.answers for line in answer.splitlines()]

    async def _answer(self, message: internal_pb2.AwaitPartitions) -> str:
        await self._controller.consensus.wait_applied(message.applied)
        stream_id = decode_stream_id(message.stream_id)
        for partition_id in message.partitions:
            await self._replicas.ready_leader(stream_id, partition_id)
        stream = self._controller.state.stream_by_id(stream_id)
        return "" if stream is None else "\n".join(self._warnings(stream))

    def _warnings(self, stream: StreamRecord) -> Iterator[str]:
        """Yield warnings about the subjects of a stream that NATS refuses to the leaders on this server."""
        refused = [
            each for each in self._replicas.of_stream(stream.name) if each.replica_log.problems.nats_refusal
        ]
        if refused:
            more = f" and {len(refused) - 1} more" if len(refused) > 1 else ""
            yield (
                f"stream {stream.name!r} misses messages in partition {refused[0].metadata.id}{more}, "
                f"because {refused[0].replica_log.problems.nats_refusal}"
            )
        yield from self.subject_notices([stream])

    def subject_notices(self, streams: Iterable[StreamRecord]) -> Iterator[str]:
        """Yield a notice for each subject that NATS refuses to a leader here, but that may well be unused.

        These are `<subject>.0`, which NATS permissions for an earlier release do not include, and the subject
        of a stream that needs no NATS. A partition problem would mark a working cluster as unhealthy.
        """
        refused = self._ingest.subscriptions.missing
        own = self._controller.broker
        for stream in streams if refused else ():
            if stream.partitions[0].leader != own:
                continue
            if stream.subject in refused and unneeded_subjects(stream, 0):
                yield (
                    f"stream {stream.name!r} stores no messages from NATS clients on {stream.subject!r}, "
                    f"because NATS refuses the subscription: {refused[stream.subject]}"
                )
            for subject in stream.zero_subjects:
                # If NATS refuses the main subject too, the partition already reports a problem.
                if subject in refused and subject.removesuffix(".0") not in refused:
                    yield (
                        f"stream {stream.name!r} does not store messages published to {subject!r}, because "
                        f"NATS refuses the subscription: {refused[subject]}. If nothing publishes to that "
                        f"subject, run `liftbridge stream edit {shlex.quote(stream.name)} "
                        "--no-nats-zero-suffix`"
                    )
