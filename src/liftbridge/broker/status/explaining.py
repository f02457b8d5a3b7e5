"""The handler of `ExplainMessage`, which reports the history of one message.

An operator can call any server. That server asks every replica what its log holds at the offset, and when it
synced and committed that offset (`OffsetTimeline` in `_wire`). The message is described from the leader's
response, or from another replica's if the leader does not respond.

Invariants:
- The response contains only what replicas have reported. A slow, dead or outdated replica is
  shown as unknown.
- The response contains no key, value or header, and no details of an erased or purged message.

Tests: tests/system/server/test_server_explain.py, tests/virtual/test_virtual_reports.py.
"""

from __future__ import annotations

from collections.abc import Mapping

import trio

from liftbridge.broker.cluster.live_servers import ask_live
from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.requests import NoResponse, PeerRequest
from liftbridge.broker.services import ServiceRegistry
from liftbridge.core.metadata.model import PartitionRecord, StreamRecord
from liftbridge.core.metadata.operation_format import decode_stream_id
from liftbridge.core.metadata.pausing import named_partition
from liftbridge.log import CorruptBatchError, Log, LogError
from liftbridge.log.layout import LogFormatError, parse_batch_header
from liftbridge.proto import api_pb2, cluster_pb2, internal_pb2
from liftbridge.protocol.grpc_messages import PREFIX_SIZE
from liftbridge.protocol.metadata_errors import MetadataError, invalid
from liftbridge.protocol.names import ADDED_HEADERS
from liftbridge.protocol.reasons import Reason
from liftbridge.util.quantities import INT64_MAX

_Response = cluster_pb2.ExplainMessageResponse
EXPLAIN = PeerRequest("replicas.explain", internal_pb2.ExplainQuestion, _Response)


class ExplainHandler:
    """The handler of `ExplainMessage`, and of the related requests from other servers."""

    def __init__(self, services: ServiceRegistry) -> None:
        self._controller = services[ClusterService].controller
        self._replicas = services[PartitionService].replicas
        self._pausing = services[PartitionService].pausing
        self._cluster = services[ClusterService].cluster
        self._cluster.requests.serve(EXPLAIN, self._answer)

    async def explain(self, request: cluster_pb2.ExplainMessageRequest) -> _Response:
        """Return the history of a message. Raises MetadataError."""
        if not 0 <= request.offset < INT64_MAX:
            raise invalid(f"{request.offset} is not the offset of a message")
        if request.stream not in self._controller.state.streams:
            await self._controller.refresh()
        stream, metadata = self._resolve(request)
        if request.resume and metadata.paused:
            await self._pausing.resumed(stream.name, metadata.id)
            stream, metadata = self._resolve(request)
        answers = await self._ask_replicas(stream, metadata, request.offset)
        response = _merge_responses(metadata, answers, request.offset)
        if response.state == "behind":
            raise MetadataError(
                Reason.NOT_FOUND,
                f"partition {metadata.id} of stream {stream.name!r} has no offset {request.offset} yet; its "
                f"next message gets offset {answers[metadata.leader].replicas[0].next}",
            )
        return response

    def _resolve(self, request: cluster_pb2.ExplainMessageRequest) -> tuple[StreamRecord, PartitionRecord]:
        stream = self._controller.state.stream(request.stream)
        return stream, named_partition(stream, request.partition if request.HasField("partition") else None)

    async def _ask_replicas(
        self, stream: StreamRecord, metadata: PartitionRecord, offset: int
    ) -> dict[str, _Response]:
        question = internal_pb2.ExplainQuestion(
            stream_id=stream.stream_id.bytes, partition=metadata.id, offset=offset
        )
        responses = await ask_live(self._cluster, metadata.replicas, EXPLAIN, question)
        return {
            broker: _unknown(each.reason) if isinstance(each, NoResponse) else each
            for broker, each in responses.items()
        }

    async def _answer(self, question: internal_pb2.ExplainQuestion) -> _Response:
        """Report what the local replica holds at an offset."""
        partition = self._replicas.replica((decode_stream_id(question.stream_id), question.partition))
        if partition is None:
            return _unknown("it has not opened the partition yet")
        return await _describe_local(partition, question.offset)


def _unknown(reason: str) -> _Response:
    return _Response(state="unknown", replicas=[cluster_pb2.MessageCopy(state="unknown", reason=reason)])


async def _describe_local(partition: PartitionReplica, offset: int) -> _Response:
    """Describe the message at an offset from the local replica alone."""
    replica_log = partition.replica_log
    if not replica_log.is_open or partition.offline_reason:
        closed = "the partition is paused" if partition.metadata.paused else "its log is not open"
        return _unknown(partition.offline_reason or closed)
    log = replica_log.log
    try:
        response = await trio.to_thread.run_sync(_read, log, offset)
    except (OSError, LogError, LogFormatError) as error:
        return _unknown(f"its log cannot be read: {error}")
    (copy,) = response.replicas
    copy.next = log.next_offset
    if copy.state == "stored":
        copy.synced = offset < log.synced_offset
        copy.synced_time = replica_log.sync_times.time_of(offset)
        response.committed_time = replica_log.commit_times.time_of(offset)
    response.committed = offset <= replica_log.high_watermark
    if offset in partition.metadata.erasures.offsets:
        response.state = "erased"
    elif offset < partition.metadata.purged:
        response.state = "purged"
    return response


def _read(log: Log, offset: int) -> _Response:
    """Describe what a log holds at an offset. Blocks. Raises OSError, LogError and LogFormatError."""
    response = _Response()
    copy = response.replicas.add()
    if offset >= log.next_offset:
        response.state = copy.state = "behind"
        return response
    try:
        digests, _, _ = log.reader.digests(offset, offset + 1, 1 << 20)
        frame, _ = log.reader.read_frames(offset, offset + 1, b"")
        batch = log.reader.batch_with(offset) if digests else None
    except CorruptBatchError as error:
        response.state = copy.state = "damaged"
        copy.reason = error.reason
        return response
    if batch is None:
        response.state = "removed" if offset < log.start_offset else "empty"
        copy.state = "absent"
        return response
    response.state = "stored" if frame else "expired"
    copy.state = "stored"
    copy.digest = digests[8:]
    copy.file, copy.position, header = batch[0].name, batch[1], parse_batch_header(batch[2])
    if frame:
        message = api_pb2.Message.FromString(frame[PREFIX_SIZE:])
        headers = {name: value for name, value in message.headers.items() if name not in ADDED_HEADERS}
        response.message.CopyFrom(
            cluster_pb2.MessageFacts(
                subject=message.subject,
                timestamp=message.timestamp,
                key_bytes=len(message.key),
                value_bytes=len(message.value),
                headers=len(headers),
                header_bytes=sum(len(name.encode()) + len(value) for name, value in headers.items()),
                leader_epoch=header.epoch,
                batch_messages=header.count,
                batch_bytes=header.raw_length,
                batch_stored_bytes=header.length,
                compression=header.codec,
                encrypted=header.encrypted,
            )
        )
    return response


def _merge_responses(metadata: PartitionRecord, answers: Mapping[str, _Response], offset: int) -> _Response:
    """Merge the responses of all replicas into the history of one message."""

    def rank(broker: str) -> tuple[bool, bool, bool]:
        state = answers[broker].state
        is_silent = state in ("unknown", "damaged") or (state == "behind" and broker != metadata.leader)
        return is_silent, broker != metadata.leader, broker not in metadata.isr

    source = min(answers, key=rank)
    best = answers[source]
    digest = answers[source].replicas[0].digest
    response = _Response(partition=metadata.id, state=best.state, source=source)
    if rank(source)[0]:
        damaged = any(each.state == "damaged" for each in answers.values())
        response.state = "damaged" if damaged else "unknown"
        response.source = ""
    if offset in metadata.erasures.offsets:
        response.state = "erased"
    elif offset < metadata.purged:
        response.state = "purged"
    if response.state == "stored":
        response.message.CopyFrom(best.message)
    for broker, answer in answers.items():
        copy = response.replicas.add(
            broker=broker, leader=broker == metadata.leader, in_sync=broker in metadata.isr
        )
        copy.MergeFrom(answer.replicas[0])
        if copy.digest and digest and copy.digest != digest:
            copy.state = "different"
        elif copy.digest:
            response.committed |= answer.committed
            response.committed_time = response.committed_time or answer.committed_time
        copy.ClearField("digest")  # a caller could use the digest to guess a short value
    response.committed |= best.committed
    return response
