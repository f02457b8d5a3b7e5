"""Coordinates a queue's partitions, so that a job suspected of causing crashes has a worker to itself.

The job's partition repeatedly sends an isolation poll, which asks the other partitions to give that worker no
jobs. Each server gets one poll for all the partitions that it leads. See `core/queues/isolation.py` for the
rules.

Tests: tests/client/queues/test_client_queue_isolation.py.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from liftbridge.broker.queues.leaders import PartitionLeaderClient, is_final, or_status
from liftbridge.broker.requests import PeerRequest
from liftbridge.net.rpc import Status
from liftbridge.proto import queue_state_pb2 as pb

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
        stream = self._leaders.state.streams.get(name.stream)
        # Skip partitions that have no leader. Waiting for them would mean that no suspect job is ever
        # confirmed to have run alone.
        responses = await self._leaders.requests.ask_leaders(
            name.stream,
            [
                each.id
                for each in (stream.partitions if stream else ())
                if each.leader and each.id != name.partition
            ],
            ISOLATE,
            lambda partitions: pb.IsolationPoll(name=name, workers=workers, partitions=partitions),
            POLL_TIMEOUT,
            is_final=lambda _, answer: is_final(answer),
        )
        if responses.pending or any(isinstance(answer, Status) for answer in responses.answers):
            return set(workers)
        return {worker for answer in responses.answers for worker in answer.busy}

    async def _answer(self, request: pb.IsolationPoll) -> pb.IsolationAnswer:
        name = request.name
        busy = set()
        for number in request.partitions:
            partition = self._leaders.replicas.partition(name.stream, number)
            problem = None if partition is None else partition.worst_problem
            if problem is None or problem.reads:  # an unreadable partition delivers no jobs
                busy.update(await self._reserve((name.stream, number, name.group), request))
        return pb.IsolationAnswer(busy=busy)
