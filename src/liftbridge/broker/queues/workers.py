"""The handler of the workers' calls `Work` and `Extend`: checks their requests, and passes them to a queue.

The requests of a `Work` call are handled inline, in the read cycle that received them, without waking
the call's task.

Tests: tests/system/server/test_server_queues.py.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import partial

import trio
from google.protobuf.message import DecodeError

from liftbridge.broker.authz import RpcAuthorizer
from liftbridge.broker.forwarding.forwarder import RpcForwarder
from liftbridge.broker.queues.calls import WorkResponseSender
from liftbridge.broker.queues.queues import QueueManager
from liftbridge.broker.queues.running import RunningQueue, now
from liftbridge.broker.quotas.service import QuotaService
from liftbridge.core.metadata.validation import shown
from liftbridge.net.rpc import EncodedGrpcMessages, RpcFailedError, RpcRequest, decode_request, rpc_error
from liftbridge.proto import queue_pb2 as pb
from liftbridge.protocol.grpc_messages import PREFIX, PREFIX_SIZE
from liftbridge.protocol.queue_settings import MAX_DELIVER, MAX_GROUP_BYTES, is_name
from liftbridge.protocol.reasons import Reason

MAX_WORKER_BYTES = 128
MAX_CREDIT = 10_000
# The maximum length of each list of jobs in a request. It also bounds the queued notifications about jobs
# that a worker has lost: if there are more than `2 * MAX_OFFSETS`, the worker's call fails.
MAX_OFFSETS = 50_000
MIN_LEASE_MS = 1000
MAX_LEASE_MS = 3_600_000
MAX_AFTER_MS = 10 * 366 * 86_400_000
FIRST_REQUEST_TIMEOUT = 60.0

_invalid = partial(rpc_error, Reason.INVALID_ARGUMENT)


class WorkerHandler:
    """Serves workers. Its methods raise RpcFailedError and MetadataError."""

    def __init__(
        self,
        queues: QueueManager,
        authorizer: RpcAuthorizer | None,
        quotas: QuotaService,
        forwarder: RpcForwarder,
    ) -> None:
        self._queues = queues
        self._authorizer = authorizer
        self._quotas = quotas
        self._forwarder = forwarder

    async def work(self, messages: AsyncIterator[EncodedGrpcMessages], request: RpcRequest) -> None:
        first = EncodedGrpcMessages(b"")
        with trio.move_on_after(FIRST_REQUEST_TIMEOUT):
            first = await anext(messages, first)
        requests = _decode(first.data)
        if not requests or not requests[0].HasField("open"):
            raise _invalid("the first request of Work needs `open`")
        self._forwarder.identify(request)
        on_end = None
        if self._authorizer is not None:
            on_end = await self._authorizer.admit_first(request.context, requests[0], request.abort)
        try:
            local = partial(self._work, requests, messages, request)
            await self._forwarder.bidirectional(request, first, messages, local)
        finally:
            if on_end is not None:
                on_end()

    async def _work(
        self, first: list[pb.WorkRequest], later: AsyncIterator[EncodedGrpcMessages], request: RpcRequest
    ) -> None:
        asked = first[0].open
        _check_worker(asked)
        if asked.max_deliver > MAX_DELIVER:
            raise _invalid(f"max_deliver is {asked.max_deliver}; at most {MAX_DELIVER} is allowed")
        key = asked.stream, asked.partition, asked.group
        queue = await self._queues.get(key, create=True, new_only=asked.new_only)
        assert queue is not None, "it was created"
        queue.check()
        call = queue.core.open(asked, now())
        opened = pb.Opened(
            lease_ms=call.worker.lease_ms,
            reserve_ms=call.worker.reserve_ms,
            max_deliver=queue.core.state.retries.max_deliver,
            ordered=queue.core.state.keeps_order,
        )
        sender = WorkResponseSender(call, request, opened, self._quotas.reader(request))
        queue.attach(sender)
        first[0].ClearField("open")
        try:
            _handle(queue, sender, first)
            request.inlet.inline_handler = partial(_take, queue, sender)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_receive, queue, sender, later)
                nursery.start_soon(sender.pace, partial(queue.drained, call))
                await sender.run(partial(queue.drained, call))
                nursery.cancel_scope.cancel()
        finally:
            request.inlet.inline_handler = None
            queue.detach(sender)

    async def extend(self, message: pb.ExtendRequest) -> pb.ExtendResponse:
        _check_worker(message)
        stream = message.stream
        group = message.group
        queue = await self._queues.get((stream, message.partition, group), create=False)
        if queue is None:
            raise rpc_error(Reason.QUEUE_NOT_FOUND, f"stream {shown(stream)} has no queue {shown(group)}")
        queue.check()
        lost = queue.core.extend(message, now())
        queue.step()
        return pb.ExtendResponse(lost=sorted(lost))


async def _receive(
    queue: RunningQueue, sender: WorkResponseSender, requests: AsyncIterator[EncodedGrpcMessages]
) -> None:
    async for frames in requests:
        _take(queue, sender, frames.take())
    if queue.runs and not sender.failed:
        queue.core.leave(sender.call, now())
        sender.last = sender.call.received
        queue.step()


def _take(queue: RunningQueue, sender: WorkResponseSender, data: bytes | bytearray | memoryview) -> int:
    """Handle a buffer of complete requests, and return its length, since all of it is consumed."""
    try:
        _handle(queue, sender, _decode(data))
    except RpcFailedError as error:
        sender.fail(error)
    return len(data)


def _handle(queue: RunningQueue, sender: WorkResponseSender, requests: list[pb.WorkRequest]) -> None:
    queue.check()
    call = sender.call
    moment = now()
    try:
        for request in requests:
            if call.ended or sender.failed:
                return
            _check_request(request, call.received)
            queue.core.handle(call, request, moment)
            if len(call.lost) > 2 * MAX_OFFSETS:
                raise rpc_error(Reason.RESOURCE_EXHAUSTED, "the worker does not read its responses")
    finally:
        queue.step()


def _decode(data: bytes | bytearray | memoryview) -> list[pb.WorkRequest]:
    requests = []
    at = 0
    whole = bytes(data)
    while at < len(whole):
        begin = at + PREFIX_SIZE
        at = begin + PREFIX.unpack_from(whole, at)[1]
        try:
            requests.append(decode_request(pb.WorkRequest, whole[begin:at]))
        except DecodeError as error:
            raise _invalid(f"malformed protobuf: a request of Work is not a WorkRequest: {error}") from None
    return requests


def _check_request(request: pb.WorkRequest, last: int) -> None:
    if request.sequence <= last:
        raise _invalid(
            f"requests are out of order: sequence {request.sequence} follows {last}; each request needs a "
            "larger one"
        )
    if request.HasField("open"):
        raise _invalid("only the first request of Work has `open`")
    if request.credit > MAX_CREDIT:
        raise _invalid(f"the credit is {request.credit}; a worker holds at most {MAX_CREDIT} jobs")
    count = max(map(len, (request.start, request.done, request.retry, request.reject, request.release)))
    if count > MAX_OFFSETS:
        raise _invalid(f"a list of the request has {count} jobs; at most {MAX_OFFSETS} are allowed")
    for failure in request.retry:
        if failure.after_ms > MAX_AFTER_MS:
            raise _invalid(
                f"the retry delay of job {failure.offset} is {failure.after_ms} ms, more than ten years"
            )


def _check_worker(request: pb.Open | pb.ExtendRequest) -> None:
    for name, text, most in (
        ("group", request.group, MAX_GROUP_BYTES),
        ("worker", request.worker, MAX_WORKER_BYTES),
    ):
        if not is_name(text, most):
            raise _invalid(
                f"the {name} is {shown(text)}; it needs 1 to {most} bytes, and no control characters"
            )
    if request.lease_ms and not MIN_LEASE_MS <= request.lease_ms <= MAX_LEASE_MS:
        raise _invalid(f"lease_ms is {request.lease_ms}; it must be from {MIN_LEASE_MS} to {MAX_LEASE_MS}")
    if len(request.working) > MAX_OFFSETS:
        raise _invalid(f"`working` has {len(request.working)} jobs; at most {MAX_OFFSETS} are allowed")
    for job in request.working:
        if job.offset < 0 or job.delivery > MAX_DELIVER:
            raise _invalid(
                f"invalid job: `working` has offset {job.offset} with delivery {job.delivery}; the offset "
                f"must not be negative, and the delivery count must be at most {MAX_DELIVER}"
            )
