"""The client: one object for all features of a Liftbridge server, on Trio or asyncio.

Start with `connect`. It owns the tasks of all connections, so nothing continues to run after its block. One
task may enter such a block and another one leave it.
"""

from __future__ import annotations

import ssl
import zlib
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, nullcontext
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, overload

import anyio

from liftbridge.client._cluster.cluster import Cluster
from liftbridge.client._cluster.streams import requested
from liftbridge.client._connections.connection import NO_METADATA
from liftbridge.client._connections.credentials import Credentials, Token
from liftbridge.client._connections.routing import CURSORS, Router, open_router
from liftbridge.client._groups.consumer import Consumer
from liftbridge.client._publish.call import choose_partition, publish_one, refusal_of
from liftbridge.client._publish.key_warnings import KeyWarnings
from liftbridge.client._publish.numbering import Producers
from liftbridge.client._publish.partitioners import Partitioner
from liftbridge.client._publish.publisher import Publisher
from liftbridge.client._queues.delays import DeliverAt, delayed
from liftbridge.client._queues.methods import QueueMethods
from liftbridge.client._streams.existing_stream import compare
from liftbridge.client._streams.stream_subjects import (
    log_warnings,
    put_subjects,
    several_subjects,
    subjects_of,
)
from liftbridge.client._subscribe.filters import Filter
from liftbridge.client._subscribe.latest import Search
from liftbridge.client._subscribe.partition_watch import FirstPartition, PartitionWatch
from liftbridge.client._subscribe.subscription import OnGap, Subscription, Wanted, leader_info
from liftbridge.client._subscribe.whole_stream import WholeStream
from liftbridge.client._tables.call import TableCall
from liftbridge.client._tracing.traced_publishing import TracedPublisher
from liftbridge.client._tracing.tracing import reading_of, spans_of, with_send_span
from liftbridge.client._util.background import Job
from liftbridge.client.errors import (
    CursorsDisabledError,
    LiftbridgeError,
    NotFoundError,
    StreamDeletedError,
    StreamExistsError,
)
from liftbridge.client.options import Options
from liftbridge.client.values import (
    Ack,
    AckPolicy,
    Message,
    Metadata,
    PartitionInfo,
    StartPosition,
    StopPosition,
    StreamInfo,
    ack_of,
    ack_policy_of,
    wrong_type,
)
from liftbridge.proto import api_pb2
from liftbridge.protocol.stream_settings import SETTINGS

if TYPE_CHECKING:
    from typing_extensions import Unpack

    from liftbridge.client._publish.arguments import ToStream, ToSubject, WithAck

# Metadata of `SetCursor`: the creationTimestamp of the stream that the position is in.
CREATED = "liftbridge-stream-created"


class Client(TableCall, QueueMethods):
    """A client; made by `connect`. Every method may be used by many tasks at a time.

    Every call ends by its `timeout` in seconds, `Options.timeout` if there is none. All raise
    `UnavailableError` when no server could be reached in that time, `DeadlineExceededError` when one did not
    answer, `PermissionDeniedError`, `UnsupportedError` when the server does not have the call, and other
    `RpcError`s as the server says.
    """

    def __init__(self, router: Router, options: Options) -> None:
        self._router = router
        self._options = options
        self._producers = Producers()
        self._key_warnings = KeyWarnings(router, options)
        self.cluster = Cluster(router, options)
        """The calls for those who operate a cluster."""
        self.partition_watch = PartitionWatch(router, options)
        """Reports partitions that are added to a stream, for those who read all of them."""

    # -- streams ---------------------------------------------------------------------------------------

    async def create_stream(
        self,
        name: str,
        subject: str | Sequence[str] | None = None,
        *,
        partitions: int = 1,
        replication_factor: int = 1,
        group: str = "",
        retention_max_bytes: int | None = None,
        retention_max_messages: int | None = None,
        retention_max_age: timedelta | None = None,
        cleaner_interval: timedelta | None = None,
        segment_max_bytes: int | None = None,
        segment_max_age: timedelta | None = None,
        compact_enabled: bool | None = None,
        compact_max_goroutines: int | None = None,
        auto_pause_time: timedelta | None = None,
        auto_pause_disable_if_subscribers: bool | None = None,
        min_isr: int | None = None,
        optimistic_concurrency_control: bool | None = None,
        encryption: bool | None = None,
        compression: str | None = None,
        sync_policy: str | None = None,
        compact_tombstones: bool | None = None,
        dedup_window: timedelta | None = None,
        nats_acks: bool | None = None,
        nats_plain: bool | None = None,
        nats_zero_suffix: bool | None = None,
        exist_ok: bool = False,
        timeout: float | None = None,
    ) -> bool:
        """Create a stream and wait until its partitions are led.

        Args:
            name: unique in the cluster.
            subject: the NATS subject to record, wildcards allowed, or a list of them; the name if it is None.
                Messages that are published to the stream by its name get the first one.
            partitions: partition 0 records each subject, partition n `<subject>.<n>`.
            replication_factor: copies; -1 for one on every server.
            group: load-balance group, a NATS queue group.
            exist_ok: a stream of that name may exist. It stays as it is, and a warning is logged if it has
                other partitions, fewer replicas or other settings than asked for.

        The other arguments override the server's settings for this stream, None leaves them;
        docs/reference/configuration.md tells what they mean. Sizes are bytes, and times are `timedelta`s.

        Returns:
            Whether it was created; False if it existed.

        Raises:
            StreamExistsError: a stream of that name exists; with `exist_ok`, one that lacks a
                subject. If an earlier attempt of this call was cut off, the text says so: that one may have
                created it.
            ValueError: a time is a bare number that is implausibly short as milliseconds.
            InvalidArgumentError: the server refuses name, subject or a setting.
            UnsupportedError: there are several subjects, and the server knows only streams with one.
        """
        arguments = locals()
        subjects = subjects_of(name if subject is None else subject)
        request = api_pb2.CreateStreamRequest(
            name=name,
            group=group,
            partitions=partitions,
            replicationFactor=replication_factor,
        )
        put_subjects(request, subjects)
        for setting, value in requested(arguments).items():
            field = SETTINGS[setting].request_field
            if SETTINGS[setting].kind == "word":
                setattr(request, field, value)
            else:
                getattr(request, field).SetInParent()
                getattr(request, field).value = value
        try:
            with several_subjects(request):
                response = await self._call("CreateStream", request, timeout)
        except StreamExistsError as error:
            if not exist_ok:
                if error.cut_off:
                    error.message += "; an earlier attempt of this call was cut off and may have created it"
                raise
        else:
            log_warnings(api_pb2.CreateStreamResponse.FromString(response))
            return True
        finally:
            self._router.forget(name)
        await compare(
            await self._router.stream(name, timeout),
            self.cluster,
            subjects=subjects,
            partitions=partitions,
            replication_factor=replication_factor,
            settings={setting: arguments[setting] for setting in SETTINGS},
            timeout=timeout or self._options.timeout,
        )
        return False

    async def delete_stream(self, name: str, *, timeout: float | None = None) -> None:
        """Delete a stream and its messages.

        Raises:
            NotFoundError: there is no such stream. After an attempt that was cut off that counts as success.
        """
        try:
            await self._call("DeleteStream", api_pb2.DeleteStreamRequest(name=name), timeout)
        except NotFoundError as error:
            if not error.cut_off:
                raise
        finally:
            self._router.forget(name)

    async def pause_stream(
        self,
        name: str,
        partitions: Sequence[int] = (),
        *,
        resume_all: bool = False,
        timeout: float | None = None,
    ) -> None:
        """Pause partitions of a stream: they record nothing until a publish or a subscription resumes them.

        Args:
            partitions: which ones, none for all.
            resume_all: a publish to one resumes all that are paused.

        Raises:
            NotFoundError: there is no such stream or partition; nothing was paused.
        """
        request = api_pb2.PauseStreamRequest(name=name, partitions=partitions, resumeAll=resume_all)
        await self._call("PauseStream", request, timeout)
        self._router.forget(name)

    async def set_readonly(
        self,
        name: str,
        partitions: Sequence[int] = (),
        *,
        readonly: bool = True,
        timeout: float | None = None,
    ) -> None:
        """Make partitions of a stream read-only, or writable again.

        Args:
            partitions: which ones, none for all.
            readonly: the new state.

        Raises:
            NotFoundError: there is no such stream or partition; nothing was changed.
        """
        request = api_pb2.SetStreamReadonlyRequest(name=name, partitions=partitions, readonly=readonly)
        await self._call("SetStreamReadonly", request, timeout)
        self._router.forget(name)

    # -- metadata --------------------------------------------------------------------------------------

    async def metadata(
        self, streams: Sequence[str] = (), groups: Sequence[str] = (), *, timeout: float | None = None
    ) -> Metadata:
        """Ask a server what it knows of the cluster.

        Args:
            streams: names, none for all streams.
            groups: ids of consumer groups.

        Returns:
            Servers, streams and groups. What does not exist is missing.
        """
        return await self._router.metadata(streams, groups, timeout)

    async def stream(self, name: str, *, timeout: float | None = None) -> StreamInfo:
        """Ask for one stream.

        Raises:
            NotFoundError: there is no such stream.
        """
        self._router.forget(name)
        return await self._router.stream(name, timeout)

    async def partition(
        self, stream: str, partition: int = 0, *, timeout: float | None = None
    ) -> PartitionInfo:
        """Ask the leader of a partition, who knows its positions exactly.

        Raises:
            NotFoundError: there is no such partition.
            RpcError: FAILED_PRECONDITION, nobody leads it: it is paused.
        """
        return await leader_info(self._router, stream, partition, timeout or self._options.timeout)

    # -- publishing ------------------------------------------------------------------------------------

    @overload
    async def publish(
        self, stream: str, value: bytes, *, ack_policy: WithAck = ..., **more: Unpack[ToStream]
    ) -> Ack: ...

    @overload
    async def publish(
        self, stream: str, value: bytes, *, ack_policy: AckPolicy, **more: Unpack[ToStream]
    ) -> Ack | None: ...

    @with_send_span("stream")
    async def publish(
        self,
        stream: str,
        value: bytes,
        *,
        key: bytes = b"",
        headers: Mapping[str, bytes] | None = None,
        partition: int | None = None,
        partitioner: Partitioner | None = None,
        ack_policy: AckPolicy = AckPolicy.LEADER,
        expected_offset: int = -1,
        correlation_id: str = "",
        timeout: float | None = None,
        at_least_once: bool = False,
        deliver_at: DeliverAt | None = None,
    ) -> Ack | None:
        """Publish a message and wait for its ack.

        Args:
            key: the key, for partitioners and compaction.
            headers: names and values that subscribers get.
            partition: where it goes; None for what the partitioner says. Without one it is 0, and a warning
                is logged once if the message has a key and the stream has more partitions.
            partitioner: `by_key`, a `RoundRobin()`, or a function of your own.
            ack_policy: when it is acknowledged.
            expected_offset: the offset it must get, on streams with optimistic concurrency control; -1 for
                any.
            correlation_id: comes back with the ack.
            timeout: for the ack, in seconds. If None, the message is sent again when no ack came within
                `Options.ack_timeout`, for up to `Options.retry_timeout` in all. It is stored once.
            at_least_once: servers of earlier versions may store a message twice if it is sent again. Do so
                when no ack came, for up to `Options.retry_timeout` in all.
            deliver_at: the workers of queues get it at this time, or after this `timedelta`. Subscribers get
                it at once.

        Returns:
            The ack; None with `AckPolicy.NONE`.

        Raises:
            UnknownOutcomeError: it was sent and its ack was lost; `AckTimeoutError`: no ack came in time.
            UnavailableError: it could not be sent.
            NotFoundError: there is no such stream or partition.
            PartitionReadonlyError: the partition is read-only.
            IncorrectOffsetError: it would have got another offset than expected.
            MessageTooLargeError: the server refuses it for its size.
            PublishError: it was not stored for another reason.
        """
        ack_policy = ack_policy_of(ack_policy)
        if deliver_at is not None:
            headers = delayed(deliver_at, headers)
        chosen = await choose_partition(self._router, stream, key, value, partition, partitioner)
        try:
            request = api_pb2.PublishRequest(
                key=key,
                value=value,
                stream=stream,
                partition=chosen,
                headers=headers,
                correlationId=correlation_id,
                ackPolicy=int(ack_policy),  # type: ignore[arg-type]
                expectedOffset=expected_offset,
            )
        except TypeError as error:
            raise wrong_type(error, value, key, headers) from None
        if key and partition is None and partitioner is None:
            self._key_warnings.note(stream)
        options = self._options
        producer = None
        if ack_policy is not AckPolicy.NONE and await self._router.takes_numbers():
            producer = self._producers.take(stream, chosen, self._router.tasks.now())
        attempt_timeout = timeout or options.ack_timeout
        repeats = at_least_once or (producer is not None and timeout is None)
        ack = await publish_one(
            self._router,
            request.SerializeToString(),
            ack_policy,
            chosen,
            timeout=attempt_timeout,
            retry_timeout=max(options.retry_timeout, attempt_timeout) if repeats else attempt_timeout,
            pause=options.retry_pause,
            at_least_once=at_least_once,
            fields=None if producer is None else producer.next_fields(),
            stream=stream,
        )
        if producer is not None:
            self._producers.put_back(stream, chosen, producer, self._router.tasks.now())
        return ack

    @overload
    async def publish_to_subject(
        self, subject: str, value: bytes, *, ack_policy: WithAck = ..., **more: Unpack[ToSubject]
    ) -> Ack: ...

    @overload
    async def publish_to_subject(
        self, subject: str, value: bytes, *, ack_policy: AckPolicy, **more: Unpack[ToSubject]
    ) -> Ack | None: ...

    @with_send_span("subject")
    async def publish_to_subject(
        self,
        subject: str,
        value: bytes,
        *,
        key: bytes = b"",
        headers: Mapping[str, bytes] | None = None,
        ack_policy: AckPolicy = AckPolicy.LEADER,
        correlation_id: str = "",
        timeout: float | None = None,
    ) -> Ack | None:
        """Publish a message on a NATS subject, for whatever streams record it, and wait for the first ack.

        Returns:
            The ack, whose `partition` is -1, as the server does not tell it; None with `AckPolicy.NONE`.

        Raises:
            DeadlineExceededError: no ack came in time; perhaps no stream records the subject.
            RpcError: as the server says; the message is not stored if it says so in an ack.
        """
        ack_policy = ack_policy_of(ack_policy)
        try:
            request = api_pb2.PublishToSubjectRequest(
                key=key,
                value=value,
                subject=subject,
                headers=headers,
                correlationId=correlation_id,
                ackPolicy=int(ack_policy),  # type: ignore[arg-type]
            )
        except TypeError as error:
            raise wrong_type(error, value, key, headers) from None
        # One attempt: after a fault nobody knows whether it was stored.
        connection = await self._router.any_connection()
        raw = await connection.unary(
            "PublishToSubject", request.SerializeToString(), timeout or self._options.ack_timeout
        )
        response = api_pb2.PublishToSubjectResponse.FromString(raw)
        if ack_policy is AckPolicy.NONE:
            return None
        if response.ack.ackError != api_pb2.Ack.OK:
            raise refusal_of(response.ack)
        return ack_of(response.ack, -1)

    @asynccontextmanager
    async def publisher(
        self,
        stream: str,
        *,
        ack_policy: AckPolicy = AckPolicy.LEADER,
        partitioner: Partitioner | None = None,
        max_in_flight: int = 10_000,
        max_bytes: int = 8 << 20,
        ack_timeout: float | None = None,
        at_least_once: bool = False,
    ) -> AsyncIterator[Publisher]:
        """Publish many messages without waiting for each ack: `async with client.publisher("s") as
        publisher`.

        Leaving the block waits until everything is settled, and raises the first error nobody has awaited;
        leaving it with an exception gives up what is not settled.

        Args:
            ack_policy: for all messages.
            partitioner: for messages that name no partition, as in `publish`.
            max_in_flight: messages without an ack at a time; `send` waits for room.
            max_bytes: the same in bytes.
            ack_timeout: in seconds, `Options.ack_timeout` if None.
            at_least_once: send messages again whose acks were lost, also if servers of earlier versions may
                store them twice.
        """
        ack_policy = ack_policy_of(ack_policy)
        spans = spans_of(self._options)
        publisher = (Publisher if spans is None else partial(TracedPublisher, spans))(
            self._router,
            stream,
            self._options,
            policy=ack_policy,
            partitioner=partitioner,
            key_warnings=self._key_warnings,
            max_in_flight=max_in_flight,
            max_bytes=max_bytes,
            ack_timeout=ack_timeout or self._options.ack_timeout,
            retry_timeout=self._options.retry_timeout if at_least_once or not ack_timeout else ack_timeout,
            at_least_once=at_least_once,
            numbered=ack_policy is not AckPolicy.NONE and await self._router.takes_numbers(),
        )
        async with Job(self._router.tasks, publisher.run):
            try:
                yield publisher
                await publisher.flush()
            finally:
                publisher.close("the publisher was left")

    # -- subscribing -----------------------------------------------------------------------------------

    def subscribe(
        self,
        stream: str,
        partition: int | None = None,
        *,
        all_partitions: bool = False,
        start: StartPosition = "new",
        stop: StopPosition = None,
        reverse: bool = False,
        resume: bool = False,
        read_replica: bool = False,
        subjects: Iterable[str] | None = None,
        keys: Iterable[bytes] | None = None,
        headers: Mapping[str, bytes | None] | None = None,
        on_gap: OnGap | None = None,
        keep_paused: bool = False,
    ) -> Subscription:
        """Read a stream: `async with client.subscribe("s", all_partitions=True) as messages: async for ...`.

        After a fault it goes on where it was, without gap and without repeat, for up to
        `Options.retry_timeout`.

        Args:
            partition: its number. Without it, partition 0 is read, and a warning is logged if there are more.
            all_partitions: read all partitions, also those that are added later. Messages come in the order
                of their offsets within a partition; between partitions there is no order.
            start: where to begin, in each partition.
            stop: where to end, inclusive.
            reverse: from start towards older messages; ends at the oldest.
            resume: resume the partition if it is paused, now or while it is read.
            read_replica: any in-sync replica may answer, and may lag behind.
            subjects: only messages with one of these subjects, which may have the wildcards of NATS.
            keys: only messages with one of these keys.
            headers: only messages with all of these headers. The value None stands for any.
            on_gap: is called with a `Gap` when retention has removed messages before they were read. A
                warning is logged as well, and `Subscription.missing` counts them.
            keep_paused: with `resume`, read a paused partition up to its end, like a read-only one, and leave
                it paused. Servers before version 0.4 resume it.

        Returns:
            The subscription; entering it raises what `Subscription` tells, and `NotFoundError`.

        Raises:
            ValueError: a position or a filter makes no sense, or both a partition and all partitions are
                asked for.
        """
        if all_partitions and partition is not None:
            raise ValueError("give either a partition or all_partitions=True")
        only = Filter.of(subjects, keys, headers)
        wanted = Wanted(
            stream,
            partition or 0,
            start,
            stop,
            reverse,
            resume,
            read_replica,
            filter=only,
            keep_paused=keep_paused,
        )
        found: Subscription
        if all_partitions:
            found = WholeStream(self._router, wanted, self._options, on_gap, self.partition_watch)
        elif partition is None:
            found = FirstPartition(self._router, wanted, self._options, on_gap, self.partition_watch)
        else:
            found = Subscription(self._router, wanted, self._options, on_gap)
        found._spans = reading_of(self._options)
        return found

    async def latest(
        self,
        stream: str,
        *,
        key: bytes | None = None,
        subject: str | None = None,
        headers: Mapping[str, bytes | None] | None = None,
        partition: int | None = None,
        resume: bool = False,
        timeout: float | None = None,
    ) -> Message | None:
        """Return the newest message with a key, a subject or headers; None if the stream has none.

        The servers search from the end of the stream, so an old or missing key takes longer than a new one.
        In a compacted stream, a key has no message if its newest one has expired or is a tombstone.

        Args:
            subject: may have the wildcards of NATS.
            headers: as for `subscribe`.
            partition: the only one to search. Without it, the timestamps of all partitions decide.
            resume: resume partitions that are paused.
            timeout: for the whole search. Without it, the search goes on while it makes progress.

        Raises:
            NotFoundError: there is no such stream or partition.
            PartitionPausedError: a partition is paused.
            ValueError: the subject is invalid.
        """
        only = Filter.of(None if subject is None else [subject], None if key is None else [key], headers)
        wanted = Wanted(stream, resume=resume, filter=only)
        return await Search(self._router, self._options, wanted).run(partition, timeout)

    @asynccontextmanager
    async def consumer(
        self,
        group: str,
        consumer_id: str | None = None,
        *,
        streams: Sequence[str],
        start: StartPosition | None = None,
        checkpoint_interval: float = 5.0,
        handover: float = 0.5,
        subjects: Iterable[str] | None = None,
        keys: Iterable[bytes] | None = None,
        headers: Mapping[str, bytes | None] | None = None,
        on_gap: OnGap | None = None,
    ) -> AsyncIterator[Consumer]:
        """Become a member of a consumer group: `async with client.consumer("g", streams=["s"]) as messages`.

        Leaving the block stores what was handled and leaves the group.

        Args:
            group: its id; the first member creates it.
            consumer_id: unique in the group, random if None.
            streams: what this member wants to read.
            start: where a partition begins that the group has not read yet. The default is "new", with
                a warning if the group skips messages because of it.
            checkpoint_interval: seconds between two checkpoints, 0 for none but the last.
            handover: seconds a new owner of a partition gives the old one to store how far it came.
            subjects, keys, headers: filters, as for `subscribe`. What they leave out counts as handled for
                the whole group, so all members should have the same.
            on_gap: as for `subscribe`.

        Raises:
            AlreadyMemberError: there is no such stream. Servers of earlier versions also refuse a consumer_id
                that the group has; others let the new member take its place.
        """
        import secrets  # only members need it

        consumer = Consumer(
            self._router,
            self._options,
            group=group,
            consumer=consumer_id or secrets.token_urlsafe(16),
            streams=streams,
            start=start,
            checkpoint_interval=checkpoint_interval,
            handover=handover,
            fetch_cursor=self.fetch_cursor,
            set_cursor=self._set_position,
            on_gap=on_gap,
            only=Filter.of(subjects, keys, headers),
        )
        await consumer.join()
        try:
            async with Job(self._router.tasks, consumer.run):
                await consumer.begun()
                with consumer._spans or nullcontext():
                    yield consumer
        finally:
            with anyio.CancelScope(shield=True), anyio.move_on_after(self._options.timeout):
                await consumer.leave()

    # -- cursors ---------------------------------------------------------------------------------------

    async def set_cursor(
        self,
        cursor_id: str,
        stream: str,
        partition: int,
        offset: int,
        *,
        created: int | None = None,
        timeout: float | None = None,
    ) -> None:
        """Store an offset under a name, for one partition. It is gone when the stream is deleted.

        Args:
            created: `creation_timestamp` of the stream that was read, for who may come late; None means the
                stream that has the name now, or will.

        Raises:
            StreamDeletedError: the stream that was created then does not exist any more.
            UnsupportedError: the server has no cursors.
            CursorsDisabledError: cursors are switched off (`cursors.stream.partitions`).
        """
        await self._set_position(cursor_id, stream, partition, offset, created=created, timeout=timeout)

    async def _set_position(
        self,
        cursor_id: str,
        stream: str,
        partition: int,
        offset: int,
        *,
        created: int | None,
        instance: str = "",
        timeout: float | None = None,
    ) -> None:
        """As `set_cursor`. `instance` is that of the member of a group that stores its position."""
        request = api_pb2.SetCursorRequest(
            stream=stream, partition=partition, cursorId=cursor_id, offset=offset, instance=instance
        )
        if created is None:
            await self._call_for_cursor("SetCursor", request, timeout)
            return
        await self._call_for_cursor("SetCursor", request, timeout, {CREATED: str(created)})

    async def fetch_cursor(
        self, cursor_id: str, stream: str, partition: int = 0, *, timeout: float | None = None
    ) -> int:
        """Return the offset last stored, -1 if there is none.

        Raises:
            LiftbridgeError: as `set_cursor` does.
        """
        request = api_pb2.FetchCursorRequest(stream=stream, partition=partition, cursorId=cursor_id)
        raw = await self._call_for_cursor("FetchCursor", request, timeout)
        return api_pb2.FetchCursorResponse.FromString(raw).offset

    async def _call_for_cursor(
        self, method: str, request: Any, timeout: float | None, metadata: Mapping[str, str] = NO_METADATA
    ) -> bytes:
        timeout = timeout or self._options.timeout
        try:
            count = len((await self._router.stream(CURSORS, timeout)).partitions)
        except NotFoundError as error:
            text = (
                "this cluster stores no cursors, which consumer groups need: set cursors.stream.partitions "
                "to 1 or more in the configuration of a server, and restart it"
            )
            raise CursorsDisabledError(error.code, text) from error
        key = f"{request.cursorId},{request.stream},{request.partition}"
        place = zlib.crc32(key.encode()) % count
        try:
            return await self._router.call_leader(
                method, request.SerializeToString(), CURSORS, place, timeout, metadata
            )
        except NotFoundError as error:
            if not metadata:
                raise
            raise StreamDeletedError(error.code, error.message) from error

    async def _call(self, method: str, request: Any, timeout: float | None) -> bytes:
        return await self._router.call(method, request.SerializeToString(), timeout or self._options.timeout)


@asynccontextmanager
async def connect(
    *addresses: str,
    tls: ssl.SSLContext | None = None,
    token: Token | None = None,
    options: Options | None = None,
    fail_fast: bool = False,
) -> AsyncIterator[Client]:
    """Connect to a cluster: `async with connect("host:9292") as client`.

    Args:
        addresses: of one server or several, "host:port"; the others are found through them.
        tls: a context, such as `tls_context` makes; plaintext without one.
        token: identifies this client, as `liftbridge token create` prints it. A `Path` is a file that has the
            token, and is read again when it changes. A function returns the token, or is `async` and does so;
            it is called again when a server refuses the last one. Tokens are sent over TLS, or to this
            machine.
        options: time-outs and bounds.
        fail_fast: try each address once, instead of all of them again and again until `Options.timeout`.

    Raises:
        UnavailableError: none of them could be reached within `Options.timeout`.
        TlsError: TLS with the server failed, or is missing where the token would cross the network.
        ValueError: an address is not of the form host:port, or the token cannot be one.
        OSError: the file with the token cannot be read.
    """
    options = options or Options()
    credentials = None if token is None else Credentials(token)
    async with open_router(addresses, tls, credentials, options) as router:
        if fail_fast:
            await router.find_first()
        await router.discover()
        yield Client(router, options)


__all__ = ["Client", "LiftbridgeError", "connect"]
