"""Holds the position of a partition back until the other streams on its subject have stored the copies.

A PONG shows only that NATS has read the copies. It may die before it delivers them, and a *recorder*, which
is a partition of another stream on the subject, may subscribe again later than this server reconnects. So the
recorders' leaders are asked. Each commits what it has received, and says for how long it has missed nothing.

| answer | what the partition does |
|---|---|
| for longer than the copies are old | It moves its position. |
| for less long | It sends the copies again, and the recorder recognizes those that it has. |
| none, or it cannot store messages | It stops sending, and asks again. |

A recorder that has held a partition up for `PATIENCE` is ignored until it confirms copies again, and
the copies are reported as lost. Time in which this server's own connection to NATS does not respond does not
count.

Invariant: copies are sent again only when the recorders are ready for them, so one fault repeats them once.
"""

from __future__ import annotations

import math
import struct
import uuid
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import takewhile
from typing import NamedTuple

import trio

from liftbridge.broker.partitions.copies.reader import CopyReader
from liftbridge.broker.partitions.copies.report import CopyReport
from liftbridge.broker.partitions.nats.direct_paths import DirectPublishRegistry
from liftbridge.broker.requests import Codec, NoResponse, PeerRequest, RequestRouter
from liftbridge.core.metadata.model import PartitionKey
from liftbridge.core.metadata.state import ClusterState
from liftbridge.net.nats.connection import NatsConnection, NatsUnavailableError
from liftbridge.protocol.feature_levels import FeatureLevel
from liftbridge.util.concurrency import visit_all
from liftbridge.util.wakeup import Wakeup

# This limits the repeats, and keeps NATS from dropping a recorder's connection as a slow consumer.
MAX_UNCONFIRMED_BYTES = 16 << 20
ASK_INTERVAL = 0.05
ANSWER_TIMEOUT = 2.0
ASK_TIMEOUT = 3.0
PATIENCE = 10.0
REPEAT_PENALTY = PATIENCE / 4  # a recorder that keeps missing copies must not have them repeated forever
# A recorder must have listened for this long before copies are repeated, so that all of NATS knows of it.
SETTLING_SECONDS = 0.5
NOT_STORING = -1.0

_KEY = struct.Struct("<16sI")
_SECONDS = struct.Struct("<d")
# The answer has the seconds for which each partition has missed nothing, or `NOT_STORING`.
RECORDED = PeerRequest[Sequence[PartitionKey], Sequence[float]](
    "copies.recorded",
    Codec(
        lambda keys: b"".join(_KEY.pack(stream_id.bytes, number) for stream_id, number in keys),
        lambda data: [(uuid.UUID(bytes=stream_id), number) for stream_id, number in _KEY.iter_unpack(data)],
    ),
    Codec(
        lambda answers: b"".join(map(_SECONDS.pack, answers)),
        lambda data: [seconds for (seconds,) in _SECONDS.iter_unpack(data)],
    ),
)


class _Sent(NamedTuple):
    """Copies that NATS has received, and the recorders that their subject had then."""

    end: int
    size: int
    sent_at: float
    recorders: frozenset[PartitionKey]


@dataclass
class _Unconfirmed:
    """What a partition has sent beyond its position. It sends no more while it `is_blocked`."""

    sent: deque[_Sent] = field(default_factory=deque)
    is_blocked: bool = False

    def count_alike(self) -> int:
        """Return how many of the oldest entries have the same recorders."""
        return len(list(takewhile(lambda sent: sent.recorders == self.sent[0].recorders, self.sent)))


class RecorderWatcher:
    """The asking side, for all partitions of a server. Its owner runs the task `run`."""

    def __init__(
        self,
        state: ClusterState,
        paths: DirectPublishRegistry,
        requests: RequestRouter,
        connection: NatsConnection,
        report: CopyReport,
    ) -> None:
        self._state = state
        self._paths = paths
        self._requests = requests
        self._connection = connection
        self._report = report
        self._known: dict[tuple[str, str], frozenset[PartitionKey]] = {}  # by stream and subject
        self._known_at = -1  # the index of the metadata
        self._unconfirmed: dict[CopyReader, _Unconfirmed] = {}
        self._size = 0
        self._waited: defaultdict[PartitionKey, float] = defaultdict(float)
        self._has_unconfirmed = Wakeup()
        self._pause = trio.CancelScope()

    def of(self, reader: CopyReader) -> frozenset[PartitionKey]:
        """Return the partitions of other streams that should store all copies of a partition."""
        if self._known_at != self._state.applied_index:
            self._known_at = self._state.applied_index
            self._known.clear()
            for deleted in [key for key in self._waited if self._state.stream_by_id(key[0]) is None]:
                del self._waited[deleted]
        own, subject = key = reader.replica.stream.name, reader.subject
        if (recorders := self._known.get(key)) is None:
            recorders = self._known[key] = frozenset(
                (stream.stream_id, number)
                for name, number in self._paths.recording_partitions(subject)
                if name != own
                and (stream := self._state.streams.get(name)) is not None
                and not (stream.group or stream.mirror)
                and not (stream.partitions[number].paused or stream.partitions[number].readonly)
            )
        return recorders

    def defer(self, reader: CopyReader) -> bool:
        """Have the recorders asked after a reconnect. Returns whether a partition must wait to be woken."""
        if reader.checked_interruptions != self._connection.interruptions:
            if not (recorders := self.of(reader)) and reader not in self._unconfirmed:
                reader.checked_interruptions = self._connection.interruptions
                return False
            if reader not in self._unconfirmed:  # an entry without copies only waits until they listen
                self._add(reader, _Sent(reader.sent, 0, -math.inf, recorders))
            return True
        unconfirmed = self._unconfirmed.get(reader)
        if unconfirmed is not None and self._size >= MAX_UNCONFIRMED_BYTES:
            self._pause.cancel()
            return True
        return unconfirmed is not None and unconfirmed.is_blocked

    def confirm_when_stored(self, reader: CopyReader, size: int, sent_at: float) -> None:
        """Move the position to `reader.sent` once the recorders have `size` more bytes of copies."""
        recorders = self.of(reader)
        if reader in self._unconfirmed or (size and recorders):
            self._add(reader, _Sent(reader.sent, size, sent_at, recorders))
        else:
            reader.confirm(reader.sent)

    def _add(self, reader: CopyReader, sent: _Sent) -> None:
        self._unconfirmed.setdefault(reader, _Unconfirmed()).sent.append(sent)
        self._size += sent.size
        self._has_unconfirmed.wake()

    def forget(self, reader: CopyReader) -> None:
        if (unconfirmed := self._unconfirmed.pop(reader, None)) is not None:
            self._size -= sum(sent.size for sent in unconfirmed.sent)

    def hurry(self) -> None:
        """End the pause before the next question."""
        self._pause.cancel()

    async def run(self) -> None:
        """Ask the recorders until cancelled."""
        while True:
            while not self._unconfirmed:
                await self._has_unconfirmed.wait()
            with suppress(NatsUnavailableError):
                await self._check()
            with trio.CancelScope() as self._pause:
                await trio.sleep(ASK_INTERVAL)

    async def _check(self) -> None:
        """Ask about the copies that NATS has received so far. Raises NatsUnavailableError."""
        await self._connection.flush()
        asked_at = trio.current_time()
        interruptions = self._connection.interruptions
        questions = {
            reader: (unconfirmed.count_alike(), unconfirmed.sent[0].recorders & self.of(reader))
            for reader, unconfirmed in self._unconfirmed.items()
        }
        whole_since = await self._ask({key for _, recorders in questions.values() for key in recorders})
        now = trio.current_time()
        # A NATS server that has died meanwhile may not have passed the copies on to that of a recorder.
        await self._connection.flush()
        if interruptions != self._connection.interruptions:
            return
        delays: dict[PartitionKey, float] = {}
        for reader, (count, recorders) in questions.items():
            if reader in self._unconfirmed:
                answers = {key: whole_since[key] for key in recorders}
                for key, is_repeated in self._settle(reader, count, answers, now).items():
                    delay = REPEAT_PENALTY if is_repeated else now - asked_at + ASK_INTERVAL
                    delays[key] = max(delays.get(key, 0), delay)
                reader.wake()
        for key in whole_since:
            if key in delays:
                self._waited[key] += delays[key]
            else:
                self._waited.pop(key, None)

    def _settle(
        self, reader: CopyReader, count: int, whole_since: Mapping[PartitionKey, float], now: float
    ) -> dict[PartitionKey, bool]:
        """Act on the answers about the oldest `count` entries of a partition.

        Returns the recorders that have not confirmed them, and whether the copies are repeated for each.
        """
        unconfirmed = self._unconfirmed[reader]
        oldest = unconfirmed.sent[0].sent_at
        missing = [key for key, since in whole_since.items() if since > oldest]
        awaited = [key for key in missing if self._waited[key] < PATIENCE]
        unconfirmed.is_blocked = any(whole_since[key] > now - SETTLING_SECONDS for key in awaited)
        if unconfirmed.is_blocked:
            return dict.fromkeys(missing, False)
        if awaited or reader.checked_interruptions != self._connection.interruptions:
            self._report.repeated += reader.sent - reader.replica.copied
            self.forget(reader)
            reader.checked_interruptions = self._connection.interruptions
            reader.rewind()
            if oldest == -math.inf:  # nothing was sent, so those that listen have missed nothing
                return {key: False for key in missing if key not in awaited}
            return dict.fromkeys(missing, True)
        for _ in range(count):
            sent = unconfirmed.sent.popleft()
            self._size -= sent.size
        if missing and (offsets := range(reader.replica.copied, sent.end)):
            self._report.add_loss(
                reader.replica, offsets, "another stream on the subject was not storing them"
            )
        reader.confirm(sent.end)
        if not unconfirmed.sent:
            del self._unconfirmed[reader]
        return dict.fromkeys(missing, False)

    async def _ask(self, recorders: Collection[PartitionKey]) -> dict[PartitionKey, float]:
        """Return since when each recorder has missed nothing, at the latest, or inf if it is not storing."""
        whole_since = dict.fromkeys(recorders, math.inf)
        by_leader: defaultdict[str, list[PartitionKey]] = defaultdict(list)
        for stream_id, number in sorted(recorders):
            stream = self._state.stream_by_id(stream_id)
            if stream is not None and (leader := stream.partitions[number].leader):
                by_leader[leader].append((stream_id, number))

        async def ask(leader: str) -> None:
            keys = by_leader[leader]
            answers = await self._requests.ask(leader, RECORDED, keys, ASK_TIMEOUT)
            if not isinstance(answers, NoResponse):
                for key, seconds in zip(keys, answers, strict=True):
                    if seconds != NOT_STORING:
                        whole_since[key] = trio.current_time() - seconds
            elif answers.declined and not self._state.in_effect(FeatureLevel.RECORDED_COPIES):
                whole_since.update(dict.fromkeys(keys, -math.inf))  # release 0.9.0 cannot tell

        await visit_all(ask, by_leader)
        return whole_since


async def answer_recorded(
    readers: Mapping[PartitionKey, CopyReader],
    wait_received: Callable[[], Awaitable[None]],
    keys: Sequence[PartitionKey],
) -> list[float]:
    """Answer `RECORDED`. `readers` has the partitions that this server leads."""
    leaders = {key: reader for key in keys if (reader := readers.get(key)) and _is_storing(reader)}
    ends: dict[PartitionKey, int] = {}
    with trio.move_on_after(ANSWER_TIMEOUT if leaders else 0):
        await wait_received()
        for key, reader in leaders.items():
            if _is_storing(reader):
                reader.role.append_received()
                ends[key] = reader.replica.written_offset + 1
        for key, end in ends.items():
            while leaders[key].is_active and leaders[key].end < end:
                await leaders[key].partition.waiters.wait()
    now = trio.current_time()
    return [
        now - max(leaders[key].began_at, leaders[key].partition.intake.gaps.ended_at)
        if key in ends and _is_storing(leaders[key]) and leaders[key].end >= ends[key]
        else NOT_STORING
        for key in keys
    ]


def _is_storing(leader: CopyReader) -> bool:
    """Return whether a partition receives, stores and can commit all messages on its subjects."""
    intake = leader.partition.intake
    return (
        leader.is_active
        and leader.role.stores_messages
        and leader.role.has_enough_in_sync()
        and intake.is_subscribed
        and intake.gaps.open is None
        and leader.replica.services.ingest.connection.is_intact
    )
