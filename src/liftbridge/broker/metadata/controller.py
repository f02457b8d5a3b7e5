"""Changes the metadata of the cluster. All changes go through this module.

The Raft leader is the controller of the cluster. It checks each operation in its turn (`turns.py`),
commits it through Raft (`raft_node.py`) and applies it (`state_machine.py`). The other servers apply the same
operations a moment later. A client can send its request to any server. That server first catches up with all
committed operations, then builds the operation from its own copy of the metadata and forwards it to the
controller (`controller_client.py`), which checks it again. Subscribers on each server are called for every
applied operation.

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
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, nullcontext, suppress

import trio

from liftbridge.broker.datadir.identity import DataDirectory
from liftbridge.broker.metadata.catalog import CatalogConfig, StreamCatalog
from liftbridge.broker.metadata.controller_client import ControllerClient
from liftbridge.broker.metadata.forwarding import (
    OUTCOME_UNKNOWN_TEXT,
    PROPOSE,
    READ,
    BrokerRequestSender,
    controller_answer,
    repeatable,
)
from liftbridge.broker.metadata.journal import JournalError, read_entries
from liftbridge.broker.metadata.journal_opening import open_journal
from liftbridge.broker.metadata.raft_node import NotRaftLeaderError, RaftNode, TooManyWaitersError
from liftbridge.broker.metadata.state_machine import (
    AppliedOperation,
    Decide,
    MetadataStateMachine,
    Subscriber,
)
from liftbridge.broker.metadata.turns import OperationTurns
from liftbridge.broker.request_coalescing import CoalescedCall
from liftbridge.broker.requests import PeerRequest, Question
from liftbridge.core.metadata import operations
from liftbridge.core.metadata.broker_operations import RegisterBrokerOperation
from liftbridge.core.metadata.features import check_in_effect, check_level, supported_level
from liftbridge.core.metadata.model import DEFAULT_GUARANTEES, DurabilitySettings, StreamSettings
from liftbridge.core.metadata.operations import FinishUpgradeOperation, Operation, OperationError
from liftbridge.core.metadata.state import ClusterState, Outcome
from liftbridge.core.raft import EntryKind, RaftMessageBase, RaftNodeOptions
from liftbridge.net.rpc import rpc_error
from liftbridge.proto.internal_pb2 import MetadataAnswer
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason

logger = logging.getLogger("liftbridge.metadata")

# Clients compare the whole text to recognize a temporary error.
LEADER_UNKNOWN_TEXT = "no known metadata leader"
# How long a request waits for a controller.
CONTROLLER_TIMEOUT = 5.0
# How long a failed request waits before it is retried. A change of controller ends the wait early.
RETRY_DELAY = 0.1


def _default_guarantees(settings: StreamSettings) -> DurabilitySettings:
    """Return the default durability settings. Used when the controller has no server configuration."""
    del settings
    return DEFAULT_GUARANTEES


class MetadataController:
    """The cluster's metadata and the operations that change it. Create it with `start`.

    Attributes:
        state: the metadata. Read only.
        broker: the id of this server.
        catalog: creates and deletes streams.
        consensus: the Raft node of this server.
        wait_until: waits for a condition on the metadata or the Raft role (`RaftNode.wait_until`).
        guarantees_of: returns the guarantees of a stream with the given settings.
    """

    def __init__(
        self,
        consensus: RaftNode,
        state_machine: MetadataStateMachine,
        *,
        broker: str,
        config: CatalogConfig,
        links: BrokerRequestSender | None,
    ) -> None:
        self.state = state_machine.state
        self.broker = broker
        self.namespace = config.namespace
        self._closed = False
        self.consensus = consensus
        self.wait_until = consensus.wait_until
        self._state_machine = state_machine
        self._client = ControllerClient(consensus, links)
        self.guarantees_of = config.guarantees_of
        self.catalog = StreamCatalog(config, self.state, broker, self.change, self.refresh)
        self._turns = OperationTurns()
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
        guarantees_of: Callable[[StreamSettings], DurabilitySettings] = _default_guarantees,
        is_reachable: Callable[[str], bool] = lambda _: True,
    ) -> MetadataController:
        """Load the metadata from the data directory, or create a cluster.

        Arguments:
            bootstrap: whether to create a cluster if the directory belongs to none.
            snapshot_entries: the maximum number of operations between two snapshots.
            send, links: send Raft messages (unreliably) and requests to other members. None for a
                single-server cluster.
            options: limits and timeouts of Raft.

        The other arguments are the attributes of `CatalogConfig`.

        Raises ControllerStartError. Cancellation takes effect when the directory is consistent.
        """
        journal, recovered = await trio.to_thread.run_sync(open_journal, data, bootstrap)
        journal.snapshot_entries = snapshot_entries
        state_machine = MetadataStateMachine(journal.directory)
        try:
            consensus = RaftNode(
                journal,
                recovered,
                state_machine,
                send or _send_to_nobody,
                options,
                replay_seconds=lambda: state_machine.replay_seconds,
                record_end=data.manifest.record_journal,
            )
            await consensus.start()
        except BaseException:
            journal.close()
            raise
        defaults = stream_defaults or StreamSettings()
        config = CatalogConfig(namespace, clock, encryption_refusal, defaults, guarantees_of, is_reachable)
        return cls(consensus, state_machine, broker=data.server_id, config=config, links=links)

    @property
    def is_leader(self) -> bool:
        """Whether this server is the controller."""
        return not self._closed and (self.consensus.alone or self.consensus.leads)

    @property
    def failure(self) -> str:
        """Why the metadata cannot be changed until the disk works again. Empty while it can."""
        return self.consensus.failure

    def subscribe(self, subscriber: Subscriber, on_restore: Callable[[], None]) -> None:
        """Call `subscriber(index, operation, outcome)` for every operation that is applied from now on. Call
        `on_restore()` when a snapshot has replaced the metadata, which stands for any number of operations.

        Subscribers are called in index order, before the proposer gets its result, and must neither block nor
        raise. Earlier operations are already reflected in `state`.
        """
        self._state_machine.subscribers.append(subscriber)
        self._state_machine.restore_subscribers.append(on_restore)

    def before_new_level(self, store: Callable[[int], Awaitable[None]]) -> None:
        """Await `store(level)` before a higher feature level takes effect here. It must not raise."""
        self._state_machine.store_level = store

    async def propose(self, operation: Operation) -> Outcome:
        """Commit an operation. On return it is durable and applied here, and all subscribers were called.

        Returns the result of `ClusterState.apply`. Raises MetadataError when a precondition fails. Its code
        is INTERNAL when there is no controller or the operation could not be stored. The reason
        NO_CONTROLLER means that the operation was not committed, and will not be.
        """
        outcome = await self._change(lambda _: operation, CONTROLLER_TIMEOUT, operation)
        assert outcome is not None
        return outcome

    async def change(self, decide: Decide | None, *, seconds: float | None = None) -> Outcome | None:
        """Commit the operation that `decide` returns for the current metadata, unless it returns None.

        No other operation of this server is committed between the decision and the commit.

        `decide` sees all operations that were committed before this call. It is not called again after it has
        returned an operation. Errors that it raises are passed on. Otherwise this returns and raises as
        `propose` does. If the operation needs a feature level that is not in effect yet, it is refused
        (`_require_level`).

        Arguments:
            decide: None commits nothing, and only makes `state` current.
            seconds: how long to wait for a controller. None means `CONTROLLER_TIMEOUT`.
        """
        return await self._change(decide, CONTROLLER_TIMEOUT if seconds is None else seconds)

    async def _change(
        self, decide: Decide | None, seconds: float, known: Operation | None = None
    ) -> Outcome | None:
        """Implement `change`. `known` is the result of `decide`, if that does not depend on the metadata."""
        with ExitStack() as watching:
            return await self._attempt_until(trio.current_time() + seconds, decide, known, watching)

    async def _attempt_until(
        self, deadline: float, decide: Decide | None, known: Operation | None, watching: ExitStack
    ) -> Outcome | None:
        operation: Operation | None = None
        in_doubt: Operation | None = None  # the operation, if an earlier attempt may have committed it
        while not self._closed:
            role = self.consensus.role
            leads = self.is_leader
            try:
                if decide is None:
                    await self._catch_up(deadline)
                    return None
                # Other servers only forward their operations, and need no turn.
                async with self._turns.turn(known) if leads else nullcontext():
                    if leads and not self.is_leader:
                        continue  # the controller has changed during the wait for the turn
                    if operation is None:
                        if (operation := await self._decide(decide, deadline)) is None:
                            return None
                        watch = watching.enter_context(self._state_machine.watching(operation))
                    needs_upgrade = self._needs_upgrade(operation)
                    if leads and not needs_upgrade:
                        return (await self._commit(operation)).unwrap()
                if needs_upgrade:
                    await self._require_level(operation.level)
                    continue  # the upgrade is finished, and this server did not know it yet
                # The controller commits the operation. Wait until it is applied here too.
                with trio.CancelScope(deadline=deadline):
                    index = await self._client.ask(PROPOSE, operation.encode())
                    await self.consensus.wait_applied(index)
                    return watch.outcome_at(index)
                in_doubt = operation  # there was no answer in time
                break
            except NotRaftLeaderError as error:
                if error.begun:
                    in_doubt = operation
                if in_doubt is not None and not repeatable(in_doubt):
                    break
            except MetadataError as refusal:
                if in_doubt is None:
                    raise
                if refusal.code is Reason.RESOURCE_EXHAUSTED:
                    break  # this refusal does not show whether an earlier attempt succeeded
                # The operation may be refused because an earlier attempt succeeded.
                try:
                    await self.refresh(deadline - trio.current_time())
                except MetadataError:
                    break
                outcome = watch.success()
                if outcome is None:
                    raise
                return outcome
            # Retry when the controller changes, or after a short delay in case it was only unreachable.
            pause = trio.move_on_at(min(deadline, trio.current_time() + RETRY_DELAY))
            with pause, suppress(NotRaftLeaderError):
                await self.consensus.wait_role_change(role)
            if trio.current_time() >= deadline:
                break
        raise (
            _no_controller_error()
            if in_doubt is None
            else MetadataError(Reason.INTERNAL, OUTCOME_UNKNOWN_TEXT)
        )

    def _needs_upgrade(self, operation: Operation) -> bool:
        """Whether an operation needs a feature level that all servers support but that is not yet in
        effect."""
        if isinstance(operation, FinishUpgradeOperation) or self.state.in_effect(operation.level):
            return False
        return operation.level <= supported_level(self.state.brokers.values())

    async def _require_level(self, level: int) -> None:
        """Raise MetadataError unless the level that a client's change needs is in effect."""
        if not self.state.in_effect(level):
            await self.refresh()
            check_in_effect(level, self.state.feature_level, self.state.brokers.values())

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
        raise _no_controller_error()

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

    async def _commit(self, operation: Operation) -> AppliedOperation:
        """Check and commit an operation. Raises MetadataError, NotRaftLeaderError.

        The caller must have its turn, and this server must be the controller.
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
        assert isinstance(applied, AppliedOperation), applied
        return applied

    async def refresh(self, seconds: float = CONTROLLER_TIMEOUT) -> None:
        """Apply all operations that were committed before this call, so that `state` is current.

        Raises MetadataError when the controller does not answer within `seconds`.
        """
        await self.change(None, seconds=seconds)

    async def refresh_shared(self) -> None:
        """Act like `refresh`, but share the request with concurrent callers, of which there may be many."""
        with trio.move_on_after(CONTROLLER_TIMEOUT):
            return await self._shared_refresh.ask()
        raise _no_controller_error()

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

    async def register(self, operation: RegisterBrokerOperation, *, is_update: bool = False) -> None:
        """Register a server. This works even if this server does not know the controller yet.

        On return the registration is committed, but this server may still have to apply it. Raises
        MetadataError.
        """
        if is_update:
            await self.submit(operation)
        elif self.is_leader or self.consensus.core.leader is not None:
            await self.propose(operation)
        else:
            try:
                await self._client.register(operation, CONTROLLER_TIMEOUT)
            except NotRaftLeaderError:
                raise _no_controller_error() from None

    async def submit(self, operation: Operation) -> Outcome:
        """Commit an operation like `propose`, but without catching up first, which a slow disk delays.

        It is sent only once, and has to be valid whatever this server has yet to apply.
        """
        if self.is_leader:
            return await self.propose(operation)
        with (
            self._state_machine.watching(operation) as watch,
            trio.move_on_after(CONTROLLER_TIMEOUT),
            suppress(NotRaftLeaderError),
        ):
            index = await self._client.ask(PROPOSE, operation.encode())
            await self.consensus.wait_applied(index)
            return watch.outcome_at(index)
        raise _no_controller_error()

    async def ask_controller(self, kind: PeerRequest[Question, MetadataAnswer], question: Question) -> None:
        """Send an idempotent request to the controller, once. On return its effects are applied here.

        Raises MetadataError for a refusal. Its code is INTERNAL when there is no controller.
        """
        try:
            await self.consensus.wait_applied(await self._client.ask(kind, question))
        except NotRaftLeaderError:
            raise _no_controller_error() from None

    @controller_answer
    async def answer_register(self, payload: bytes) -> int:
        """Handle a new server's registration request."""
        await self.propose(_decode_registration(payload))
        return self.consensus.applied

    @controller_answer
    async def answer_propose(self, payload: bytes) -> int:
        """Handle an operation that another server forwards to the controller."""
        operation = operations.decode(payload)
        async with self._turns.turn(operation):
            if not self.is_leader:
                raise NotRaftLeaderError
            applied = await self._commit(operation)
        applied.unwrap()
        return applied.index

    @controller_answer
    async def answer_read(self, _: None) -> int:
        """Handle another server's request for the read index."""
        if not self.is_leader:
            raise NotRaftLeaderError
        return await self._read_index()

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
            async with self._turns.turn():
                self._closed = True
                await self.consensus.close()


def _send_to_nobody(message: RaftMessageBase) -> None:
    raise AssertionError(f"a server without other members sent {message}")


def _decode_registration(payload: bytes) -> RegisterBrokerOperation:
    operation = operations.decode(payload)
    if not isinstance(operation, RegisterBrokerOperation):
        raise OperationError("this request accepts only a registration")
    return operation


def _no_controller_error() -> MetadataError:
    return MetadataError(Reason.NO_CONTROLLER, LEADER_UNKNOWN_TEXT)
