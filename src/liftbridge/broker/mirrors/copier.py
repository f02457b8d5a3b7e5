"""Reads one partition of a source for a mirror, for as long as one leadership lasts.

The client's `Subscription` would continue unseen after a fault, perhaps in another stream or history. So the
copier makes each call itself. When the call is live, it asks the same server which stream it reads, and
compares the histories (`history.py`). Each change of leaders in the source ends the call.

A subscription does not tell that its last offsets have no messages, as when they have expired. So a copier
that is behind names an offset to stop at. When the source has reached it, the mirror continues behind it.

Invariants:
- Only messages that the source has committed are copied, and only into the history that they belong to.
- A copier that has failed for `QUIET_SECONDS` has a problem, until it copies again.

Tests: tests/system/server/test_server_mirrors.py, tests/system/clustering/test_mirrored_clusters.py.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import groupby

import trio
from google.protobuf.message import DecodeError

from liftbridge.broker.mirrors.creation import Creation
from liftbridge.broker.mirrors.faults import START_ANEW, MirrorError
from liftbridge.broker.mirrors.history import DivergedError, History, start_of
from liftbridge.broker.mirrors.sources import (
    ANSWER_SECONDS,
    LOOK_SECONDS,
    Look,
    Sources,
    SourceStream,
    end_of,
)
from liftbridge.broker.mirrors.target import EndedError, Target, report
from liftbridge.broker.partition_health import Cause
from liftbridge.broker.partitions.subscriptions import GAPS
from liftbridge.client._connections.connection import Call, Connection
from liftbridge.client.errors import DeadlineExceededError, RpcError, StatusCode, UnavailableError
from liftbridge.core.metadata.model import SourceCheck
from liftbridge.log import LogError
from liftbridge.proto import api_pb2
from liftbridge.protocol.grpc_messages import message_frame
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason

# The pause after a fault doubles from the first to the second time.
FIRST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS = 0.05, 2.0
# A fault is a problem when it has lasted so long. An election in the source is none.
QUIET_SECONDS = 5.0
# Without a message for so long, the copier checks whether it waits in vain.
IDLE_SECONDS = 3.0


@dataclass
class _Reading:
    """A subscription that is live.

    Attributes:
        stop: its last offset, if it has one.
        look: the latest answer of its server.
        unclean_epoch: an unclean election that the comparison of the histories has to cover; 0 for none.
        gap_follows: an empty message has come, so the next one only says where the source continues.
    """

    source: SourceStream
    connection: Connection
    call: Call
    stop: int | None
    look: Look
    history: History
    unclean_epoch: int
    gap_follows: bool = False


class Copier:
    """See the module."""

    def __init__(self, target: Target, sources: Sources, creation: Creation) -> None:
        self._target, self._number = target, target.number
        self._sources, self._creation = sources, creation
        self._failing_since: float | None = None
        self._pause = FIRST_PAUSE_SECONDS
        self._caught_up = False  # the last subscription has reached its stop, so the next one needs none

    async def run(self) -> None:
        """Copy until the leadership ends, or the mirror stops or diverges."""
        try:
            while True:
                try:
                    await self._copy_from_source()
                except MirrorError as error:  # noqa: PERF203 (a pause follows)
                    await self._fail(error)
        except EndedError:
            return
        finally:
            self._target.progress.copying = False

    async def _copy_from_source(self) -> None:
        """Copy until the entry of the source changes. Raises MirrorError if that cannot be used."""
        async with self._sources.stream(self._target.mirror()) as source:
            while self._sources.has(source.source):
                try:
                    with source.explaining():
                        await self._copy_once(source)
                except MirrorError as error:  # noqa: PERF203 (a pause follows)
                    await self._fail(error)
                except (OSError, LogError, MetadataError, DecodeError) as error:
                    await self._fail(MirrorError(Cause.MIRROR_STOPPED, f"the mirror cannot go on: {error}"))

    async def _fail(self, error: MirrorError) -> None:
        self._note_fault(error)
        await trio.sleep(self._pause)
        self._pause = min(2 * self._pause, LONGEST_PAUSE_SECONDS)

    def _note_fault(self, error: MirrorError) -> None:
        self._target.mirror()
        self._target.progress.copying = self._caught_up = False
        if self._failing_since is None:
            self._failing_since = trio.current_time()
        if trio.current_time() >= self._failing_since + QUIET_SECONDS:
            report(self._target.partition, error.problem)

    async def _note_answer(self, source: SourceStream, look: Look) -> None:
        """The source answers, and nothing has failed: note where it ends, and add its new partitions."""
        target, there = self._target, look.stream.partitions[self._number]
        if look.asked > target.appended_at and end_of(there) < target.next_offset:
            reason = (
                f"source {source.source.name} has lost messages: it continues at offset {end_of(there)}, and "
                f"the mirror at {target.next_offset}"
            )
            self._note_fault(MirrorError(Cause.MIRROR_DIVERGED, reason, START_ANEW))
            return
        try:
            await self._creation.grow(target.partition.stream, len(look.stream.partitions))
        except MetadataError as error:
            reason = f"the new partitions of the source cannot be added to the mirror: {error.text}"
            self._note_fault(MirrorError(Cause.MIRROR_STOPPED, reason))
            return
        target.mirror()
        self._failing_since, self._pause = None, FIRST_PAUSE_SECONDS
        target.progress.note(there.highWatermark + 1, look.asked_ns, target.partition.data.high_watermark)
        report(target.partition, None)

    # -- one subscription --------------------------------------------------------------------------------

    async def _copy_once(self, source: SourceStream) -> None:
        """Make one subscription, or wait a moment if the source has nothing to subscribe to."""
        target = self._target
        target.mirror()
        connection = await source.router.leader(source.name, self._number, lasting=True)
        look = await source.look(connection, self._number, trio.current_time() - LOOK_SECONDS)
        there, following = look.stream.partitions[self._number], target.next_offset
        closed = there.paused or (there.readonly and not look.stream.mirrorSource)
        if closed and target.progress.copying and end_of(there) == following:
            # A subscription would end at once, or keep the source from pausing.
            await self._note_answer(source, look)
            await trio.sleep(LOOK_SECONDS)
            source.router.forget(source.name)
            return
        stop = there.highWatermark if there.highWatermark >= following and not self._caught_up else None
        self._caught_up = False
        anchor = await target.last_message()
        call = await connection.call("Subscribe", metadata={GAPS: "1"})
        try:
            first = await self._subscribe(call, source.name, start_of(anchor, following), stop)
            look = await source.look(connection, self._number, trio.current_time())
            there = look.stream.partitions[self._number]
            doubtful = there.uncleanEpoch > target.mirror().check_of(self._number).unclean_epoch
            history = History(anchor, following, doubtful=doubtful)
            history.check_end(end_of(there))
            reading = _Reading(source, connection, call, stop, look, history, there.uncleanEpoch * doubtful)
            await self._read(reading, first)
        except DivergedError as error:
            await target.keep(SourceCheck(self._number, divergence=str(error)))
        finally:
            call.cancel()

    async def _subscribe(self, call: Call, stream: str, start: int, stop: int | None) -> list[bytes] | None:
        """Wait until a subscription is live. Returns what has come behind the handshake, or None if the
        source has removed everything up to the stop. Raises RpcError."""
        request = api_pb2.SubscribeRequest(
            stream=stream,
            partition=self._number,
            startPosition=api_pb2.OFFSET,
            startOffset=start,
            resume=True,
            keepPaused=True,
        )
        if stop is not None:
            request.stopPosition, request.stopOffset = api_pb2.STOP_OFFSET, stop
        with trio.move_on_after(ANSWER_SECONDS):
            await call.send(message_frame(request.SerializeToString()), last=True)
            try:
                return (await call.receive())[1:]
            except RpcError as error:
                if stop is not None and error.reason == Reason.EMPTY_RANGE:
                    return None
                raise
        raise DeadlineExceededError(StatusCode.DEADLINE_EXCEEDED, "it does not answer a subscription")

    async def _read(self, reading: _Reading, arrived: list[bytes] | None) -> None:
        """Store what arrives, until the subscription ends or another one is needed."""
        if arrived is None:
            await self._reach_stop(reading, removed=True)
            return
        source, heard = reading.source, trio.current_time()
        while self._sources.has(source.source):
            if arrived:
                await self._take(reading, arrived)
                heard = trio.current_time()
            if trio.current_time() >= reading.look.asked + LOOK_SECONDS:
                reading.look = await source.look(
                    reading.connection, self._number, trio.current_time() - LOOK_SECONDS
                )
                await self._note_answer(source, reading.look)
                if trio.current_time() >= heard + IDLE_SECONDS and await self._waits_in_vain(reading):
                    return
            arrived = await self._receive(reading)
            if arrived is None:
                return

    async def _waits_in_vain(self, reading: _Reading) -> bool:
        there = reading.look.stream.partitions[self._number]
        if reading.stop is None and there.highWatermark >= self._target.next_offset:
            return True
        return await reading.source.is_deposed(self._number, there.leader)

    async def _receive(self, reading: _Reading) -> list[bytes] | None:
        """Return what arrives until the server has to be asked again. None at a regular end."""
        try:
            with trio.move_on_at(max(reading.look.asked + LOOK_SECONDS, trio.current_time() + 0.1)):
                await self._target.wait_for_room()
                if arrived := await reading.call.receive():
                    return arrived
                raise UnavailableError(StatusCode.UNAVAILABLE, "it has ended the subscription")
        except RpcError as error:
            if error.reason == Reason.STOP_REACHED:
                await self._reach_stop(reading, removed=False)
            elif error.reason in (Reason.END_OF_READONLY, Reason.PARTITION_PAUSED):
                await self._note_answer(reading.source, reading.look)
                await trio.sleep(LOOK_SECONDS)
            else:
                raise
            return None
        return []

    async def _reach_stop(self, reading: _Reading, *, removed: bool) -> None:
        assert reading.stop is not None, "only a subscription with a stop reaches one"
        await self._skip_to(reading, reading.stop + 1, removed=removed)
        await self._note_answer(reading.source, reading.look)
        self._caught_up = True

    async def _take(self, reading: _Reading, arrived: Sequence[bytes]) -> None:
        for has_content, items in groupby(arrived, bool):
            if not has_content:
                reading.gap_follows = True
                continue
            encoded = list(items)
            messages = list(map(api_pb2.Message.FromString, encoded))
            if reading.gap_follows:
                reading.gap_follows = False
                await self._skip_to(reading, messages.pop(0).offset, removed=True)
            reading.history.check_messages(messages)
            await self._keep_confirmation(reading)
            await self._target.store(messages, sum(map(len, encoded)))
        await trio.lowlevel.checkpoint()  # more may have arrived, and others need their turn

    async def _skip_to(self, reading: _Reading, offset: int, *, removed: bool) -> None:
        reading.history.check_gap(offset)
        await self._keep_confirmation(reading)
        await self._target.skip_to(offset, removed=removed)

    async def _keep_confirmation(self, reading: _Reading) -> None:
        """Keep that an unclean election has done no harm. The messages that show it may be removed later."""
        if reading.unclean_epoch and reading.history.confirmed:
            await self._target.keep(SourceCheck(self._number, reading.unclean_epoch))
            reading.unclean_epoch = 0
