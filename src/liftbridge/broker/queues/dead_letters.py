"""Stores dead letters in the stream `<stream>.dead` exactly once, and looks them up.

The stream is created when the first dead letter is stored. Its subject is in the cluster's reserved
namespace, so no other stream records it, even with wildcards. If a stream of that name already exists, it is
used, but a default retention limit is overridden if dead letters would expire before the original jobs.

A queue's leader can die after storing a dead letter but before recording that in the queue's state. Each
pending job therefore records the lowest offset at which its dead letter may already exist. The leader of the
dead-letter stream searches from that offset before it appends. While a queue stores a large backlog, that
leader remembers what it has found, so that it reads each dead letter only once.

Tests: tests/system/server/test_server_queues.py, tests/virtual/test_virtual_consumers.py,
tests/virtual/test_virtual_growth.py.
"""

from __future__ import annotations

import logging
import time
from collections.abc import AsyncGenerator, Collection, Container
from contextlib import aclosing
from dataclasses import dataclass, field, replace

import trio

from liftbridge._log import RecordFilter
from liftbridge.broker.config import ServerConfig
from liftbridge.broker.config.partition_settings import in_effect, partition_settings
from liftbridge.broker.erasure.letters import without_erased_jobs
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.partitions.replica.leader_role import LeaderRole
from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.broker.queues.leaders import PartitionLeaderClient, append, committed, or_status, scan
from liftbridge.broker.requests import PeerRequest
from liftbridge.core.metadata.durability import dead_letters_of
from liftbridge.core.metadata.model import StreamRecord, StreamSettings, is_unfinished
from liftbridge.core.metadata.operations import CreateStreamOperation
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.metadata.stream_operations import EditStreamOperation
from liftbridge.core.metadata.validation import dead_letter_namespace, dead_letter_subject
from liftbridge.core.queues.state import DeadLetterRange
from liftbridge.log import BatchBuilder
from liftbridge.net.rpc import rpc_error
from liftbridge.proto import api_pb2, queue_pb2
from liftbridge.proto import queue_state_pb2 as pb
from liftbridge.protocol.dead_letters import dead_letter_headers, plain_text_refusal
from liftbridge.protocol.names import DEAD_LETTER_HEADER, DEAD_LETTER_SUFFIX
from liftbridge.protocol.reasons import Reason

LETTERS = PeerRequest("queues.letters", pb.LettersRequest, or_status(pb.LettersAnswer))
# The size limit for the dead letters in one request or response. A single dead letter may exceed it.
MAX_BYTES = 1 << 20
_MAX_SEARCHES = 256
# Edits of these settings of a stream also apply to its dead letters.
_DURABILITY_SETTINGS = ("durability", "min_isr", "sync_policy")

logger = logging.getLogger("liftbridge.queues")


def queue_id(partition: PartitionReplica, group: str, letters: DeadLetterRange) -> str:
    """Return the id with which a queue tags its dead letters from one partition.

    The id stays the same when the queue is restored or mirrored into another stream.
    """
    return f"{(letters.origin or partition.stream.stream_id.bytes).hex()}/{partition.metadata.id}/{group}"


def letter_of(job: api_pb2.Message, queue: str, group: str, reason: str, deliveries: int) -> bytes:
    """Encode the dead letter of a job."""
    headers = dead_letter_headers(job, queue, group, reason, deliveries)
    return api_pb2.Message(key=job.key, value=job.value, headers=headers).SerializeToString()


def job_of(letter: api_pb2.Message) -> api_pb2.Message:
    """Rebuild a job from its dead letter."""
    about = letter.headers
    headers = {name: value for name, value in about.items() if not name.startswith(DEAD_LETTER_HEADER)}
    return api_pb2.Message(
        offset=_origin(letter),
        key=letter.key,
        value=letter.value,
        timestamp=int(about[f"{DEAD_LETTER_HEADER}Timestamp"]),
        stream=about[f"{DEAD_LETTER_HEADER}Stream"].decode(),
        partition=int(about[f"{DEAD_LETTER_HEADER}Partition"]),
        subject=about[f"{DEAD_LETTER_HEADER}Subject"].decode(),
        headers=headers | {"subject": about[f"{DEAD_LETTER_HEADER}Subject"]},
    )


def _origin(letter: api_pb2.Message) -> int:
    return int(letter.headers[f"{DEAD_LETTER_HEADER}Offset"])


def _longer_retention(config: ServerConfig, of: StreamRecord, dead: StreamRecord) -> dict[str, int]:
    """Return the settings that a dead-letter stream needs to retain dead letters as long as their jobs.

    The dead-letter stream holds the dead letters of all partitions and groups, so no size limit would be
    safe. 0 means no limit.
    """
    job, letter = (in_effect(record, partition_settings(config, record)) for record in (of, dead))
    needed = {name: 0 for name in ("retention_max_bytes", "retention_max_messages") if getattr(letter, name)}
    job_age = job.retention_max_age_ms or 0
    letter_age = letter.retention_max_age_ms or 0
    if letter_age and (job_age > letter_age or not job_age):
        needed["retention_max_age_ms"] = job_age
    return needed


async def extend_retention(
    config: ServerConfig, controller: MetadataController, name: str, *, edited: bool
) -> None:
    """Make `<name>.dead` retain messages at least as long as the stream `name`. Raises MetadataError.

    Limits that are set explicitly on the dead-letter stream are normally kept. They are extended only if the
    server created that stream and `edited` is true, meaning that the retention of `name` has just changed.
    """

    def extension(state: ClusterState) -> EditStreamOperation | None:
        of = state.streams.get(name)
        dead = state.streams.get(name + DEAD_LETTER_SUFFIX)
        if of is None or dead is None or is_unfinished(dead) or (dead.mirror is not None and not edited):
            return None
        needed = _longer_retention(config, of, dead)
        if not edited:
            needed = {key: value for key, value in needed.items() if getattr(dead.settings, key) is None}
        elif dead_letter_namespace(dead.name, dead.subject) is None:
            return None  # a user created this stream, and it may be unrelated to queues
        settings = StreamSettings(**needed)  # type: ignore[arg-type]
        return (
            EditStreamOperation(dead.name, dead.stream_id, settings, (), dead.guarantees) if needed else None
        )

    if extension(controller.state) is not None and await controller.change(extension) is not None:
        logger.info("stream %s now keeps dead letters as long as their jobs", name + DEAD_LETTER_SUFFIX)


async def follow_durability(controller: MetadataController, name: str, edited: Collection[str]) -> None:
    """Pass the `edited` settings of a stream that make it durable on to its dead letters.

    Raises MetadataError.
    """

    def edit(state: ClusterState) -> EditStreamOperation | None:
        of = state.streams.get(name)
        dead = dead_letters_of(state.streams, name)
        if of is None or dead is None or is_unfinished(dead):
            return None
        values = {each: getattr(of.settings, each) for each in _DURABILITY_SETTINGS if each in edited}
        reset = tuple(each for each, value in values.items() if value is None)
        return EditStreamOperation(dead.name, dead.stream_id, StreamSettings(**values), reset, of.guarantees)

    if any(each in edited for each in _DURABILITY_SETTINGS) and edit(controller.state) is not None:
        await controller.change(edit)


@dataclass
class _Search:
    """The dead letters of a queue from `first` up to `end`, as the offset of the latest one of each job."""

    first: int
    end: int
    found: dict[int, int] = field(default_factory=dict)


class DeadLetterStore:
    """Access to the dead-letter streams of all queues. Methods raise RpcFailedError and MetadataError."""

    def __init__(self, config: ServerConfig, leaders: PartitionLeaderClient) -> None:
        self._config = config
        self._leaders = leaders
        # Dead letters are stored under this subject. No stream subscribes to it, so a copy that a client
        # republishes is not mistaken for a real dead letter.
        self._subject = f"{leaders.controller.namespace}.dead".encode()
        self._locks: dict[bytes, trio.Lock] = {}
        self._searches: dict[tuple[bytes, int, str], _Search] = {}  # by stream, leader epoch and queue
        leaders.serve(LETTERS, self._answer)

    async def find_stream(self, of: StreamRecord) -> StreamRecord | None:
        """Return the dead-letter stream of a stream, if it exists, after catching up with the controller."""
        await self._leaders.refresh()
        return self._leaders.state.streams.get(of.name + DEAD_LETTER_SUFFIX)

    async def create_stream(self, of: StreamRecord, *, for_clients: bool = False) -> StreamRecord:
        """Return the dead-letter stream of a stream, creating it with the same durability if necessary.

        Like any new stream, it begins with the servers that there are, and the controller adds the missing
        replicas later. Raises MetadataError, with UNAVAILABLE while too few servers remain. `for_clients`
        adds what letters need that a client publishes: deduplication, and no copies on NATS.
        """
        controller = self._leaders.controller
        name = of.name + DEAD_LETTER_SUFFIX

        def creation(state: ClusterState) -> CreateStreamOperation:
            inheriting = replace(of, settings=StreamSettings())
            return controller.catalog.build_creation(
                state,
                name=name,
                subject=dead_letter_subject(controller.namespace, of.stream_id),
                replication_factor=of.replication_factor,
                grows=True,
                partitions=1,
                settings=StreamSettings(
                    compact_enabled=False,
                    optimistic_concurrency_control=False,
                    encryption=of.settings.encryption,
                    min_isr=of.settings.min_isr,
                    sync_policy=of.settings.sync_policy,
                    compression=of.settings.compression,
                    dedup_window_ms=controller.catalog.stored_defaults.dedup_window_ms
                    if for_clients
                    else None,
                    nats_copies=False if for_clients else None,
                    **_longer_retention(self._config, of, inheriting),  # type: ignore[arg-type]
                ),
            )

        if name not in controller.state.streams:
            await controller.catalog.create_if_missing(name, creation)
        dead = controller.state.stream(name)
        self._check_encryption(of, dead)
        return dead

    def _check_encryption(self, of: StreamRecord, dead: StreamRecord) -> None:
        """Refuse to store encrypted jobs as plain text, unless `dead` has turned encryption off by name."""
        jobs, letters = (partition_settings(self._config, each).log.encryption for each in (of, dead))
        if jobs and not letters and dead.settings.encryption is None:
            raise rpc_error(Reason.FAILED_PRECONDITION, plain_text_refusal(of.name))

    async def find(
        self,
        of: PartitionReplica,
        group: str,
        letters: DeadLetterRange,
        start: int,
        most: int,
        job: int | None = None,
        skip: Container[int] = (),
    ) -> list[queue_pb2.DeadJob]:
        """Return up to `most` dead jobs of a queue, from the dead-letter offset `start` on.

        `job` restricts the search to the job with that offset. Jobs in `skip` are omitted.
        """
        dead_jobs: list[queue_pb2.DeadJob] = []
        since = max(start, letters.first)
        stream = await self.find_stream(of.stream) if since < letters.until else None
        if stream is None or stream.stream_id.bytes != letters.stream_id:
            return dead_jobs
        request = pb.LettersRequest(
            queue=queue_id(of, group, letters), most=most, job=() if job is None else (job,)
        )
        while since < letters.until and len(dead_jobs) < most:
            request.since = since
            request.until = letters.until
            answer = await self.ask(stream, request)
            columns = answer.offsets, answer.jobs, answer.reasons, answer.deliveries, answer.timestamps
            dead_jobs += (
                queue_pb2.DeadJob(
                    partition=of.metadata.id,
                    offset=offset,
                    reason=reason,
                    deliveries=count,
                    died=died,
                    letter=letter,
                )
                for letter, offset, reason, count, died in zip(*columns, strict=True)
                if letter not in letters.settled and offset not in skip
            )
            since = answer.next
        return dead_jobs[:most]

    async def ask(self, stream: StreamRecord, request: pb.LettersRequest) -> pb.LettersAnswer:
        request.stream = stream.name
        request.stream_id = stream.stream_id.bytes
        return await self._leaders.ask((stream.name, 0), LETTERS, request)

    async def _answer(self, request: pb.LettersRequest) -> pb.LettersAnswer:
        partition, leader_role = await self._leaders.led_partition(request.stream, 0)
        if partition.stream.stream_id.bytes != request.stream_id:
            raise rpc_error(Reason.ABORTED, f"stream {request.stream!r} was deleted and created again")
        if request.offsets:
            return await self._read(partition, request)
        if not request.letters:
            return await self._find(partition, request)
        lock = self._locks.setdefault(request.stream_id, trio.Lock())
        try:
            async with lock:
                found = await self._search(partition, request, await committed(partition, leader_role))
                self._append_missing(partition, leader_role, request, found)
                return pb.LettersAnswer(next=await committed(partition, leader_role))
        finally:
            if not lock.locked():
                self._locks.pop(request.stream_id, None)

    async def _search(
        self, partition: PartitionReplica, request: pb.LettersRequest, end: int
    ) -> dict[int, int]:
        """Return the offset of each job's latest dead letter, for those from `request.since` on at least."""
        key = request.stream_id, partition.metadata.leader_epoch, request.queue
        search = self._searches.pop(key, None)
        if search is None or not search.first <= request.since <= search.end:
            search = _Search(request.since, request.since)
        async for letter in self._scan(partition, request, search.end, end):
            search.found[_origin(letter)] = letter.offset
        search.end = max(search.end, end)
        if request.more:
            self._searches[key] = search
            if len(self._searches) > _MAX_SEARCHES:  # the leaders of some queues may have died
                del self._searches[next(iter(self._searches))]
        return search.found

    def _append_missing(
        self,
        partition: PartitionReplica,
        leader_role: LeaderRole,
        request: pb.LettersRequest,
        found: dict[int, int],
    ) -> None:
        builder = BatchBuilder()
        now = time.time_ns()
        new = list(map(api_pb2.Message.FromString, request.letters))
        # The queue may have read a job just before its erasure. Nothing may wait between here and the append.
        if of := self._leaders.state.streams.get(partition.stream.name.removesuffix(DEAD_LETTER_SUFFIX)):
            new = without_erased_jobs(of, new)
        for letter in new:
            if found.get(_origin(letter), -1) < max(request.since, partition.metadata.purged):
                builder.add_record(
                    key=letter.key or None,
                    value=letter.value,
                    timestamp=now,
                    subject=self._subject,
                    headers=api_pb2.Message(headers=letter.headers).SerializeToString(deterministic=True),
                )
        if builder.count and partition.metadata.readonly:
            text = f"stream {partition.stream.name!r} is readonly; SetStreamReadonly makes it writable"
            raise rpc_error(Reason.READONLY, text)
        if builder.count:
            append(partition, leader_role, builder)

    def _scan(
        self, partition: PartitionReplica, request: pb.LettersRequest, first: int, limit: int
    ) -> AsyncGenerator[api_pb2.Message, None]:
        headers = [(f"{DEAD_LETTER_HEADER}Id".encode(), request.queue.encode())]
        headers += [(f"{DEAD_LETTER_HEADER}Offset".encode(), b"%d" % offset) for offset in request.job]
        only = RecordFilter(subjects=[self._subjects_in(partition.stream)], headers=headers)
        return scan(partition, max(first, partition.metadata.purged), limit, only)

    def _subjects_in(self, stream: StreamRecord) -> bytes:
        """Return the subject filter that selects dead letters.

        Restored and mirrored dead letters have the namespace of their original cluster, so the filter matches
        any namespace, unless the stream's own subjects could let ordinary messages match it too.
        """
        records_such = any(subject.endswith((DEAD_LETTER_SUFFIX, "*", ">")) for subject in stream.subjects)
        return self._subject if records_such else b"*" + DEAD_LETTER_SUFFIX.encode()

    async def _find(self, partition: PartitionReplica, request: pb.LettersRequest) -> pb.LettersAnswer:
        answer = pb.LettersAnswer(next=request.until)
        async with aclosing(self._scan(partition, request, request.since, request.until)) as letters:
            async for letter in letters:
                if len(answer.jobs) >= request.most:
                    answer.next = letter.offset
                    break
                answer.offsets.append(letter.offset)
                answer.jobs.append(_origin(letter))
                answer.reasons.append(letter.headers[f"{DEAD_LETTER_HEADER}Reason"].decode(errors="replace"))
                answer.deliveries.append(int(letter.headers[f"{DEAD_LETTER_HEADER}Deliveries"]))
                answer.timestamps.append(letter.timestamp)
        return answer

    async def _read(self, partition: PartitionReplica, request: pb.LettersRequest) -> pb.LettersAnswer:
        """Read dead letters by offset until `MAX_BYTES` is reached.

        The response also lists the offsets that were looked up, including those that had no dead letter.
        """
        answer = pb.LettersAnswer()
        size = 0
        for offset in request.offsets:
            answer.offsets.append(offset)
            async for letter in self._scan(partition, request, offset, offset + 1):
                answer.letters.append(letter.SerializeToString())
                size += len(answer.letters[-1])
            if size >= MAX_BYTES:
                break
        return answer
