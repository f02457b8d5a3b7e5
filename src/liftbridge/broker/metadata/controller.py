"""Changes the metadata of the cluster. All changes go through this module.

The Raft leader is the controller of the cluster. It checks one operation at a time against the metadata,
commits it through Raft (`raft_node.py`) and applies it. The other brokers apply the same operations a moment
later. A client can send its request to any broker. That broker first catches up with all committed
operations, then builds the operation from its own copy of the metadata and forwards it to the controller
(`controller_client.py`), which checks it again. Subscribers on each broker are called for every applied
operation.

`MetadataController.change` implements these steps and has the only retry loop, which handles a change of
controller.

Invariants:
- An operation that the controller refuses never reaches the journal. The refusal is based on current
  metadata, because a majority has confirmed the controller.
- An operation is applied, and subscribers are called, only after it is committed and on this server's disk.
- When a call returns, its change is applied on this server.
- If a caller gives up, its operation may still take effect. The same holds if the controller is lost during
  the call. The caller then gets `OUTCOME_UNKNOWN_TEXT`, unless the operation can be retried safely.
- After a journal error, it is unknown whether the last operation is on disk. No more operations are accepted
  until the journal is reopened, but the metadata stays readable.

In a single-server cluster, the server is the only Raft member, and always the controller.
"""

from __future__ import annotations

import logging
import math
import secrets
import time
import uuid
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TypeAlias

import trio
from google.protobuf.message import DecodeError

from liftbridge.broker.datadir.identity import METADATA_DIRECTORY, DataDirectory, DataDirectoryError
from liftbridge.broker.metadata.controller_client import ControllerClient
from liftbridge.broker.metadata.forwarding import (
    OUTCOME_UNKNOWN_TEXT,
    PROPOSE,
    READ,
    BrokerRequestSender,
    controller_answer,
    repeatable,
)
from liftbridge.broker.metadata.initial_journal import (
    BootstrapError,
    NewClusterDecision,
    create_initial_journal,
)
from liftbridge.broker.metadata.journal import (
    JournalError,
    JournalIncompleteError,
    MetadataJournal,
    RecoveredJournal,
    read_entries,
)
from liftbridge.broker.metadata.journal_format import snapshot_path
from liftbridge.broker.metadata.raft_node import NotRaftLeaderError, RaftNode, TooManyWaitersError
from liftbridge.broker.request_coalescing import CoalescedCall
from liftbridge.broker.requests import PeerRequest, Question
from liftbridge.core.metadata import operations
from liftbridge.core.metadata.broker_operations import RegisterBrokerOperation
from liftbridge.core.metadata.brokers import BrokerState
from liftbridge.core.metadata.features import (
    EXPLICIT_UPGRADE_LEVEL,
    FEATURE_LEVEL,
    check_level,
    check_usable,
    level_of,
    supported_level,
)
from liftbridge.core.metadata.model import (
    DEFAULT_GUARANTEES,
    DurabilitySettings,
    MirrorRecord,
    StreamRecord,
    StreamSettings,
)
from liftbridge.core.metadata.operations import (
    CreateStreamOperation,
    DeleteStreamOperation,
    FinishUpgradeOperation,
    Operation,
    OperationError,
)
from liftbridge.core.metadata.placement import ReplicaPlacement, place
from liftbridge.core.metadata.state import ClusterState, Outcome, SnapshotError
from liftbridge.core.metadata.topology import Topology
from liftbridge.core.metadata.validation import (
    check_create_stream,
    check_delete_stream,
    resolve_replication_factor,
)
from liftbridge.core.raft import EntryKind, RaftMessageBase, RaftNodeOptions, RaftStateSnapshot
from liftbridge.net.rpc import rpc_error
from liftbridge.proto.internal_pb2 import ClusterSnapshot, MetadataAnswer
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason

logger = logging.getLogger("liftbridge.metadata")

# Clients compare the whole text to recognize a temporary error.
LEADER_UNKNOWN_TEXT = "no known metadata leader"
# How long a request waits for a controller.
CONTROLLER_TIMEOUT = 5.0
# How long a failed request waits before it is retried. A change of controller ends the wait early.
RETRY_DELAY = 0.1
# How many results of applied operations are kept, so that a broker can look up one that it forwarded.
OUTCOMES_KEPT = 4096

Subscriber = Callable[[int, Operation, Outcome], None]
Decide: TypeAlias = Callable[[ClusterState], Operation | None]


def no_guarantees(settings: StreamSettings) -> DurabilitySettings:
    """Return the default durability settings. Used when the controller has no server configuration."""
    del settings
    return DEFAULT_GUARANTEES


class ControllerStartError(Exception):
    """The metadata cannot be loaded. The text has the reason and the remedy."""


class MetadataController:
    """The cluster's metadata and the operations that change it. Create it with `start`.

    Attributes:
        state: the metadata. Read only.
        broker: the id of this server.
        consensus: the Raft node of this server.
        wait_until: waits for a condition on the metadata or the Raft role (`RaftNode.wait_until`).
        guarantees_of: returns the guarantees of a stream with the given settings.
    """

    def __init__(
        self,
        consensus: RaftNode,
        metadata: _MetadataStateMachine,
        *,
        broker: str,
        namespace: str,
        clock: Callable[[], int],
        encryption_refusal: str,
        stream_defaults: StreamSettings | None,
        links: BrokerRequestSender | None,
        guarantees: Callable[[StreamSettings], DurabilitySettings],
        reaches: Callable[[str], bool],
    ) -> None:
        self.state = metadata.state
        self.broker = broker
        self.namespace = namespace
        self._closed = False
        self.consensus = consensus
        self.wait_until = consensus.wait_until
        self._metadata = metadata
        self._client = ControllerClient(consensus, links)
        self.guarantees_of = guarantees
        self._reaches = reaches
        self._clock = clock
        self._encryption_refusal = encryption_refusal
        self._stream_defaults = stream_defaults or StreamSettings()
        self._lock = trio.Lock()
        self._shared_refresh = CoalescedCall(self.refresh)

    @classmethod
    async def start(
        cls,
        data: DataDirectory,
        *,
        namespace: str,
        bootstrap: bool,
        clock: Callable[[], int],
        snapshot_entries: int = 8192,
        encryption_refusal: str = "",
        stream_defaults: StreamSettings | None = None,
        send: Callable[[RaftMessageBase], None] | None = None,
        links: BrokerRequestSender | None = None,
        options: RaftNodeOptions | None = None,
        guarantees: Callable[[StreamSettings], DurabilitySettings] = no_guarantees,
        reaches: Callable[[str], bool] = lambda _: True,
    ) -> MetadataController:
        """Load the metadata from the data directory, or create a cluster.

        Arguments:
            bootstrap: whether to create a cluster if the directory belongs to none.
            clock: returns ns since the epoch, for creation times.
            snapshot_entries: the maximum number of operations between two snapshots.
            encryption_refusal: why this server cannot encrypt streams. Empty when it can.
            stream_defaults: the defaults that new streams store (`stored_defaults`).
            send, links: send Raft messages (unreliably) and requests to other members. None for a
                single-server cluster.
            options: limits and timeouts of Raft.
            guarantees: returns the guarantees of a stream with the given settings, under this server's
                configuration.
            reaches: whether a broker is reachable now.

        Raises ControllerStartError. Cancellation takes effect when the directory is consistent.
        """
        journal, recovered = await trio.to_thread.run_sync(_open, data, bootstrap)
        journal.snapshot_entries = snapshot_entries
        metadata = _MetadataStateMachine(journal.directory)
        try:
            consensus = RaftNode(
                journal,
                recovered,
                metadata,
                send or _nobody,
                options,
                replay_seconds=lambda: metadata.replay_seconds,
                needs_snapshot=metadata.needs_snapshot,
                record_end=data.manifest.record_journal,
            )
            await consensus.start()
        except BaseException:
            journal.close()
            raise
        return cls(
            consensus,
            metadata,
            broker=data.server_id,
            namespace=namespace,
            clock=clock,
            encryption_refusal=encryption_refusal,
            stream_defaults=stream_defaults,
            links=links,
            guarantees=guarantees,
            reaches=reaches,
        )

    @property
    def is_leader(self) -> bool:
        """Whether this server is the controller."""
        return not self._closed and (self.consensus.alone or self.consensus.leads)

    @property
    def failure(self) -> str:
        """Why the metadata cannot be changed until the disk works again. Empty while it can."""
        return self.consensus.failure

    def subscribe(self, subscriber: Subscriber, restored: Callable[[], None]) -> None:
        """Call `subscriber(index, operation, outcome)` for every operation that is applied from now on. Call
        `restored()` when a snapshot has replaced the metadata, which stands for any number of operations.

        Subscribers are called in index order, before the proposer gets its result, and must neither block nor
        raise. Earlier operations are already reflected in `state`.
        """
        self._metadata.subscribers.append(subscriber)
        self._metadata.restored.append(restored)

    def before_new_level(self, store: Callable[[int], Awaitable[None]]) -> None:
        """Await `store(level)` before a higher feature level takes effect here. It must not raise."""
        self._metadata.store_level = store

    async def propose(self, operation: Operation) -> Outcome:
        """Commit an operation. On return it is durable and applied here, and all subscribers were called.

        Returns the result of `ClusterState.apply`. Raises MetadataError when a precondition fails. Its code
        is INTERNAL when there is no controller or the operation could not be stored. The reason
        NO_CONTROLLER means that the operation was not committed, and will not be.
        """
        outcome = await self.change(lambda _: operation)
        assert outcome is not None
        return outcome

    async def change(self, decide: Decide | None, *, seconds: float | None = None) -> Outcome | None:
        """Commit the operation that `decide` returns for the current metadata, unless it returns None.

        No other operation of this server is committed between the decision and the commit.

        `decide` sees all operations that were committed before this call. It is not called again after it has
        returned an operation. Errors that it raises are passed on. Otherwise this returns and raises as
        `propose` does. If the operation needs a feature level that is not in effect yet, it is refused
        (`require_level`).

        Arguments:
            decide: None commits nothing, and only makes `state` current.
            seconds: how long to wait for a controller. None means `CONTROLLER_TIMEOUT`.
        """
        deadline = trio.current_time() + (CONTROLLER_TIMEOUT if seconds is None else seconds)
        operation: Operation | None = None
        begun: Operation | None = None  # the operation, if an earlier attempt may have committed it
        since = 0  # the last index that was applied before the first attempt
        while not self._closed:
            role, leads = self.consensus.role, self.is_leader
            try:
                if decide is None:
                    await self._catch_up(deadline)
                    return None
                # The controller holds the lock, so that it validates and commits one operation at a time.
                # Other brokers only forward their operations, and need no lock.
                async with self._lock if leads else nullcontext():
                    if leads and not self.is_leader:
                        continue  # the controller has changed during the wait for the lock
                    if operation is None:
                        operation = await self._decide(decide, deadline)
                        since = self.state.applied_index
                    if operation is None:
                        return None
                    needs_upgrade = self._needs_upgrade(operation)
                    if leads and not needs_upgrade:
                        return (await self._commit(operation)).take()
                if needs_upgrade:
                    await self.require_level(level_of(operation), "this change")
                    continue  # the upgrade is finished, and this server did not know it yet
                # The controller commits the operation. Wait until it is applied here too.
                with trio.CancelScope(deadline=deadline):
                    index = await self._client.ask(PROPOSE, operation.encode())
                    await self.consensus.wait_applied(index)
                    return self._metadata.outcome_at(index)
                begun = operation  # there was no answer in time
                break
            except NotRaftLeaderError as error:
                if error.begun:
                    begun = operation
                if begun is not None and not repeatable(begun):
                    break
            except MetadataError as refusal:
                if begun is None:
                    raise
                if refusal.code is Reason.RESOURCE_EXHAUSTED:
                    break  # this refusal does not show whether an earlier attempt succeeded
                # The operation may be refused because an earlier attempt succeeded.
                try:
                    await self.refresh(deadline - trio.current_time())
                except MetadataError:
                    break
                outcome = self._metadata.outcome_of(begun, since)
                if outcome is None:
                    raise
                return outcome
            # Retry when the controller changes, or after a short delay in case it was only unreachable.
            pause = trio.move_on_at(min(deadline, trio.current_time() + RETRY_DELAY))
            with pause, suppress(NotRaftLeaderError):
                await self.consensus.wait_role_change(role)
            if trio.current_time() >= deadline:
                break
        raise _no_leader() if begun is None else MetadataError(Reason.INTERNAL, OUTCOME_UNKNOWN_TEXT)

    def _needs_upgrade(self, operation: Operation) -> bool:
        """Whether an operation needs a feature level that all brokers support but that is not yet in
        effect."""
        if isinstance(operation, FinishUpgradeOperation) or self.state.permits(operation):
            return False
        return level_of(operation) <= supported_level(self.state.brokers.values())

    async def require_level(self, level: int, feature: str) -> None:
        """Raise MetadataError unless the level that a client needs for `feature` is usable."""
        if level > self.state.usable_level:
            await self.refresh()
            check_usable(level, self.state.usable_level, self.state.brokers.values(), feature)

    async def _decide(self, decide: Decide, deadline: float = math.inf) -> Operation | None:
        """Call `decide` on the current metadata and return its result. Raises MetadataError,
        NotRaftLeaderError.

        A deposed controller could be deciding on stale metadata. If `decide` raises or returns None, the
        controller therefore confirms its leadership with a majority and calls `decide` again. If `decide`
        returns an operation, no check is needed, because a deposed controller cannot commit it.
        """
        if self.is_leader:
            with suppress(MetadataError):
                if (operation := decide(self.state)) is not None:
                    return operation
        await self._catch_up(deadline)
        if (operation := decide(self.state)) is not None:
            # Check the feature level here, because the controller may run an older release, which would
            # silently ignore the fields that it does not know.
            check_level(operation, self.state.feature_level, self.state.brokers.values())
        return operation

    async def _catch_up(self, deadline: float) -> None:
        """Apply all operations that were committed before this call.

        Raises NotRaftLeaderError, and MetadataError on a refusal or at the deadline.
        """
        with trio.CancelScope(deadline=deadline):
            index = await (self._read_index() if self.is_leader else self._client.ask(READ, None))
            await self.consensus.wait_applied(index)
            return
        raise _no_leader()

    async def _read_index(self) -> int:
        """Return the Raft read index, which covers everything committed before this call.

        Call it only on the controller. Raises NotRaftLeaderError, MetadataError.
        """
        if self.consensus.alone:
            return self.consensus.applied
        try:
            return await self.consensus.read_index()
        except TooManyWaitersError as error:
            raise MetadataError(Reason.RESOURCE_EXHAUSTED, str(error)) from error

    async def _commit(self, operation: Operation) -> _AppliedOperation:
        """Check and commit an operation. Raises MetadataError, NotRaftLeaderError.

        The caller must hold the lock, and this server must be the controller.
        """

        def checked(state: ClusterState) -> Operation:
            state.check(operation)
            return operation

        await self._decide(checked)
        try:
            applied = await self.consensus.propose(operation.encode())
        except TooManyWaitersError as error:
            raise MetadataError(Reason.RESOURCE_EXHAUSTED, str(error)) from error
        except JournalError as error:
            # The error message says everything that the operator needs, so log no traceback.
            logger.error("a metadata operation was not stored: %s", error)  # noqa: TRY400
            raise MetadataError(Reason.INTERNAL, str(error)) from error
        assert isinstance(applied, _AppliedOperation), applied
        return applied

    async def refresh(self, seconds: float = CONTROLLER_TIMEOUT) -> None:
        """Apply all operations that were committed before this call, so that `state` is current.

        Raises MetadataError when the controller does not answer within `seconds`.
        """
        await self.change(None, seconds=seconds)

    async def wait_current(self) -> None:
        """Wait like `refresh`, but without a time limit. Concurrent callers share their requests.

        Call this before a step that cannot be undone, and decide on that step afterwards. A server cannot
        tell by itself that its metadata is stale, for example after a pause.
        """
        while True:
            with suppress(MetadataError):
                return await self._shared_refresh.ask()
            await trio.sleep(RETRY_DELAY)

    async def require_current(
        self, doubt: str, seconds: float = CONTROLLER_TIMEOUT, reason: Reason = Reason.UNAVAILABLE
    ) -> None:
        """Call `wait_current` for a client, before an answer that stale metadata would make wrong.

        After `seconds`, this raises RpcFailedError with UNAVAILABLE, so that the client tries another server.
        `doubt` begins its text, and says what this server cannot tell.
        """
        with trio.move_on_after(seconds):
            return await self.wait_current()
        raise rpc_error(reason, f"{doubt}: {LEADER_UNKNOWN_TEXT}", Reason.UNAVAILABLE)

    async def register(self, operation: RegisterBrokerOperation) -> None:
        """Register a broker. This works even if this server does not know the controller yet.

        On return the registration is committed, but this server may still have to apply it. Raises
        MetadataError.
        """
        if self.is_leader or self.consensus.core.leader is not None:
            await self.propose(operation)
            return
        try:
            await self._client.register(operation, CONTROLLER_TIMEOUT)
        except NotRaftLeaderError:
            raise _no_leader() from None

    async def ask_controller(self, kind: PeerRequest[Question, MetadataAnswer], question: Question) -> None:
        """Send an idempotent request to the controller, once. On return its effects are applied here.

        Raises MetadataError for a refusal. Its code is INTERNAL when there is no controller.
        """
        try:
            await self.consensus.wait_applied(await self._client.ask(kind, question))
        except NotRaftLeaderError:
            raise _no_leader() from None

    @controller_answer
    async def answer_register(self, payload: bytes) -> int:
        """Handle a new broker's registration request."""
        await self.propose(_registration(payload))
        return self.consensus.applied

    @controller_answer
    async def answer_propose(self, payload: bytes) -> int:
        """Handle an operation that another broker forwards to the controller."""
        operation = operations.decode(payload)
        async with self._lock:
            if not self.is_leader:
                raise NotRaftLeaderError
            applied = await self._commit(operation)
        applied.take()
        return applied.index

    @controller_answer
    async def answer_read(self, _: None) -> int:
        """Handle another broker's request for the read index."""
        if not self.is_leader:
            raise NotRaftLeaderError
        return await self._read_index()

    async def create_if_missing(
        self, name: str, creation: Callable[[ClusterState], CreateStreamOperation]
    ) -> bool:
        """Create a stream that several servers may need at once. Returns whether this call has created it.

        On return, `state` has the stream unless it was deleted again. Raises MetadataError.
        """
        try:
            outcome = await self.change(lambda state: None if name in state.streams else creation(state))
        except MetadataError as error:
            if error.code is not Reason.ALREADY_EXISTS:
                raise
            await self.refresh()  # another server's operation was committed after the decision here
            return False
        return outcome is not None

    async def create_stream(
        self,
        *,
        name: str,
        subject: str,
        group: str = "",
        replication_factor: int = 0,
        partitions: int = 0,
        settings: StreamSettings | None = None,
        stream_id: uuid.UUID | None = None,
        more_subjects: Sequence[str] = (),
        mirror: MirrorRecord | None = None,
        is_copy: bool = False,
    ) -> StreamRecord:
        """Create a stream for a client.

        `stream_id` is a UUID that no stream has had, or None for a random one. `mirror` makes the stream a
        mirror. The other arguments are the fields of CreateStreamRequest, 0 or empty if unset. Raises
        MetadataError: INVALID_ARGUMENT, FAILED_PRECONDITION, ALREADY_EXISTS, INTERNAL.
        """
        settings = settings or StreamSettings()
        partitions = self.check_creation(
            name=name,
            subjects=[subject, *more_subjects],
            group=group,
            partitions=partitions,
            settings=settings,
            is_copy=is_copy,
        )

        def creation(state: ClusterState) -> CreateStreamOperation:
            operation = self.creation(
                state,
                name=name,
                subject=subject,
                group=group,
                replication_factor=replication_factor,
                partitions=partitions,
                settings=settings,
                stream_id=stream_id,
                more_subjects=more_subjects,
            )
            operation = replace(operation, mirror=mirror)
            defaults = replace(self._stream_defaults, nats_copies=None)
            if partitions == 1 or is_copy:
                defaults = replace(defaults, nats_zero_suffix=None)
            for setting, value in defaults.given().items():
                if value and getattr(settings, setting) is None:
                    complete = replace(operation, settings=replace(operation.settings, **{setting: value}))
                    operation = complete if state.permits(complete) else operation
            return operation

        return _stream(await self.change(creation))

    def check_creation(
        self,
        *,
        name: str,
        subjects: Sequence[str],
        group: str,
        partitions: int,
        settings: StreamSettings,
        is_copy: bool,
    ) -> int:
        """Run the checks of `create_stream` that need no cluster state. Returns the number of partitions."""
        partitions = check_create_stream(
            name=name,
            subject=subjects[0],
            group=group,
            partitions=partitions,
            settings=settings,
            namespace=self.namespace,
            more_subjects=subjects[1:],
            is_copy=is_copy,
        )
        if settings.encryption and self._encryption_refusal:
            text = f"this server has no master key to encrypt the stream with: {self._encryption_refusal}"
            if is_copy:
                text += f". To store {name!r} as plain text instead, give --no-encryption"
            raise MetadataError(Reason.FAILED_PRECONDITION, text)
        return partitions

    def creation(
        self,
        state: ClusterState,
        *,
        name: str,
        subject: str,
        group: str = "",
        replication_factor: int,
        partitions: int,
        settings: StreamSettings,
        stream_id: uuid.UUID | None = None,
        more_subjects: Sequence[str] = (),
    ) -> CreateStreamOperation:
        """Return the operation that creates a stream, with its partitions placed on available brokers.

        The arguments are those of `create_stream`, which has checked them. Raises MetadataError:
        ALREADY_EXISTS, and the errors of `placed`.
        """
        # Programs repeat the creation at every start, and must get the same answer while a broker is down or
        # drained. As in the original API, only an impossible replication factor is reported before the name.
        members = sum(broker.state is not BrokerState.REMOVED for broker in state.brokers.values())
        if -1 <= replication_factor <= members:
            state.check_name_is_free(name)
        return CreateStreamOperation(
            name=name,
            subject=subject,
            group=group,
            stream_id=stream_id or uuid.uuid4(),
            creation_ns=self._clock(),
            settings=settings,
            partitions=self.placed(state, partitions, replication_factor),
            guarantees=self.guarantees_of(settings),
            more_subjects=tuple(more_subjects),
        )

    def placed(
        self, state: ClusterState, partitions: int, replication_factor: int
    ) -> tuple[ReplicaPlacement, ...]:
        """Place new partitions of a stream on the available brokers.

        Raises MetadataError: INVALID_ARGUMENT when there are too few brokers for the replicas,
        FAILED_PRECONDITION when no broker accepts partitions.
        """
        brokers = self.serving_brokers
        if not brokers:
            raise MetadataError(
                Reason.FAILED_PRECONDITION,
                "no broker accepts new partitions: each is fenced, drained or being removed",
            )
        marked = sum(broker.alive and broker.marked for broker in self.state.brokers.values())
        down = self.planned_brokers - len(brokers)
        replicas = resolve_replication_factor(replication_factor, len(brokers), marked, down)
        # A broker that has just died stays active until its session expires.
        unreachable = [broker for broker in brokers if broker != self.broker and not self._reaches(broker)]
        topology = Topology(state.brokers.values(), unreachable)
        return place(partitions, replicas, [state.load(broker) for broker in brokers], topology)

    @property
    def serving_brokers(self) -> Sequence[str]:
        """The brokers that accept partitions. Until any broker has registered, that is just this server."""
        brokers = self.state.brokers.values()
        return [broker.id for broker in brokers if broker.serves] if brokers else [self.broker]

    @property
    def planned_brokers(self) -> int:
        """The number of brokers that can host partitions, including those that are currently down."""
        brokers = self.state.brokers.values()
        return max(1, sum(each.state is not BrokerState.REMOVED and not each.marked for each in brokers))

    async def delete_stream(self, name: str) -> StreamRecord:
        """Delete a stream for a client.

        Returns the deleted stream. Raises MetadataError: INVALID_ARGUMENT, NOT_FOUND, INTERNAL.
        """
        check_delete_stream(name)
        request = secrets.randbits(64)

        def deletion(state: ClusterState) -> DeleteStreamOperation:
            operation = DeleteStreamOperation(name, state.stream(name).stream_id, request, noted=True)
            # Omit the field `noted` while the cluster has older brokers that do not support it.
            return operation if state.permits(operation) else replace(operation, noted=False)

        return _stream(await self.change(deletion))

    async def operations_after(self, index: int, last: int) -> list[tuple[int, Operation | None]]:
        """Return the operations after `index` and up to `last` that the journal still has, with their
        indices.

        Raft entries that are not operations appear as None.

        Raises OSError when the journal cannot be read.
        """
        journal = self.consensus.journal
        entries = await trio.to_thread.run_sync(read_entries, journal.directory, index, last)
        return [
            (entry.index, operations.decode(entry.data) if entry.kind is EntryKind.COMMAND else None)
            for entry in entries
        ]

    def keep_operations_after(self, index: int) -> None:
        """Ask the journal to retain the operations after `index` even when a snapshot covers them.

        The journal limits how many old files it retains for this purpose.
        """
        self.consensus.journal.keep_after = index

    async def close(self) -> None:
        """Wait for the running operation and close the journal. Later operations fail."""
        with trio.CancelScope(shield=True):
            async with self._lock:
                self._closed = True
                await self.consensus.close()


@dataclass(slots=True)
class _AppliedOperation:
    """An applied operation with its result."""

    index: int
    operation: Operation
    outcome: Outcome | MetadataError

    def take(self) -> Outcome:
        """Return the result. Raises the MetadataError of a refused operation."""
        if isinstance(self.outcome, MetadataError):
            raise MetadataError(*self.outcome.args)
        return self.outcome


class _MetadataStateMachine:
    """The metadata as the replicated state machine.

    Attributes:
        subscribers: called for every operation that has changed it.
        restored: called when a snapshot has replaced it.
        store_level: awaited before its feature level rises.
        replay_seconds: the processor time for applying the operations, without their subscribers.
    """

    def __init__(self, directory: Path) -> None:
        self.state = ClusterState()
        self.subscribers: list[Subscriber] = []
        self.restored: list[Callable[[], None]] = []
        self.store_level: Callable[[int], Awaitable[None]] | None = None
        self.replay_seconds = 0.0
        self._directory = directory
        self._recent: OrderedDict[int, _AppliedOperation] = OrderedDict()
        self._snapshot_level = 0  # the feature level of the latest snapshot
        self._complete_after = 0  # `_recent` has all operations after this index

    def outcome_at(self, index: int) -> Outcome:
        """Return the result of a recently applied operation by its index. Raises MetadataError."""
        applied = self._recent.get(index)
        if applied is None:  # it arrived in a snapshot, or has been evicted
            raise MetadataError(Reason.INTERNAL, OUTCOME_UNKNOWN_TEXT)
        return applied.take()

    def outcome_of(self, operation: Operation, since: int) -> Outcome | None:
        """Return the result of an operation that was applied after the index `since`. Returns None if it was
        refused or not applied. Raises MetadataError when the result is no longer available."""
        for applied in reversed(self._recent.values()):
            if applied.index <= since:
                break
            if applied.operation == operation and not isinstance(applied.outcome, MetadataError):
                return applied.outcome
        if since < self._complete_after:
            raise MetadataError(Reason.INTERNAL, OUTCOME_UNKNOWN_TEXT)
        return None

    async def prepare(self, change: bytes | RaftStateSnapshot) -> None:
        """Call `store_level` if an operation or a snapshot is about to raise the feature level."""
        if self.store_level is None or self.state.in_effect(FEATURE_LEVEL):
            return
        try:
            if isinstance(change, RaftStateSnapshot):
                level = ClusterSnapshot.FromString(change.state).feature_level
            else:
                self.state.check(operation := operations.decode(change))
                level = level_of(operation)
        except (DecodeError, OperationError, MetadataError):
            return  # `apply` or `restore` refuses it
        if self.state.feature_level < level <= FEATURE_LEVEL:
            await self.store_level(level)

    def apply(self, index: int, data: bytes) -> _AppliedOperation:
        """Apply an operation.

        Raises ControllerStartError when another version wrote an operation that this one does not know.
        """
        begun = time.thread_time()
        try:
            operation = _decode_supported(data)
        except OperationError as error:
            raise ControllerStartError(
                f"operation {index} of the metadata journal in {self._directory} cannot be applied: {error}"
            ) from error
        outcome: Outcome | MetadataError
        try:
            outcome = self.state.apply(index, operation)
        except MetadataError as error:
            outcome = error
        self.replay_seconds += time.thread_time() - begun
        if not isinstance(outcome, MetadataError):
            for subscriber in self.subscribers:
                subscriber(index, operation, outcome)
        applied = self._recent[index] = _AppliedOperation(index, operation, outcome)
        if len(self._recent) > OUTCOMES_KEPT:
            self._complete_after, _ = self._recent.popitem(last=False)
        return applied

    def needs_snapshot(self) -> bool:
        """Whether a snapshot is needed because the feature level has risen since the last one.

        An older release that finds an unsupported level in the snapshot exits before it opens any log. From
        EXPLICIT_UPGRADE_LEVEL on, the format version does that job instead (`datadir/format_version.py`).
        """
        return self._snapshot_level < self.state.feature_level < EXPLICIT_UPGRADE_LEVEL

    def snapshot(self) -> bytes:
        """Serialize the complete metadata for a Raft snapshot."""
        self._snapshot_level = self.state.feature_level
        return self.state.snapshot()

    def restore(self, snapshot: RaftStateSnapshot) -> None:
        """Replace the metadata with that of a snapshot. Raises ControllerStartError."""
        path = snapshot_path(self._directory, snapshot.meta.index)
        try:
            self.state.restore(snapshot.state)
        except SnapshotError as error:
            raise ControllerStartError(f"{path} cannot be used: {error}") from error
        if self.state.applied_index > snapshot.meta.index:
            raise ControllerStartError(
                f"{path} holds the state of index {self.state.applied_index}, which does not match its "
                "name; restore the directory from a copy"
            )
        self._complete_after = self.state.applied_index
        self._snapshot_level = self.state.feature_level
        for restored in self.restored:
            restored()


def _nobody(message: RaftMessageBase) -> None:
    raise AssertionError(f"a server without other members sent {message}")


def _decode_supported(data: bytes) -> Operation:
    operation = operations.decode(data)
    if level_of(operation) > FEATURE_LEVEL:
        raise OperationError(
            f"it needs feature level {level_of(operation)}, and this version of liftbridge has "
            f"{FEATURE_LEVEL}; start the version that wrote it, or a newer one"
        )
    return operation


def _registration(payload: bytes) -> RegisterBrokerOperation:
    operation = operations.decode(payload)
    if not isinstance(operation, RegisterBrokerOperation):
        raise OperationError("this request accepts only a registration")
    return operation


def _no_leader() -> MetadataError:
    return MetadataError(Reason.NO_CONTROLLER, LEADER_UNKNOWN_TEXT)


def _stream(outcome: Outcome | None) -> StreamRecord:
    assert isinstance(outcome, StreamRecord), outcome
    return outcome


def _check_complete(journal: MetadataJournal, data: DataDirectory) -> None:
    """Raise JournalIncompleteError if the journal has lost entries or votes according to the manifest.

    Such a node must not vote, because it could elect a controller that lacks those entries too.
    """
    recorded = data.manifest.journal
    if journal.node_id == recorded.node_id and journal.end < recorded:
        raise JournalIncompleteError(
            f"the journal in {journal.directory} has lost its end, after entry {journal.last_index}; start "
            "two other servers of the cluster, from which this one then copies the metadata. If they are "
            "gone for good, use `liftbridge recover`"
        )


def _open(data: DataDirectory, bootstrap: bool) -> tuple[MetadataJournal, RecoveredJournal]:
    """Open the journal of the data directory, or create one."""
    directory = data.path / METADATA_DIRECTORY
    try:
        if not MetadataJournal.exists(directory):
            if not bootstrap and data.cluster_id is None:
                raise ControllerStartError(
                    f"data directory {data.path} belongs to no cluster yet; start the first server of a new "
                    "cluster with --raft-bootstrap-seed, or use `liftbridge dev` to try things out"
                )
            create_initial_journal(data, NewClusterDecision())
        journal, recovered = MetadataJournal.open(directory)
        try:
            _check_complete(journal, data)
            data.join_cluster(journal.cluster_id)
        except BaseException:
            journal.close()
            raise
    except (JournalError, DataDirectoryError, BootstrapError) as error:
        raise ControllerStartError(str(error)) from error
    except OSError as error:
        raise ControllerStartError(f"the metadata in {directory} cannot be opened: {error}") from error
    return journal, recovered
