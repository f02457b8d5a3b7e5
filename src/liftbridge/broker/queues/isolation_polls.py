"""Coordinates a queue's partitions, so that a job suspected of causing crashes has a worker to itself.

The job's partition repeatedly sends an isolation poll, which asks the other partitions to give that worker no
jobs. Each server gets one poll for all the partitions that it leads. See `core/queues/isolation.py` for the
rules.

Tests: tests/client/queues/test_client_queue_isolation.py.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable

import trio

from liftbridge.broker.queues.leaders import PartitionLeaderClient, or_status
from liftbridge.broker.requests import PeerRequest
from liftbridge.core.queues.stored import FORMAT_LEVEL
from liftbridge.net.rpc import RpcFailedError
from liftbridge.proto import queue_state_pb2 as pb
from liftbridge.protocol.metadata_errors import MetadataError

ISOLATE = PeerRequest("queues.isolate", pb.IsolationPoll, or_status(pb.IsolationAnswer))
POLL_TIMEOUT = 1.0

Reserve = Callable[[tuple[str, int, str], pb.IsolationPoll], Awaitable[list[str]]]
"""A function that applies a poll to a local queue, and returns the polled workers that hold jobs there."""


class WorkerIsolationCoordinator:
    """The sender and receiver of isolation polls between the leaders of a queue's partitions."""

    def __init__(self, leaders: PartitionLeaderClient, reserve: Reserve) -> None:
        self._leaders = leaders
        self._reserve = reserve
        leaders.serve(ISOLATE, self._answer)

    async def poll(self, name: pb.Name, workers: dict[str, bool]) -> set[str]:
        """Ask the other partitions of a queue to send no more jobs to `workers`.

        Returns the workers that may still hold jobs from those partitions.
        """
        state, busy = self._leaders.state, set[str]()
        stream = state.streams.get(name.stream)
        by_leader: defaultdict[str, list[int]] = defaultdict(list)
        for model in () if stream is None else stream.partitions:
            # Skip partitions that have no leader, or whose leader's version does not support these polls.
            # Waiting for them would mean that no suspect job is ever confirmed to have run alone.
            leader = state.brokers.get(model.leader)
            if model.id != name.partition and leader and leader.feature_level >= FORMAT_LEVEL:
                by_leader[model.leader].append(model.id)

        async def ask(partitions: list[int]) -> None:
            request = pb.IsolationPoll(name=name, workers=workers, partitions=partitions)
            where = name.stream, partitions[0]
            try:
                answer = await self._leaders.ask(where, ISOLATE, request, POLL_TIMEOUT)
            except (RpcFailedError, MetadataError):
                busy.update(workers)
            else:
                busy.update(answer.busy)

        async with trio.open_nursery() as nursery:
            for partitions in by_leader.values():
                nursery.start_soon(ask, partitions)
        return busy

    async def _answer(self, request: pb.IsolationPoll) -> pb.IsolationAnswer:
        name, busy = request.name, set()
        for number in request.partitions:
            partition = self._leaders.streams.partition(name.stream, number)
            problem = None if partition is None else partition.problem
            if problem is None or problem.reads:  # an unreadable partition delivers no jobs
                busy.update(await self._reserve((name.stream, number, name.group), request))
        return pb.IsolationAnswer(busy=busy)
