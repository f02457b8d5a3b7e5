"""Copies one partition from its source, for the duration of one leadership.

The client's `Subscription` would resume transparently after a failure, possibly in a different stream or log
history. The copier therefore makes each Subscribe call itself. Once the call is established, it asks the same
server which stream it is reading, and compares the two histories (`history.py`). Any leader change in the
source ends the call.

A subscription gives no signal when the last offsets of a partition have no messages, for example because they
have expired. A copier that is behind therefore sets a stop offset. When the source reports that it has
reached the stop offset, the mirror continues after that offset.

Invariants:
- Only messages that the source has committed are copied, and only into the history to which they belong.
- A compacted mirror stops if the source may have removed deletions that it has not copied.
- A copier that has been failing for `PROBLEM_DELAY` reports a problem until it copies again.

Tests: tests/system/server/test_server_mirrors.py, tests/system/clustering/test_mirrored_clusters.py.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby

import trio
from google.protobuf.message import DecodeError

from liftbridge._log import CopiedMessages
from liftbridge.broker.mirrors.creation import MirrorCreator
from liftbridge.broker.mirrors.errors import MirrorError
from liftbridge.broker.mirrors.history import LogDivergenceCheck, SourceDivergedError, start_of
from liftbridge.broker.mirrors.polling import MetadataPoller
from liftbridge.broker.mirrors.sources import (
    METADATA_POLL_INTERVAL,
    RESPONSE_TIMEOUT,
    MirrorSourceRegistry,
    MirrorSourceStreamClient,
    SourceStreamMetadata,
    end_of,
)
from liftbridge.broker.mirrors.target import CopyingStoppedError, MirrorWriter, report
from liftbridge.broker.partitions.appended_copies import copies_of
from liftbridge.client.errors import DeadlineExceededError, RpcError, UnavailableError
from liftbridge.client.lowlevel import GrpcClientCall, GrpcClientConnection
from liftbridge.core.metadata.model import MirrorDivergenceResult
from liftbridge.core.offset_ranges import OffsetRanges, joined, overlap
from liftbridge.log import LogError
from liftbridge.proto import api_pb2
from liftbridge.protocol.conditions import StatusCondition
from liftbridge.protocol.coverage import LATEST, Cause, Inventory
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reader_state import STATE_HEADER, ReaderState
from liftbridge.protocol.reasons import Reason
from liftbridge.stream_state.messages import decode_stored
from liftbridge.util.backoff import ExponentialBackoff

FIRST_BACKOFF = 0.05
MAX_BACKOFF = 2.0
# A failure is reported as a problem only after this long, so that a leader election in the source cluster
# raises no alert.
PROBLEM_DELAY = 5.0
# After this long without a message, the copier checks whether its subscription has stalled.
IDLE_TIMEOUT = 3.0
# Every partition may have an incomplete batch in memory, so those of a stream share this size.
STREAM_BATCH_BYTES = 8 << 20
MIN_BATCH_BYTES = 64 << 10
MISSED_DELETIONS = "has removed deletions before they were copied, so deleted keys may still have values here"
MISSED_MESSAGES = (
    "has removed uncopied messages by retention or a purge, so deleted keys may still have values here"
)


@dataclass
class _SourceSubscription:
    """An established subscription to the source.

    Attributes:
        stop: the stop offset, if there is one.
        poller: has the latest metadata from the server that it reads from.
        unclean_epoch: the epoch of an unclean election in the source that is not yet verified, or 0.
        gap_follows: whether the source has announced a gap. The next message then only gives the
            offset at which the source continues.
        held: the first messages of an append, which are stored together with the rest.
        lost: the offsets below `lost_known_to` whose messages the source has lost.
        start: the offset at which the source's log begins, if the source has said so.
    """

    source: MirrorSourceStreamClient
    stop: int | None
    poller: MetadataPoller
    history: LogDivergenceCheck
    unclean_epoch: int
    gap_follows: bool = False
    held: CopiedMessages = field(default_factory=copies_of)
    lost: OffsetRanges = ()
    lost_known_to: int = 0
    start: int = LATEST


class MirrorMessageCopier:
    """The task that copies the messages of one partition from the source into a mirror."""

    def __init__(self, target: MirrorWriter, sources: MirrorSourceRegistry, creation: MirrorCreator) -> None:
        self._target = target
        self._number = target.number
        self._sources = sources
        self._creation = creation
        self._failing_since: float | None = None
        self._backoff = ExponentialBackoff(FIRST_BACKOFF, MAX_BACKOFF)
        self._caught_up = False  # if true, the next subscription needs no stop offset

    async def run(self) -> None:
        """Copy until the leadership ends, or the mirror stops or diverges."""
        try:
            while True:
                try:
                    await self._copy_from_source()
                except MirrorError as error:  # noqa: PERF203 (a retry loop)
                    await self._fail(error)
        except CopyingStoppedError:
            return
        finally:
            self._target.progress.copying = False

    async def _copy_from_source(self) -> None:
        """Copy until the source's configuration changes. Raises MirrorError if it is missing or invalid."""
        async with self._sources.stream(self._target.mirror()) as source:
            while self._sources.has(source.source):
                try:
                    with source.explaining():
                        await self._copy_once(source)
                except MirrorError as error:  # noqa: PERF203 (a retry loop)
                    await self._fail(error)
                except (OSError, LogError, MetadataError, DecodeError) as error:
                    await self._fail(
                        MirrorError(StatusCondition.MIRROR_STOPPED, f"the mirror cannot continue: {error}")
                    )

    async def _fail(self, error: MirrorError) -> None:
        self._record_failure(error)
        await trio.sleep(self._backoff.next_delay())

    def _record_failure(self, error: MirrorError) -> None:
        self._target.mirror()
        self._target.progress.copying = self._caught_up = False
        if self._failing_since is None:
            self._failing_since = trio.current_time()
        if trio.current_time() >= self._failing_since + PROBLEM_DELAY:
            report(self._target.partition, error.problem)

    async def _apply_source_metadata(
        self, source: MirrorSourceStreamClient, metadata: SourceStreamMetadata
    ) -> None:
        """Record the end offset of a healthy source, add its new partitions, and clear any problem."""
        target = self._target
        there = metadata.stream.partitions[self._number]
        if metadata.asked > target.appended_at and end_of(there) < target.next_offset:
            reason = (
                f"source {source.source.name} has lost messages: it continues at offset {end_of(there)}, and "
                f"the mirror at {target.next_offset}"
            )
            self._record_failure(MirrorError(StatusCondition.MIRROR_DIVERGED, reason))
            return
        try:
            await self._creation.grow(target.partition.stream, len(metadata.stream.partitions))
        except MetadataError as error:
            reason = f"the new partitions of the source cannot be added to the mirror: {error.text}"
            self._record_failure(MirrorError(StatusCondition.MIRROR_STOPPED, reason))
            return
        target.mirror()
        self._failing_since = None
        self._backoff.reset()
        target.progress.update(
            there.highWatermark + 1, metadata.asked_ns, target.partition.replica_log.high_watermark
        )
        report(target.partition, None)

    # -- one subscription --------------------------------------------------------------------------------

    async def _copy_once(self, source: MirrorSourceStreamClient) -> None:
        """Run one subscription to the source. If the source partition is paused or read-only and is fully
        copied, only wait briefly."""
        target = self._target
        target.mirror()
        connection = await source.leader(self._number)
        metadata = await source.metadata(
            connection, self._number, trio.current_time() - METADATA_POLL_INTERVAL
        )
        there = metadata.stream.partitions[self._number]
        next_offset = target.next_offset
        closed = there.paused or (there.readonly and not metadata.stream.mirrorSource)
        if closed and target.progress.copying and end_of(there) == next_offset:
            # Do not subscribe: the subscription would end at once, or keep the source partition from pausing.
            await self._apply_source_metadata(source, metadata)
            await trio.sleep(METADATA_POLL_INTERVAL)
            source.forget_leaders()
            return
        stop = there.highWatermark if there.highWatermark >= next_offset and not self._caught_up else None
        self._caught_up = False
        anchor = await target.last_message()
        request = self._request(metadata, start_of(anchor, next_offset), stop)
        call = None
        try:
            call, first = await self._subscribe(source, connection, request)
            metadata = await source.metadata(connection, self._number, trio.current_time())
            there = metadata.stream.partitions[self._number]
            doubtful = there.uncleanEpoch > target.mirror().check_of(self._number).unclean_epoch
            history = LogDivergenceCheck(anchor, next_offset, doubtful=doubtful)
            history.check_end(end_of(there))
            poller = MetadataPoller(partial(source.metadata, connection, self._number), metadata)
            reading = _SourceSubscription(source, stop, poller, history, there.uncleanEpoch * doubtful)
            if call is None:
                await self._reach_stop(reading, removed=True)
            else:
                await self._keep_start(call)
                await poller.run_beside(partial(self._read, reading, call, first))
        except RpcError as error:
            if error.reason != Reason.DELETIONS_MISSED or not target.partition.settings.log.compact:
                raise
            await target.keep(MirrorDivergenceResult(self._number, divergence=MISSED_DELETIONS))
        except SourceDivergedError as error:
            await target.keep(MirrorDivergenceResult(self._number, divergence=str(error)))
        finally:
            if call is not None:
                call.cancel()

    async def _keep_start(self, call: GrpcClientCall) -> None:
        """Before the first message, record which deletions of the source the mirror never needs."""
        state = ReaderState.decode(call.leading.get(STATE_HEADER, ""))
        if state and state.clean_at_start and not self._target.next_offset:
            await self._target.keep(MirrorDivergenceResult(self._number, clean_at_start=state.clean_at_start))

    def _request(
        self, metadata: SourceStreamMetadata, start: int, stop: int | None
    ) -> api_pb2.SubscribeRequest:
        request = api_pb2.SubscribeRequest(
            stream=metadata.stream.name,
            partition=self._number,
            startPosition=api_pb2.OFFSET,
            startOffset=start,
            resume=True,
            keepPaused=True,
            forCopy=True,
            maxBatchBytes=max(MIN_BATCH_BYTES, STREAM_BATCH_BYTES // len(metadata.stream.partitions)),
        )
        target = self._target
        if target.next_offset and target.partition.settings.log.compact:
            # The call begins at the anchor, but the mirror has all deletions up to its end.
            clean = max(target.mirror().check_of(self._number).clean_at_start, target.next_offset)
            request.readerState = ReaderState(clean).encode()
        if stop is not None:
            request.stopPosition = api_pb2.STOP_OFFSET
            request.stopOffset = stop
        return request

    async def _subscribe(
        self,
        source: MirrorSourceStreamClient,
        connection: GrpcClientConnection,
        request: api_pb2.SubscribeRequest,
    ) -> tuple[GrpcClientCall | None, list[bytes]]:
        """Return an established call, and the responses that arrived with its handshake. Raises RpcError.

        There is no call if the source has removed everything up to the stop offset.
        """
        with trio.move_on_after(RESPONSE_TIMEOUT):
            try:
                return await source.subscribe(connection, request)
            except RpcError as error:
                if request.stopPosition == api_pb2.STOP_OFFSET and error.reason == Reason.EMPTY_RANGE:
                    return None, []
                raise
        raise DeadlineExceededError.of(
            Reason.DEADLINE_EXCEEDED, "the server timed out: it does not answer a subscription"
        )

    async def _read(
        self, reading: _SourceSubscription, call: GrpcClientCall, arrived: list[bytes] | None
    ) -> None:
        """Store incoming messages until the subscription ends or has to be replaced."""
        poller = reading.poller
        applied = poller.latest
        heard = trio.current_time()
        while self._sources.has(reading.source.source):
            if arrived:
                await self._take(reading, arrived)
                heard = trio.current_time()
            if poller.latest is not applied:
                applied = poller.latest
                await self._apply_source_metadata(reading.source, applied)
                if trio.current_time() >= heard + IDLE_TIMEOUT and await self._is_stalled(reading, call):
                    return
            if poller.has_failed:
                return
            arrived = await self._receive(reading, call)
            if arrived is None:
                return

    async def _is_stalled(self, reading: _SourceSubscription, call: GrpcClientCall) -> bool:
        there = reading.poller.latest.stream.partitions[self._number]
        if reading.stop is None and there.highWatermark >= self._target.next_offset:
            return not call.has_unread  # a batch can take long on a narrow link that many partitions share
        return await reading.source.is_deposed(self._number, there.leader)

    async def _receive(self, reading: _SourceSubscription, call: GrpcClientCall) -> list[bytes] | None:
        """Return the next messages: [] if a metadata poll has ended, None if the call ended normally."""
        try:
            with reading.poller.until_polled():
                await self._target.wait_for_room()
                if arrived := await call.receive():
                    return arrived
                raise UnavailableError.of(
                    Reason.UNAVAILABLE, "the server reported no error, but it has ended the subscription"
                )
        except RpcError as error:
            if error.reason == Reason.STOP_REACHED:
                await self._reach_stop(reading, removed=False)
            elif error.reason in (Reason.END_OF_READONLY, Reason.PARTITION_PAUSED):
                await self._apply_source_metadata(reading.source, reading.poller.latest)
                await trio.sleep(METADATA_POLL_INTERVAL)
            else:
                raise
            return None
        return []

    async def _reach_stop(self, reading: _SourceSubscription, *, removed: bool) -> None:
        assert reading.stop is not None, "only a subscription with a stop reaches one"
        await self._skip_to(reading, reading.stop + 1, removed=removed)
        await self._apply_source_metadata(reading.source, reading.poller.latest)
        self._caught_up = True

    async def _take(self, reading: _SourceSubscription, arrived: Sequence[bytes]) -> None:
        for has_content, items in groupby(arrived, bool):
            if not has_content:
                reading.gap_follows = True
                continue
            responses = list(items)
            if reading.gap_follows:
                reading.gap_follows = False
                await self._skip_to(reading, decode_stored(responses.pop(0)).offset, removed=True)
            messages = reading.held
            _add_responses(messages, responses)
            if messages and not reading.history.confirmed:
                reading.history.check_messages([decode_stored(messages.encoded(0))])
            self._check_keyed(messages)
            await self._keep_confirmation(reading)
            reading.held = messages.split_incomplete()
            await self._store(reading, messages)
        await trio.lowlevel.checkpoint()  # let other tasks run even if more messages are already waiting

    async def _store(self, reading: _SourceSubscription, messages: CopiedMessages) -> None:
        """Store messages, and record which offsets before or between them the source has lost."""
        first = self._target.next_offset
        end = messages.offset(-1) + 1 if messages else first
        new = len(messages) - messages.index_of(first)
        lost = await self._lost_in_source(reading, first, end) if new < end - first else ()
        await self._target.store(messages, reading.start)
        await self._target.record_missing(lost)

    async def _lost_in_source(self, reading: _SourceSubscription, first: int, end: int) -> OffsetRanges:
        """Return the offsets in [`first`, `end`) that the source has lost, rather than emptied on purpose."""
        if first < end and reading.lost_known_to < end:
            source = reading.source
            reported = await source.client.cluster._inventories(source.name, [self._number])
            if not reported:
                raise UnavailableError.of(
                    Reason.UNAVAILABLE, "the leader does not say which offsets it lacks"
                )
            inventory = Inventory.decode(source.name, reported[0])
            lost = (offsets for cause, offsets in inventory.missing if cause is Cause.LOST)
            reading.lost = joined((offsets.start, offsets.stop) for offsets in lost)
            reading.lost_known_to = inventory.end
            leading = (offsets.stop for _, offsets in inventory.missing if offsets.start == 0)
            reading.start = max(leading, default=0)
        return overlap(reading.lost, [(first, end)])

    def _check_keyed(self, messages: CopiedMessages) -> None:
        """Raise MirrorError if appends arrive before the mirror has become keyed like its source."""
        followed = self._target.mirror().followed
        if self._target.partition.log.options.keyed or followed is None or "keyed" in followed.own:
            return
        if messages.has_appends:
            raise MirrorError(
                StatusCondition.MIRROR_STOPPED,
                "the source has become keyed, and the mirror has not adopted that setting yet",
                "the mirror continues by itself once it has copied the settings",
            )

    async def _skip_to(self, reading: _SourceSubscription, offset: int, *, removed: bool) -> None:
        reading.history.check_gap(offset)
        if removed and offset > self._target.next_offset and self._target.has_current_values:
            raise SourceDivergedError(MISSED_MESSAGES)
        await self._keep_confirmation(reading)
        held = reading.held
        reading.held = copies_of()
        if not removed:  # the rest of this append has expired or was erased
            await self._store(reading, held)
        lost = () if removed else await self._lost_in_source(reading, self._target.next_offset, offset)
        await self._target.skip_to(offset, reading.start, removed=removed)
        await self._target.record_missing(lost)

    async def _keep_confirmation(self, reading: _SourceSubscription) -> None:
        """Record that the source's unclean election lost none of the mirror's messages.

        The comparison cannot be repeated later, because retention may remove the compared message.
        """
        if reading.unclean_epoch and reading.history.confirmed:
            await self._target.keep(MirrorDivergenceResult(self._number, reading.unclean_epoch))
            reading.unclean_epoch = 0


def _add_responses(messages: CopiedMessages, responses: Sequence[bytes]) -> None:
    """Add the messages of batches. Raises DecodeError."""
    try:
        for batch in responses:
            messages.add_batch(batch)
    except ValueError as error:
        raise DecodeError(f"the source has sent an invalid message: {error}") from error
