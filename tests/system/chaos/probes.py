"""Clients of a scene that measure its stream: the programs of `programs.py`, and probes of single servers.

A probe bypasses the proxies and has no retry logic, so it measures the servers alone. It also stays with a
server that the Python client would leave, and so sees the answers of a stale one.
"""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Sequence
from functools import partial

import anyio
import grpc
from harness import Server

from liftbridge.proto import api_pb2

from .clients import AGAIN_SECONDS, ATTEMPT_SECONDS, Client, Scene, note_refusal
from .jobs import check_jobs
from .programs import PROGRAMS, Workload, run_programs
from .progress import ACKS, CLIENT_SECONDS

ACK_INTERVAL = 0.1
ACK_TIMEOUT = 5.0
LATEST_INTERVAL = 0.2
# The limits that hold after every fault that leaves a majority healthy.
LIMITS = dict.fromkeys([ACKS, *PROGRAMS], CLIENT_SECONDS)


def subscription_at(server: Server) -> str:
    """Return the name under which the subscription to a server reports its progress."""
    return f"subscription at {server.server_id}"


def probes(servers: Sequence[Server]) -> list[Client]:
    """Return the clients of the scene whose progress is checked."""
    return [_run_programs, _publish, _ask_latest, *(_subscriber(server) for server in servers)]


def _run_programs(scene: Scene, who: str) -> None:
    async def run() -> None:
        work = Workload(scene.stream, scene.history, scene.progress, time.monotonic)
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(run_programs, scene.network.connect_async, work)
            await anyio.to_thread.run_sync(scene.over.wait, abandon_on_cancel=True)
            tasks.cancel_scope.cancel()
        for finding in check_jobs((), work.job_events, ()):  # the queue is not drained, so jobs may be open
            scene.history.fails(finding)

    anyio.run(run, backend="trio")


def _publish(scene: Scene, who: str) -> None:
    """Publish through each server in turn without waiting for acks, so that a lost ack delays no other."""

    def record(value: bytes, call: grpc.Future) -> None:
        if call.code() == grpc.StatusCode.OK:
            scene.history.acks(value, call.result().ack.offset)
            scene.progress.succeeds(ACKS, time.monotonic())
        else:
            note_refusal(scene, value, call)

    calls: list[grpc.Future] = []  # grpcio cancels a call that is no longer referenced
    for count, server in enumerate(itertools.cycle(scene.network.all)):
        if scene.over.wait(ACK_INTERVAL):
            break
        if server.is_up:
            value = scene.value(who, count)
            scene.history.sends(value)
            request = api_pb2.PublishRequest(stream=scene.stream, value=value, ackPolicy=api_pb2.ALL)
            call = scene.network.api(server).Publish.future(request, timeout=ACK_TIMEOUT)
            call.add_done_callback(partial(record, value))
            calls = [each for each in calls if not each.done()] + [call]
    for call in calls:
        call.exception()  # waits for the end of the call


def _ask_latest(scene: Scene, who: str) -> None:
    """Ask each server in turn for the newest message."""
    request = api_pb2.SubscribeRequest(
        stream=scene.stream, startPosition=api_pb2.LATEST, reverse=True, newestOnly=True
    )
    for server in itertools.cycle(scene.network.all):
        if scene.over.wait(LATEST_INTERVAL):
            return
        if not server.is_up:
            continue
        floor = scene.history.latest_floor
        call = scene.network.api(server).Subscribe(request, timeout=ATTEMPT_SECONDS)
        with contextlib.suppress(grpc.RpcError):
            next(call)  # the handshake
            scene.history.answers_latest(floor, next(call, None), server.server_id)
        call.cancel()


def _subscriber(server: Server) -> Client:
    def subscribe(scene: Scene, who: str) -> None:
        """Stay subscribed to one server. Both a message and `UNAVAILABLE` count as progress."""
        offset = 0
        while not scene.over.wait(4 * AGAIN_SECONDS):
            if not server.is_up:
                continue
            request = api_pb2.SubscribeRequest(
                stream=scene.stream, startPosition=api_pb2.OFFSET, startOffset=offset, readISRReplica=True
            )
            call = scene.network.api(server).Subscribe(request)
            try:
                with scene.cancelling(call):
                    next(call)  # the handshake
                    for message in call:
                        scene.history.reads(offset, message)
                        offset = message.offset + 1
                        scene.progress.succeeds(subscription_at(server), time.monotonic())
            except grpc.RpcError as error:
                if error.code() == grpc.StatusCode.UNAVAILABLE:
                    scene.progress.succeeds(subscription_at(server), time.monotonic())

    return subscribe
