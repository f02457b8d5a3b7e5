"""Keeps everything but the messages of a mirror up to date: settings, consumer state and erasures.

The leader of partition 0 polls the source for the same export that a backup reads (`stream_state`),
and imports what has changed. It also creates the mirror of the dead-letter stream once the source has one.

The time up to which consumer state has been copied advances with each poll, so it is kept in memory. It is
stored in the metadata when the source stops responding, and otherwise only occasionally. After a crash, the
stored time may be too early but never too late.

Invariants:
- Imported state is limited to what the mirror has committed, so a consumer skips no message
  after a promotion.
- A queue is imported only when the mirror has the dead letters to which it refers.
- Everything that consumers had confirmed in the source by `MirrorProgress.state_ns` has been imported.

Tests: tests/system/server/test_server_mirror_state.py, tests/system/clustering/test_mirrored_clusters.py.
"""

from __future__ import annotations

import logging
import math
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import aclosing, suppress
from dataclasses import dataclass, replace

import trio

from liftbridge import client as lc
from liftbridge.broker.config.partition_settings import in_effect
from liftbridge.broker.cursors.store import ENABLE_CURSORS_ADVICE
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.mirrors.creation import MirrorCreator
from liftbridge.broker.mirrors.end_offsets import MirrorEndOffsetFetcher, PartitionEnd
from liftbridge.broker.mirrors.errors import MirrorError
from liftbridge.broker.mirrors.sources import MirrorSourceRegistry, MirrorSourceStreamClient
from liftbridge.broker.mirrors.target import CopyingStoppedError, MirrorWriter
from liftbridge.broker.partition_health import PartitionHealthProblem, PartitionProblemCategory
from liftbridge.core.metadata.erasures import MAX_AT_ONCE
from liftbridge.core.metadata.mirror_operations import SyncMirrorSettingsOperation
from liftbridge.core.metadata.mirrors import edit_for
from liftbridge.core.metadata.model import (
    OWN_SUBJECTS,
    MirrorSyncState,
    StreamRecord,
    StreamSettings,
    decode_queues,
)
from liftbridge.core.metadata.queue_edits import edits_towards
from liftbridge.core.metadata.validation import CURSORS_STREAM, check_more_subjects
from liftbridge.net.rpc import RpcFailedError
from liftbridge.proto.backup_pb2 import State
from liftbridge.protocol.conditions import StatusCondition
from liftbridge.protocol.feature_levels import FeatureLevel
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.stream_state import state
from liftbridge.stream_state.description import definition_of, settings_in_effect, subjects_of
from liftbridge.stream_state.kinds import ConsumerStateStoreSet, erased_since, kind_of
from liftbridge.stream_state.messages import offset_of
from liftbridge.stream_state.state import ExportedStream, ItemKey
from liftbridge.util.concurrency import visit_all

POLL_INTERVAL = 2.0
# The limit on polls per second for a whole server. With many mirrors, each one polls less often.
MAX_POLL_RATE = 20
# How long a poll waits for the dead-letter mirror to catch up, and how often it checks.
LETTERS_TIMEOUT = 5.0
LETTERS_POLL_INTERVAL = 0.05
# Failing polls are reported as a problem only after this long, so that a leader election in either cluster
# raises no alert.
PROBLEM_DELAY = 10.0
# How often the timestamp of the last copied consumer state is saved in the metadata. The first interval
# applies while that state is changing, and the second while it is idle.
STORE_INTERVAL = 30.0
IDLE_STORE_INTERVAL = 600.0

_logger = logging.getLogger("liftbridge.mirrors")


class PermanentMirrorError(MirrorError):
    """A failure to copy a mirror's state that will persist until an operator intervenes."""


@dataclass
class StateCopierDependencies:
    """The components that all state copiers of a server share.

    Attributes:
        count: returns the number of running state copiers.
        stores: None until the server's cursors are available.
    """

    controller: MetadataController
    sources: MirrorSourceRegistry
    creation: MirrorCreator
    ends: MirrorEndOffsetFetcher
    count: Callable[[], int]
    stores: ConsumerStateStoreSet | None = None


class MirrorStateCopier:
    """The task that copies a mirror's settings and consumer state during one leadership of partition 0.

    `failure` is the error of the last poll, or None if it succeeded.
    """

    def __init__(self, target: MirrorWriter, services: StateCopierDependencies) -> None:
        self.failure: MirrorError | None = None
        self._target = target
        self._services = services
        self._controller = services.controller
        self._polling = trio.Lock()
        # The state imported so far. None means that it must first be read from this cluster.
        self._imported: dict[ItemKey, State] | None = None
        self._exported: list[State] = []  # by the last poll
        self._failing_since = math.inf
        self._store_at = trio.current_time() + IDLE_STORE_INTERVAL

    async def run(self) -> None:
        """Poll until the leadership ends, or the mirror stops."""
        with suppress(CopyingStoppedError):
            while True:
                began = trio.current_time()
                await self.poll()
                # A large state is copied less often, so that it does not keep the servers busy.
                busy = 0 if self.failure else 3 * (trio.current_time() - began)
                await trio.sleep(max(POLL_INTERVAL, busy, self._services.count() / MAX_POLL_RATE))

    async def poll(self) -> None:
        """Copy the current state of the source, and set `failure`. Raises CopyingStoppedError."""
        async with self._polling:
            stores = self._services.stores
            if stores is None:
                return
            try:
                async with self._services.sources.stream(self._target.mirror()) as source:
                    with source.explaining():
                        await self._copy(source, stores)
            except MirrorError as error:
                await self._fail(error)
            except MetadataError as error:
                await self._fail(_stale(error.text))
            except RpcFailedError as error:
                await self._fail(_stale(error.status.status_message))
            else:
                self.failure = None
                self._failing_since = math.inf
                self._report(None)

    async def _fail(self, error: MirrorError) -> None:
        self.failure = error
        now = trio.current_time()
        self._failing_since = min(self._failing_since, now)
        if error.problem.cause is StatusCondition.MIRROR_REFUSED:
            self.failure = error = _permanent(error.problem.reason, error.problem.advice)
        # An unreachable or deleted source is reported by the message copier, so do not report it twice.
        is_own = error.problem.cause is StatusCondition.MIRROR_STATE_STALE
        self._report(error.problem if is_own and now >= self._failing_since + PROBLEM_DELAY else None)
        if (followed := self._target.mirror().followed) is not None:
            self._store_at = now
            with suppress(MetadataError):  # the next poll retries
                await self._record(self._stream().settings, followed)

    def _report(self, problem: PartitionHealthProblem | None) -> None:
        partition = self._target.partition
        if (
            problem is not None
            and partition.replica_log.problems.get(PartitionProblemCategory.MIRROR_STATE) is None
        ):
            _logger.warning("mirror %s: %s", partition.stream.name, problem)
        partition.replica_log.problems.set(PartitionProblemCategory.MIRROR_STATE, problem)

    def _stream(self) -> StreamRecord:
        self._target.mirror()
        return self._controller.state.stream(self._target.partition.stream.name)

    # -- one poll ----------------------------------------------------------------------------------------

    async def _copy(self, source: MirrorSourceStreamClient, stores: ConsumerStateStoreSet) -> None:
        exported = await source.export(self._exported)
        if not exported.problem:
            self._exported = exported.items
        followed = self._followed(exported)
        # Attempt every step, so that unreadable dead letters or cursors do not hold up erasures.
        failures = list[MirrorError]()
        letters_end = max((item.queue.letters_end for item in exported.items), default=0)
        try:
            dead = await self._services.creation.follow_dead_letters(self._stream(), source, exported)
            followed = replace(followed, dead_letters=dead is not None)
            if dead is not None and letters_end:
                await self._wait_for_letters(dead, letters_end)
        except MirrorError as error:
            failures.append(error)
        ends = await self._services.ends.of(self._stream()) if exported.items or self._imported else {}
        state_ns, complete = await self._import(stores, exported, ends, with_letters=not failures)
        if exported.problem:
            failures.append(_stale(f"source {source.source.name} cannot read all of it: {exported.problem}"))
        if complete and not failures:
            self._target.progress.state_ns = max(self._target.progress.state_ns, state_ns)
        followed = replace(
            followed, erasures=await self._erase_missed(source, stores, exported, ends, followed)
        )
        await self._record(self._services.creation.carried(exported.description, StreamSettings()), followed)
        if self._controller.state.in_effect(FeatureLevel.QUEUE_SETTINGS):
            for edit in edits_towards(self._stream(), dict(decode_queues(exported.description.queues))):
                await self._controller.propose(edit)
        if failures:
            raise failures[0]
        if not complete:
            raise _stale("a partition of the mirror is paused, has no leader, or has stopped copying")
        self._check_limits(exported)

    def _followed(self, exported: ExportedStream) -> MirrorSyncState:
        """Return the mirror's stored `MirrorSyncState`, updated with the source's subjects and capabilities.
        Its copying progress is left unchanged."""
        stream = self._stream()
        description = exported.description
        subjects = subjects_of(description)
        followed = self._target.mirror().followed
        if followed is None:
            # An older version created this mirror. Treat settings that differ from the source as local
            # overrides. The difference may be intended, and adopting a shorter retention would delete
            # messages.
            theirs = self._services.creation.carried(description, StreamSettings()).given()
            source_settings = settings_in_effect(description).given() | theirs
            ours = in_effect(stream, self._target.partition.settings).given()
            own = {name for name, value in ours.items() if value != source_settings.get(name)}
            if stream.settings.encryption is None:
                own.discard("encryption")  # the operator did not turn encryption off explicitly
            followed = MirrorSyncState(
                own=frozenset(own if stream.subject == subjects[0] else {*own, OWN_SUBJECTS})
            )
        return replace(followed, subjects=subjects, all_state=description.has_all_state)

    async def _wait_for_letters(self, dead: StreamRecord, end: int) -> None:
        advice = f"see `liftbridge stream info {dead.name}`; the login needs Subscribe on that stream too"
        reason = f"its queues refer to dead letters that mirror {dead.name} does not have yet"
        with trio.move_on_after(LETTERS_TIMEOUT):
            while (
                letters_end := (await self._services.ends.of(dead)).get(0, PartitionEnd())
            ).committed < end:
                if letters_end.refused:
                    raise _permanent(reason, advice)
                await trio.sleep(LETTERS_POLL_INTERVAL)
            return
        raise _stale(reason, advice)

    async def _import(
        self,
        stores: ConsumerStateStoreSet,
        exported: ExportedStream,
        ends: Mapping[int, PartitionEnd],
        *,
        with_letters: bool,
    ) -> tuple[int, bool]:
        """Import changed state. Return the time up to which it is current, and whether it is complete."""
        stream = self._stream()
        mirror = self._target.mirror()
        known = {n: end.committed for n, end in ends.items() if not mirror.check_of(n).divergence}
        partitions = range(definition_of(exported.description).partitions)
        has_cursors = CURSORS_STREAM in self._controller.state.streams
        before = self._imported if self._imported is not None else await _own_state(stores, stream)
        # Items that are missing from an incomplete export must not be treated as deleted.
        target_state = dict(before) if exported.problem else {}
        state_ns = exported.description.state_time
        complete = True
        for key, item in state.by_key(exported.items).items():
            kind = kind_of(item)
            if kind is None or (kind.of_consumers and not has_cursors):
                continue
            is_unknown = item.partition in partitions and item.partition not in known
            complete = complete and not is_unknown
            if is_unknown or (item.queue.has_letters and not with_letters):
                if key in before:
                    target_state[key] = before[key]
                continue
            target_state[key] = item
            if before.get(key) is item and not kind.of_consumers:
                continue  # a piece of the erasure history that was imported whole, and not fetched again
            (limited,) = state.limited([item], known)
            if limited == item:
                continue
            target_state[key] = limited
            if kind.of_consumers:
                # The source's consumers have read messages that the mirror lacks, so their positions were
                # clamped. They are accurate only as of the time when the mirror was last caught up.
                state_ns = min(state_ns, ends[item.partition].complete_ns)
        if changed := state.changes(before, target_state):
            self._imported = None  # a failed import may be partly applied
            await state.import_state(stores, stream, changed)
            self._store_at = min(self._store_at, trio.current_time() + STORE_INTERVAL)
        self._imported = target_state
        return state_ns if has_cursors or not exported.has_consumers else 0, complete

    async def _erase_missed(
        self,
        source: MirrorSourceStreamClient,
        stores: ConsumerStateStoreSet,
        exported: ExportedStream,
        ends: Mapping[int, PartitionEnd],
        followed: MirrorSyncState,
    ) -> tuple[int, ...]:
        """Catch up on erasures that the source dropped from its metadata before the mirror saw them. Return
        the number of applied erasures for each partition."""
        applied = dict(enumerate(followed.erasures))

        async def catch_up(item: State) -> None:
            number = item.partition
            erasures = item.erasures
            if number not in ends or self._target.mirror().check_of(number).divergence:
                return
            end = ends[number].committed
            if (missed := erasures.forgotten - applied.get(number, 0)) > 0 and end:
                items = (each for each in exported.items if each.partition == number)
                offsets, is_complete = erased_since(items, applied.get(number, 0))
                if is_complete:
                    await stores.erase(
                        self._stream(), number, [each for each in offsets[:missed] if each < end]
                    )
                else:
                    await self._erase_absent(source.client, stores, source.name, number, end)
            pending = (index for index, offset in enumerate(erasures.offsets) if offset >= end)
            applied[number] = erasures.forgotten + next(pending, len(erasures.offsets))

        await visit_all(catch_up, (item for item in exported.items if item.HasField("erasures")))
        return tuple(applied.get(number, 0) for number in range(max(applied, default=-1) + 1))

    async def _erase_absent(
        self, client: lc.Client, stores: ConsumerStateStoreSet, name: str, number: int, end: int
    ) -> None:
        text = "mirror %s/%d has missed erasures of its source, and compares all messages"
        _logger.info(text, self._stream().name, number)
        offsets: list[int] = []
        async with aclosing(_absent_ranges(client, name, number, end)) as ranges:
            async for absent in ranges:
                for offset in absent:
                    offsets.append(offset)
                    if len(offsets) == MAX_AT_ONCE:
                        await stores.erase(self._stream(), number, offsets, only_stored=True)
                        offsets = []
        await stores.erase(self._stream(), number, offsets, only_stored=True)

    async def _record(self, settings: StreamSettings, followed: MirrorSyncState) -> None:
        """Store the settings and the sync state in the metadata, if they changed or a periodic save is
        due."""
        stream = self._stream()
        settings = replace(settings, durability=None)  # a mirror does not follow this setting
        before = self._target.mirror().followed
        state_ns = self._target.progress.state_ns
        is_due = trio.current_time() >= self._store_at or not followed.state_ns
        operation = SyncMirrorSettingsOperation(
            stream.name, stream.stream_id, settings, self._controller.guarantees_of(settings), followed
        )
        edit = edit_for(stream, operation)
        is_edited = edit.settings.given() or edit.reset or edit.add_subjects or edit.remove_subjects
        if is_edited or followed != before or (is_due and state_ns > followed.state_ns):
            check_more_subjects(edit.add_subjects, settings, self._controller.namespace)
            followed = replace(followed, state_ns=max(followed.state_ns, state_ns))
            await self._controller.propose(replace(operation, followed=followed))
            self._store_at = trio.current_time() + IDLE_STORE_INTERVAL

    def _check_limits(self, exported: ExportedStream) -> None:
        """Raise PermanentMirrorError if this mirror can never copy some aspect of its source."""
        stream = self._stream()
        followed = self._target.mirror().followed
        if CURSORS_STREAM not in self._controller.state.streams and exported.has_consumers:
            raise _permanent("this cluster has no cursors to store it in", ENABLE_CURSORS_ADVICE)
        is_plain = not self._target.partition.settings.log.encryption
        is_chosen = followed is not None and "encryption" in followed.own
        if settings_in_effect(exported.description).encryption and is_plain and not is_chosen:
            reason = f"the source is encrypted, and mirror {stream.name} is stored as plain text"
            advice = "delete the mirror and create it again, with --no-encryption if that is wanted"
            raise PermanentMirrorError(StatusCondition.MIRROR_STATE_STALE, reason, advice)


async def _own_state(stores: ConsumerStateStoreSet, stream: StreamRecord) -> dict[ItemKey, State]:
    """Read the mirror's current state from this cluster."""
    items = list[State]()
    after = b""
    while True:
        page = await state.read_page(stores, stream, after)
        if page.problem:
            raise _stale(page.problem)
        items += page.items
        if not (after := page.after):
            return state.by_key(items)


def _stale(reason: str, advice: str = "") -> MirrorError:
    return MirrorError(
        StatusCondition.MIRROR_STATE_STALE, f"the consumer state is not copied: {reason}", advice
    )


def _permanent(reason: str, advice: str) -> PermanentMirrorError:
    return PermanentMirrorError(
        StatusCondition.MIRROR_STATE_STALE, f"the consumer state is not copied: {reason}", advice
    )


async def _absent_ranges(
    client: lc.Client, stream: str, partition: int, end: int
) -> AsyncGenerator[range, None]:
    """Yield the ranges below `end` that have no messages in the source. Raises LiftbridgeError.

    Releases before 0.9.0 remembered only their latest erasures, so the history of a source may be incomplete.
    If it lacks some that the mirror never saw, the mirror erases every message that the source no longer has.
    It cannot distinguish erased messages from compacted ones, and errs on the side of erasing. Ranges that
    retention or a purge has removed are not included.
    """
    expected = 0
    removed: list[lc.Gap] = []

    def absent_before(offset: int) -> range:
        return range(max([expected, *(gap.next for gap in removed if gap.next <= offset)]), min(offset, end))

    subscription = client.subscribe(
        stream,
        partition,
        start=0,
        stop=end - 1,
        resume=True,
        keep_paused=True,
        for_copy=True,
        on_gap=removed.append,
    )
    async with subscription as messages:
        while batch := await messages.encoded_batch():
            is_dense = offset_of(batch[-1]) - expected == len(batch) - 1
            for offset in map(offset_of, batch[-1:] if is_dense else batch):
                if not is_dense and (absent := absent_before(offset)):
                    yield absent
                expected = offset + 1
    if absent := absent_before(end):
        yield absent
