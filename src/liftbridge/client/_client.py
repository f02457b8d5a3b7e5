"""`Client`, the entry point to all features of a Liftbridge cluster, and `connect`, which creates one.

The `connect` block owns the tasks of all connections, so nothing keeps running after it. The block may be
entered by one task and exited by another.
"""

from __future__ import annotations

import ssl
import zlib
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, overload

from liftbridge.client._cluster.cluster import Cluster
from liftbridge.client._cluster.streams import requested
from liftbridge.client._connections.addresses import listed_addresses
from liftbridge.client._connections.call import NO_METADATA
from liftbridge.client._connections.credentials import AuthTokenProvider, Token
from liftbridge.client._connections.environment import completed_from_environment
from liftbridge.client._connections.routing import RpcRouter, open_router
from liftbridge.client._groups.consumer import Consumer
from liftbridge.client._groups.ends import fetch_ends
from liftbridge.client._groups.inbox import Inbox, PartitionCallback
from liftbridge.client._groups.settings import MemberSettings
from liftbridge.client._publish.expected_offsets import require_offset_checks
from liftbridge.client._publish.partitioners import Partitioner
from liftbridge.client._publish.publisher import Publisher
from liftbridge.client._publish.single import UnarySender, refusal_of
from liftbridge.client._queues.delays import DeliverAt, delayed
from liftbridge.client._queues.methods import ClientWorkQueueMixin
from liftbridge.client._streams.existing_stream import check_existing_stream
from liftbridge.client._streams.keyed import KeyReader, append_request
from liftbridge.client._streams.stream_subjects import log_warnings, subjects_of
from liftbridge.client._subscribe.all_partitions import AllPartitionsSubscription
from liftbridge.client._subscribe.coverage import offsets_between, period_between, report_uncovered
from liftbridge.client._subscribe.latest import LatestMessageSearch
from liftbridge.client._subscribe.partition_watch import PartitionWatcher
from liftbridge.client._subscribe.subscription import Subscription, SubscriptionSpec, leader_info
from liftbridge.client._subscribe.whole_stream import WholeStreamSubscription
from liftbridge.client._tables.methods import ClientTableMixin
from liftbridge.client._tracing.traced_publishing import TracedPublisher
from liftbridge.client._tracing.tracing import reading_of, spans_of, with_send_span
from liftbridge.client._util.background import ScopedTask
from liftbridge.client._util.durations import check_seconds
from liftbridge.client._util.endings import OpenBlocks, finishing_on_exit
from liftbridge.client.errors import (
    CursorsDisabledError,
    NotFoundError,
    Reason,
    RpcError,
    StreamDeletedError,
    StreamExistsError,
    UnsupportedError,
    several_subjects,
)
from liftbridge.client.options import Options
from liftbridge.client.values import (
    ANY_OFFSET,
    Ack,
    AckPolicy,
    AnyOffset,
    Event,
    KeyHistory,
    Message,
    Metadata,
    OnGap,
    PartitionInfo,
    StartPosition,
    StopPosition,
    StreamInfo,
    ack_of,
    ack_policy_of,
    names_of,
    wrong_type,
)
from liftbridge.proto import api_pb2
from liftbridge.protocol.coverage import UncoveredPeriod
from liftbridge.protocol.filters import SubscriptionFilter
from liftbridge.protocol.keys import is_valid_key, partition_of_key
from liftbridge.protocol.names import CURSORS_STREAM, STREAM_CREATED_HEADER
from liftbridge.protocol.stream_settings import REPLICATED, SETTINGS
from liftbridge.protocol.subjects import put_subjects

if TYPE_CHECKING:
    from typing_extensions import Unpack

    from liftbridge.client._publish.arguments import (
        PolicyWithAck,
        PublishArguments,
        PublishToSubjectArguments,
    )


class Client(ClientTableMixin, ClientWorkQueueMixin):
    """A client of a Liftbridge cluster, created by `connect`. Many tasks may use it concurrently.

    Methods take a `timeout` in seconds, which defaults to `Options.timeout`. Besides the errors that it
    lists, every method may raise:

    - `UnavailableError` if no server could be reached within the timeout.
    - `DeadlineExceededError` if a server was reached but did not respond in time.
    - `PermissionDeniedError` if the client may not make the call.
    - `UnsupportedError` if the server does not implement the call.
    - Another `RpcError` with the status that the server returned.
    """

    def __init__(self, router: RpcRouter, options: Options) -> None:
        self._router = router
        self._options = options
        self._open_blocks = OpenBlocks()
        self._sender = UnarySender(router, options)
        self.cluster = Cluster(router, options)
        """The operator API."""
        self.partition_watch = PartitionWatcher(router, options)
        """Detects partitions that are added to a stream while the client reads it."""

    # -- streams ---------------------------------------------------------------------------------------

    async def create_stream(
        self,
        name: str,
        subject: str | Sequence[str] | None = None,
        *,
        partitions: int = 1,
        replication_factor: int = 0,
        group: str = "",
        # Generated by `make proto` from protocol/stream_settings.py: all keywords
        retention_max_bytes: int | None = None,
        retention_max_messages: int | None = None,
        retention_max_age: timedelta | None = None,
        cleaner_interval: timedelta | None = None,
        segment_max_bytes: int | None = None,
        segment_max_age: timedelta | None = None,
        compact_enabled: bool | None = None,
        compact_tombstones: bool | None = None,
        compact_max_goroutines: int | None = None,
        auto_pause_time: timedelta | None = None,
        auto_pause_disable_if_subscribers: bool | None = None,
        min_isr: int | None = None,
        optimistic_concurrency_control: bool | None = None,
        dedup_window: timedelta | None = None,
        nats_acks: bool | None = None,
        nats_plain: bool | None = None,
        nats_copies: bool | None = None,
        nats_zero_suffix: bool | None = None,
        keyed: bool | None = None,
        key_from_subject: int | None = None,
        encryption: bool | None = None,
        compression: str | None = None,
        sync_policy: str | None = None,
        durability: str | None = None,
        # End of the generated lines
        exist_ok: bool = False,
        timeout: float | None = None,
    ) -> bool:
        """Create a stream and wait until its partitions have leaders.

        The arguments that are not listed below override the server's settings for this stream, unless they
        are None. docs/reference/configuration.md explains them. Sizes are in bytes.

        Args:
            name: The name of the stream, which must be unique in the cluster.
            subject: The NATS subject to record, or a list of subjects. Wildcards are allowed. Defaults to
                `name`. Messages that are published to the stream by name get the first subject.
            partitions: The number of partitions. Partition 0 records each subject, and partition
                n records `<subject>.<n>`.
            replication_factor: The number of replicas of each partition, or -1 for one on every server. 0
                means three, or as many as there are servers until more join.
            group: A NATS queue group. Streams in the same group share the messages of a subject.
            keyed: Keep each key in one partition and index it, for `append`, `history` and
                `start="latest_per_key"` (docs/guides/keyed-streams.md).
            key_from_subject: Use this many leading tokens of the subject as the key. It implies `keyed`.
            durability: `"standard"` lets one server ack a message alone, so that acked messages can be lost.
                By default, every ack waits for the commit, which from three replicas on needs a majority.
            exist_ok: Accept an existing stream of that name and leave it unchanged. A warning is logged if it
                has another number of partitions, fewer replicas or other settings than requested.

        Returns:
            True if the stream was created, False if it already existed.

        Raises:
            StreamExistsError: The stream exists. With `exist_ok`, this is raised only if the stream lacks one
                of the subjects, or should be keyed and is not. The error message mentions if an interrupted
                earlier attempt of this call may have created it.
            ValueError: A duration is a bare number that is implausibly short as milliseconds.
            InvalidArgumentError: The server rejects the name, a subject or a setting.
            UnsupportedError: The server is the original Liftbridge, and the stream should have several
                subjects, be keyed or have the durability `"replicated"`.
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
            SETTINGS[setting].put(request, value)
        try:
            with several_subjects(request):
                response = await self._call("CreateStream", request, timeout)
        except StreamExistsError as error:
            if not exist_ok:
                if error.cut_off:
                    error.message += "; an earlier attempt of this call was cut off and may have created it"
                raise
        else:
            created = api_pb2.CreateStreamResponse.FromString(response)
            log_warnings(created)
            if durability == REPLICATED and not created.replicated:
                await self._undo_creation(name, "the setting durability", timeout)
            if keyed or key_from_subject:
                await self._confirm_keyed(name, timeout)
            return True
        finally:
            self._router.forget(name)
        await check_existing_stream(
            await self._router.stream(name, timeout),
            self.cluster,
            subjects=subjects,
            partitions=partitions,
            replication_factor=replication_factor,
            settings={setting: arguments[setting] for setting in SETTINGS},
            timeout=timeout or self._options.timeout,
        )
        return False

    async def _confirm_keyed(self, name: str, timeout: float | None) -> None:
        """Undo the creation of a stream if the original server has ignored that it should be keyed."""
        created = (await self.metadata([name], timeout=timeout)).streams.get(name)
        if created is not None and not created.keyed:
            await self._undo_creation(name, "keyed streams", timeout)

    async def _undo_creation(self, name: str, feature: str, timeout: float | None) -> None:
        """Delete a new stream that lacks a requested feature, and raise UnsupportedError."""
        text = f"this server does not know {feature}"
        try:
            await self.delete_stream(name, timeout=timeout)
        except RpcError as error:
            text += f"; it has created an ordinary stream {name!r}, which cannot be deleted: {error.message}"
        raise UnsupportedError.of(Reason.UNIMPLEMENTED, text)

    async def delete_stream(self, name: str, *, timeout: float | None = None) -> None:
        """Delete a stream and its messages.

        Raises:
            NotFoundError: The stream does not exist. This is not raised if an interrupted earlier attempt of
                this call may have deleted it.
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
        """Pause partitions, which then record nothing until a publish or a subscription resumes them.

        Args:
            partitions: The partitions to pause. Defaults to all.
            resume_all: Whether a publish to one paused partition resumes all of them.

        Raises:
            NotFoundError: The stream or a partition does not exist. Nothing was paused.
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
            partitions: The partitions to change. Defaults to all.
            readonly: False makes them writable.

        Raises:
            NotFoundError: The stream or a partition does not exist. Nothing was changed.
        """
        request = api_pb2.SetStreamReadonlyRequest(name=name, partitions=partitions, readonly=readonly)
        await self._call("SetStreamReadonly", request, timeout)
        self._router.forget(name)

    # -- metadata --------------------------------------------------------------------------------------

    async def metadata(
        self, streams: Sequence[str] = (), groups: Sequence[str] = (), *, timeout: float | None = None
    ) -> Metadata:
        """Fetch the servers, streams and consumer groups of the cluster.

        Args:
            streams: The names of the streams to describe. Defaults to all.
            groups: The ids of the consumer groups to describe.

        Returns:
            The metadata. Requested streams and groups that do not exist are omitted.
        """
        return await self._router.metadata(streams, groups, timeout)

    async def stream(self, name: str, *, timeout: float | None = None) -> StreamInfo:
        """Fetch the metadata of one stream.

        Raises:
            NotFoundError: The stream does not exist.
        """
        self._router.forget(name)
        return await self._router.stream(name, timeout)

    async def partition(
        self, stream: str, partition: int = 0, *, timeout: float | None = None
    ) -> PartitionInfo:
        """Fetch the metadata of a partition from its leader, which knows the exact offsets.

        Raises:
            NotFoundError: The partition does not exist.
            RpcError: With FAILED_PRECONDITION, if the partition is paused and so has no leader.
        """
        return await leader_info(self._router, stream, partition, timeout or self._options.timeout)

    # -- publishing ------------------------------------------------------------------------------------

    @overload
    async def publish(
        self, stream: str, value: bytes, *, ack_policy: PolicyWithAck = ..., **more: Unpack[PublishArguments]
    ) -> Ack: ...

    @overload
    async def publish(
        self, stream: str, value: bytes, *, ack_policy: AckPolicy, **more: Unpack[PublishArguments]
    ) -> Ack | None: ...

    @with_send_span("stream")
    async def publish(
        self,
        stream: str,
        value: bytes,
        *,
        key: bytes | None = b"",
        headers: Mapping[str, bytes] | None = None,
        partition: int | None = None,
        partitioner: Partitioner | None = None,
        ack_policy: AckPolicy = AckPolicy.ALL,
        expected_offset: int = -1,
        correlation_id: str = "",
        timeout: float | None = None,
        at_least_once: bool = False,
        deliver_at: DeliverAt | None = None,
    ) -> Ack | None:
        """Publish a message and wait for its ack.

        Args:
            key: The message key, which chooses the partition, and which compaction uses.
            headers: Headers to deliver to subscribers with the message.
            partition: The target partition. Defaults to the choice of `partitioner`. In a keyed stream, a
                message with a key goes to the partition of that key, and the server refuses any other.
            partitioner: A `RoundRobin()` or your own `Partitioner`. The default is `by_key`, with which a
                message without a key goes to partition 0.
            ack_policy: When the server acknowledges the message.
            expected_offset: The offset that the message must get, or -1 for any. It needs a stream with
                optimistic concurrency control.
            correlation_id: An id that is returned in the ack.
            timeout: Seconds to wait for the ack. By default, the message is resent whenever no ack
                arrives within `Options.ack_timeout`, for up to `Options.retry_timeout` in total. It is
                stored only once.
            at_least_once: Resend an unacknowledged message even to the original Liftbridge server, which may
                then store it twice. Retries last for up to `Options.retry_timeout`.
            deliver_at: The time, or the delay, after which work queues deliver the message to a worker.
                Subscribers receive it immediately.

        Returns:
            The ack, or None with `AckPolicy.NONE`.

        Raises:
            UnknownOutcomeError: The message was sent, but its ack was lost.
            AckTimeoutError: The message was sent, but no ack arrived in time.
            UnavailableError: The message could not be sent.
            NotFoundError: The stream or partition does not exist.
            PartitionReadonlyError: The partition is read-only.
            IncorrectOffsetError: The partition's next offset is not `expected_offset`.
            InvalidArgumentError: There is an expected offset, but the stream does not check offsets.
            MessageTooLargeError: The message exceeds a size limit of the server.
            PublishError: The message was not stored for another reason.
        """
        ack_policy = ack_policy_of(ack_policy)
        if deliver_at is not None:
            headers = delayed(deliver_at, headers)
        try:
            request = api_pb2.PublishRequest(
                key=key,
                value=value,
                stream=stream,
                partition=partition,
                headers=headers,
                correlationId=correlation_id,
                ackPolicy=int(ack_policy),  # type: ignore[arg-type]
                expectedOffset=expected_offset,
            )
        except TypeError as error:
            raise wrong_type(error, value, key, headers) from None
        if expected_offset != -1:
            await require_offset_checks(self._router, stream, expected_offset)
        if partition is None and (key or partitioner is not None):
            return await self._sender.route(request, partitioner, ack_policy, timeout, at_least_once)
        raw = request.SerializeToString()
        return await self._sender.send(
            "Publish", raw, stream, partition or 0, ack_policy, timeout, at_least_once
        )

    @with_send_span("stream")
    async def append(
        self,
        stream: str,
        key: bytes,
        values: Iterable[bytes | Event],
        *,
        after: int | AnyOffset | None = ANY_OFFSET,
        headers: Mapping[str, bytes] | None = None,
        ack_policy: AckPolicy = AckPolicy.ALL,
        timeout: float | None = None,
    ) -> Ack:
        """Store messages of one key in a keyed stream: all of them at consecutive offsets, or none.

        If the ack is lost, the append is resent, and returns the result of the original. The errors are those
        of `publish` and the following.

        Args:
            key: 1 to 1,024 bytes.
            values: 1 to 1,000 values, or `Event`s with their own headers. Together they must fit the server's
                size limit for one message.
            after: The offset that the newest message of the key must have, or None if it must have none.
            headers: Headers for all of the messages.
            ack_policy: `AckPolicy.ALL` or `AckPolicy.LEADER`.
            timeout: As in `publish`.

        Returns:
            The ack of the last message. Its offset is the `after` of the next append.

        Raises:
            ConflictError: `after` does not hold.
            InvalidArgumentError: The stream is not keyed.
            ValueError: The key, the number of values or another argument is invalid.
        """
        ack_policy = ack_policy_of(ack_policy)
        request = append_request(stream, key, values, after, headers, ack_policy)
        info = await self._router.streams.recent(stream) or await self._router.stream(stream, timeout)
        partition = partition_of_key(key, len(info.partitions))
        ack = await self._sender.send(
            "Append",
            request.SerializeToString(),
            stream,
            partition,
            ack_policy,
            timeout,
            at_least_once=False,
            count=len(request.events),
        )
        assert ack is not None
        return ack

    @overload
    async def publish_to_subject(
        self,
        subject: str,
        value: bytes,
        *,
        ack_policy: PolicyWithAck = ...,
        **more: Unpack[PublishToSubjectArguments],
    ) -> Ack: ...

    @overload
    async def publish_to_subject(
        self, subject: str, value: bytes, *, ack_policy: AckPolicy, **more: Unpack[PublishToSubjectArguments]
    ) -> Ack | None: ...

    @with_send_span("subject")
    async def publish_to_subject(
        self,
        subject: str,
        value: bytes,
        *,
        key: bytes | None = b"",
        headers: Mapping[str, bytes] | None = None,
        ack_policy: AckPolicy = AckPolicy.ALL,
        correlation_id: str = "",
        timeout: float | None = None,
    ) -> Ack | None:
        """Publish a message on a NATS subject, and wait for the first ack of a stream that records it.

        The keyword arguments are those of `publish`. The message is sent only once.

        Returns:
            The ack, or None with `AckPolicy.NONE`. Its `partition` is -1, as the server does not report it.

        Raises:
            DeadlineExceededError: No ack arrived in time, possibly because no stream records the subject.
            RpcError: The server returned an error. After a negative ack, the message is not stored.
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
        # No retries: after a failure, it is unknown whether the message was stored.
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
        ack_policy: AckPolicy = AckPolicy.ALL,
        partitioner: Partitioner | None = None,
        max_in_flight: int = 10_000,
        max_bytes: int = 32 << 20,
        ack_timeout: float | None = None,
        at_least_once: bool = False,
    ) -> AsyncIterator[Publisher]:
        """Open a pipelined publisher: `async with client.publisher("s") as publisher`.

        Leaving the block waits until every message is acknowledged or has failed, and raises the first error
        of a future that was not awaited. So do `sys.exit(0)`, SIGTERM after `interrupt_on_sigterm`, and
        closing the client. Any other exception, or a cancellation, abandons the outstanding messages.

        Args:
            ack_policy: When the server acknowledges each message.
            partitioner: Chooses the partition of messages that do not specify one, as in `publish`.
            max_in_flight: The maximum number of unacknowledged messages. At the limit, `send` waits.
            max_bytes: The maximum total size of unacknowledged messages.
            ack_timeout: Seconds to wait for each ack, once neither the message nor an earlier one makes
                progress. Defaults to `Options.ack_timeout`.
            at_least_once: Resend unacknowledged messages even to the original Liftbridge server, which may
                store them twice.
        """
        ack_policy = ack_policy_of(ack_policy)
        if not stream:
            raise ValueError("a publisher needs the name of a stream")
        options = self._options
        spans = spans_of(options)
        publisher = (Publisher if spans is None else partial(TracedPublisher, spans))(
            self._router,
            stream,
            options,
            policy=ack_policy,
            partitioner=partitioner,
            max_in_flight=max_in_flight,
            max_bytes=max_bytes,
            ack_timeout=ack_timeout or options.ack_timeout,
            retry_timeout=options.publisher_retry_timeout
            if at_least_once or not ack_timeout
            else ack_timeout,
            at_least_once=at_least_once,
            numbered=ack_policy is not AckPolicy.NONE and await self._router.takes_numbers(),
        )
        async with ScopedTask(self._router.tasks, publisher.run):
            try:
                with self._open_blocks.registered(publisher._finish, is_publisher=True):
                    async with finishing_on_exit(publisher._finish):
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
        for_copy: bool = False,
        on_caught_up: Callable[[], object] | None = None,
    ) -> Subscription:
        """Read a stream: `async with client.subscribe("s") as messages`.

        After a failure, the subscription reconnects for up to `Options.retry_timeout` and resumes without
        gaps or duplicates.

        Args:
            partition: The only partition to read. By default all are read, including those that are added
                later. Messages are ordered within each partition, but not across partitions.
            all_partitions: Apply an offset in `start` or `stop` to each partition. Without this or
                `partition`, an offset is refused if there are several, except for `start=0`.
            start: Where to start in each partition.
            stop: Where to stop, inclusive. With `start="latest_per_key"`, only "latest" is possible, which
                stops when the reader has caught up.
            reverse: Read from `start` towards older messages, and end at the oldest one.
            resume: Resume the partition if it is paused, now or during the subscription.
            read_replica: Read from any in-sync replica, which may lag behind the leader.
            subjects: Deliver only messages with one of these subjects. NATS wildcards are allowed.
            keys: Deliver only messages with one of these keys.
            headers: Deliver only messages with all of these headers. None matches any value.
            on_gap: Called with a `Gap` when retention has removed messages before they were read. A warning
                is also logged, and `Subscription.missing` counts the messages.
            keep_paused: With `resume`, read a paused partition to its end, like a read-only one, and leave it
                paused.
            for_copy: In a compacted stream, also deliver what a copy needs to have the same current values:
                an empty message for each expired one, and those after `stop` that have replaced earlier ones.
            on_caught_up: With `start="latest_per_key"`, called once when the reader has taken the current
                values of all keys and asks for more. Changes may arrive before that.

        Returns:
            The subscription. Entering it may raise `NotFoundError` and the errors of `Subscription`.

        Raises:
            ValueError: A position or filter is invalid, or both `partition` and `all_partitions` are given.
        """
        if all_partitions and partition is not None:
            raise ValueError("give either a partition or all_partitions=True")
        if on_caught_up is not None and start != "latest_per_key":
            raise ValueError('on_caught_up needs start="latest_per_key"')
        only = SubscriptionFilter.of(subjects, keys, headers)
        spec = SubscriptionSpec(
            stream,
            partition or 0,
            start,
            stop,
            reverse,
            resume,
            read_replica,
            filter=only,
            keep_paused=keep_paused,
            for_copy=for_copy,
        )
        subscription: Subscription
        if all_partitions:
            subscription = AllPartitionsSubscription(
                self._router, spec, self._options, on_gap, self.partition_watch
            )
        elif partition is None:
            subscription = WholeStreamSubscription(
                self._router, spec, self._options, on_gap, self.partition_watch
            )
        else:
            subscription = Subscription(self._router, spec, self._options, on_gap)
        subscription._spans = reading_of(self._options)
        subscription._on_caught_up = on_caught_up
        return subscription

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
        """Return the newest message with the given key, subject and headers, or None if there is none.

        A keyed stream looks a key up in its index. Otherwise the servers search backwards from the end of the
        stream, so an old or missing key takes longer than a recent one. In a compacted stream, a key counts
        as missing if its newest message has expired or is a tombstone.

        Args:
            subject: The subject to match. NATS wildcards are allowed.
            headers: The headers to match, as in `subscribe`.
            partition: The only partition to search. By default all are searched, and the
                latest timestamp wins.
            resume: Resume paused partitions.
            timeout: Seconds for the whole search. By default it continues as long as it makes progress.

        Raises:
            NotFoundError: The stream or partition does not exist.
            PartitionPausedError: A partition is paused, and `resume` is False.
            ValueError: The subject is invalid.
        """
        if key and subject is None and not headers and partition is None and is_valid_key(key):
            info = self._router.streams.peek(stream) or await self._router.stream(stream, timeout)
            try:
                if info.keyed:
                    return await KeyReader(self._router, self._options, stream, resume, timeout).newest(key)
            except RpcError as error:
                if error.reason != Reason.NOT_KEYED:  # otherwise the stream was recreated
                    raise
        only = SubscriptionFilter.of(
            None if subject is None else [subject], None if key is None else [key], headers
        )
        spec = SubscriptionSpec(stream, resume=resume, filter=only)
        return await LatestMessageSearch(self._router, self._options, spec).run(partition, timeout)

    async def history(
        self,
        stream: str,
        key: bytes,
        *,
        start: int | None = None,
        limit: int | None = None,
        reverse: bool = False,
        resume: bool = False,
        timeout: float | None = None,
    ) -> KeyHistory:
        """Return the committed messages of a key in a keyed stream, oldest first.

        The result is a list, whose attribute `truncated` tells whether its beginning was removed.

        Args:
            start: The offset at which to begin, inclusive. It need not be one of this key.
            limit: The most messages to return. The result may end within an append.
            reverse: Read from the newest message, or from `start`, towards the oldest.
            resume: Resume the key's partition if it is paused.
            timeout: Seconds for each request, which returns about 1 MiB.

        Raises:
            NotFoundError: The stream does not exist.
            InvalidArgumentError: The stream is not keyed.
            PartitionPausedError: The partition is paused, and `resume` is False.
            ValueError: The key is empty or too long, or `start` or `limit` is invalid.
        """
        reader = KeyReader(self._router, self._options, stream, resume, timeout)
        return await reader.history(key, start, limit, reverse=reverse)

    @asynccontextmanager
    async def consumer(
        self,
        group: str,
        consumer_id: str | None = None,
        *,
        streams: Sequence[str],
        start: StartPosition | None = "earliest",
        checkpoint_interval: float = 5.0,
        handover: float = 0.5,
        subjects: Iterable[str] | None = None,
        keys: Iterable[bytes] | None = None,
        headers: Mapping[str, bytes | None] | None = None,
        on_gap: OnGap | None = None,
        auto_checkpoint: bool = True,
        on_assign: PartitionCallback | None = None,
        on_revoke: PartitionCallback | None = None,
        on_lost: PartitionCallback | None = None,
        handover_timeout: float = 60.0,
        stop: Literal["latest"] | None = None,
    ) -> AsyncIterator[Consumer]:
        """Join a consumer group: `async with client.consumer("g", streams=["s"]) as messages`.

        Leaving the block stores the positions of the handled messages and leaves the group. If they cannot
        be stored, it raises the error, unless the block already ends with a failure or a cancellation.

        Args:
            group: The id of the group. The first member creates the group.
            consumer_id: The id of this member, unique in the group. Defaults to a random id.
            streams: The streams that this member consumes. A pattern such as `orders.*` also includes
                streams that are created later.
            start: Where to start in partitions that the group has not read yet. "new" skips the messages
                that they already have.
            checkpoint_interval: Seconds between automatic checkpoints. With 0, positions are not stored
                periodically, but they are still stored when the member leaves.
            handover: Has no effect. The server decides how long a new owner waits for the old one.
            subjects: A filter, as in `subscribe`. Messages that filters exclude count as handled for the
                whole group, so all members should use the same filters.
            keys: A filter, as in `subscribe`.
            headers: A filter, as in `subscribe`.
            on_gap: Called when messages were removed before they were read, as in `subscribe`.
            auto_checkpoint: If False, messages count as handled only when the program calls `checkpoint`.
            on_assign: Called with the stream and the number of each new partition. It may return the first
                offset to read, instead of the group's position.
            on_revoke: Called likewise before a partition is released, but not when the block exits. With
                `auto_checkpoint=False`, it can write what the program has collected and call `checkpoint`;
                without it, the handover then waits for the next checkpoint. Both callbacks run in the
                program's own task or thread, when it requests messages.
            on_lost: Called instead of `on_revoke` if another member may have the partition already, so that
                its position can no longer be stored.
            handover_timeout: Seconds that this member has to finish with a revoked partition, at least 1.
            stop: With "latest", iteration ends when this member has read its partitions up to where they
                ended before it joined. Other members of the group may still have unread messages.

        Raises:
            NotFoundError: One of the streams does not exist.
            UnsupportedError: The server is the original Liftbridge, which lacks the call `Consume`.
        """
        if stop not in (None, "latest"):
            raise ValueError(f'a consumer can only stop at "latest", not at {stop!r}')
        check_seconds("handover", handover)
        settings = MemberSettings(
            router=self._router,
            options=self._options,
            open_blocks=self._open_blocks,
            group=group,
            consumer=consumer_id or _random_consumer_id(),
            streams=list(names_of(streams)),
            start="earliest" if start is None else start,
            filter=SubscriptionFilter.of(subjects, keys, headers),
            checkpoint_interval=checkpoint_interval,
            handover_timeout=handover_timeout,
            on_gap=on_gap,
            ends=None if stop is None else await fetch_ends(self._router, streams, self._options.timeout),
        )
        inbox = Inbox(automatic=auto_checkpoint, on_assign=on_assign, on_revoke=on_revoke, on_lost=on_lost)
        async with Consumer(settings, inbox)._joined() as consumer:
            yield consumer

    async def _report_uncovered(
        self,
        stream: str,
        partitions: Sequence[int],
        older: StartPosition | StopPosition,
        newer: StartPosition | StopPosition,
    ) -> list[UncoveredPeriod]:
        """Log and return what subscriptions between two positions would, with one request for all."""
        period = period_between(older, newer)
        offsets = offsets_between(older, newer)
        return await report_uncovered(
            self._router, stream, partitions, period, self._options.timeout, offsets
        )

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
        """Store an offset of a partition under a cursor id. Deleting the stream deletes its cursors.

        Args:
            created: The `creation_timestamp` of the stream that was read. If that stream was since deleted
                and recreated, the call fails instead of storing the offset for the new stream.

        Raises:
            StreamDeletedError: The stream with the timestamp `created` no longer exists.
            UnsupportedError: The server does not support cursors.
            CursorsDisabledError: Cursors are disabled (`cursors.stream.partitions`).
        """
        request = api_pb2.SetCursorRequest(
            stream=stream, partition=partition, cursorId=cursor_id, offset=offset
        )
        metadata = NO_METADATA if created is None else {STREAM_CREATED_HEADER: str(created)}
        await self._call_for_cursor("SetCursor", request, timeout, metadata)

    async def fetch_cursor(
        self, cursor_id: str, stream: str, partition: int = 0, *, timeout: float | None = None
    ) -> int:
        """Return the offset that was last stored under a cursor id, or -1 if there is none.

        Raises:
            UnsupportedError: The server does not support cursors.
            CursorsDisabledError: Cursors are disabled (`cursors.stream.partitions`).
        """
        request = api_pb2.FetchCursorRequest(stream=stream, partition=partition, cursorId=cursor_id)
        raw = await self._call_for_cursor("FetchCursor", request, timeout)
        return api_pb2.FetchCursorResponse.FromString(raw).offset

    async def _call_for_cursor(
        self, method: str, request: Any, timeout: float | None, metadata: Mapping[str, str] = NO_METADATA
    ) -> bytes:
        timeout = timeout or self._options.timeout
        try:
            # The number of its partitions never changes, so an expired entry is as good as a new one.
            cursors = self._router.streams.peek(CURSORS_STREAM) or await self._router.stream(
                CURSORS_STREAM, timeout
            )
        except NotFoundError as error:
            text = (
                "this cluster stores no cursors, which consumer groups need: set cursors.stream.partitions "
                "to 1 or more in the configuration of a server, and restart it"
            )
            raise CursorsDisabledError(error.code, text, reason=Reason.CURSORS_DISABLED) from error
        key = f"{request.cursorId},{request.stream},{request.partition}"
        cursors_partition = zlib.crc32(key.encode()) % len(cursors.partitions)
        try:
            return await self._router.call_leader(
                method, request.SerializeToString(), CURSORS_STREAM, cursors_partition, timeout, metadata
            )
        except NotFoundError as error:
            if not metadata:
                raise
            raise error.reworded(StreamDeletedError) from error

    async def _call(self, method: str, request: Any, timeout: float | None) -> bytes:
        return await self._router.call(method, request.SerializeToString(), timeout or self._options.timeout)


def _random_consumer_id() -> str:
    import secrets  # imported late, because only group members need it

    return secrets.token_urlsafe(16)


@asynccontextmanager
async def connect(
    *addresses: str | Iterable[str],
    tls: ssl.SSLContext | None = None,
    token: Token | None = None,
    options: Options | None = None,
    fail_fast: bool = False,
) -> AsyncIterator[Client]:
    """Connect to a cluster: `async with connect("host:9292") as client`.

    Leaving the block first finishes the work of the publishers, members and workers that are still open.

    Args:
        *addresses: The "host:port" of one or more servers, also as a list or separated by commas. The client
            discovers the others through them. Without any, the addresses come from the
            `LIFTBRIDGE_CLIENT_*` variables of the command line, and so do `tls` and `token` unless they are
            given. With addresses, the variables are ignored, because they may be meant for another cluster.
        tls: A TLS context, such as one from `tls_context`. Without it, connections are not encrypted.
        token: A token from `liftbridge token create`, the `Path` of a file that contains one, or a
            function or coroutine function that returns one. The whole content of such a file also counts
            as a token. A file is reread when it changes, and a
            function is called again when a server rejects its last token. Tokens are sent only over TLS
            or to a loopback address.
        options: Timeouts and limits.
        fail_fast: Try each address only once, instead of retrying until `Options.timeout`.

    Raises:
        UnavailableError: No server could be reached within `Options.timeout`.
        TlsError: The TLS handshake failed, or the token would cross the network unencrypted.
        ValueError: An address is not of the form host:port, or the token or a variable is malformed.
        OSError: The token file, or a file that a variable names, cannot be read.
    """
    options = options or Options()
    if not isinstance(tls, ssl.SSLContext | None):
        raise TypeError(f"tls must be an SSLContext, not {tls!r}: pass tls=tls_context(ca=...)")
    if not addresses:
        addresses, tls, token = completed_from_environment(tls, token)
    credentials = None if token is None else AuthTokenProvider(token)
    async with open_router(listed_addresses(addresses), tls, credentials, options) as router:
        if fail_fast:
            await router.find_first()
        await router.discover()
        client = Client(router, options)
        open_blocks = client._open_blocks
        try:
            async with finishing_on_exit(open_blocks.finish_all):
                yield client
                await open_blocks.finish_all()
        finally:
            open_blocks.forget_all()
