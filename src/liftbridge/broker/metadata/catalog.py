"""Creates and deletes streams: validates a request, places the partitions and builds the operation.

This runs on the server that the client has called, and `controller.py` commits the operation.

Invariant: an operation contains all that depends on this server, such as UUIDs, times and defaults, so that
every server reaches the same state by applying it.

Tests: tests/broker/metadata/test_metadata_controller.py, tests/broker/metadata/test_forwarding.py.
"""

from __future__ import annotations

import secrets
import uuid
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace

from liftbridge.broker.metadata.state_machine import Decide
from liftbridge.core.metadata import durability
from liftbridge.core.metadata.brokers import BrokerState
from liftbridge.core.metadata.model import DurabilitySettings, MirrorRecord, StreamRecord, StreamSettings
from liftbridge.core.metadata.operations import CreateStreamOperation, DeleteStreamOperation
from liftbridge.core.metadata.placement import BrokerLoad, ReplicaPlacement, place
from liftbridge.core.metadata.state import ClusterState, Outcome
from liftbridge.core.metadata.topology import Topology
from liftbridge.core.metadata.validation import (
    check_create_stream,
    check_delete_stream,
    resolve_replication_factor,
)
from liftbridge.protocol.feature_levels import FeatureLevel
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.names import RESERVED_NAMES
from liftbridge.protocol.reasons import Reason
from liftbridge.protocol.stream_settings import REPLICATED


@dataclass(frozen=True)
class CatalogConfig:
    """What new streams depend on, apart from the request and the metadata.

    Attributes:
        clock: returns ns since the epoch, for creation times.
        encryption_refusal: why this server cannot encrypt streams. Empty when it can.
        stream_defaults: the defaults that new streams store (`stored_defaults`).
        guarantees_of: returns the guarantees of a stream with the given settings, under this server's
            configuration.
        is_reachable: whether a server is reachable now.
    """

    namespace: str
    clock: Callable[[], int]
    encryption_refusal: str
    stream_defaults: StreamSettings
    guarantees_of: Callable[[StreamSettings], DurabilitySettings]
    is_reachable: Callable[[str], bool]


class StreamCatalog:
    """Creates and deletes streams. The arguments after `config` are the members of `MetadataController`."""

    def __init__(
        self,
        config: CatalogConfig,
        state: ClusterState,
        broker: str,
        change: Callable[[Decide], Awaitable[Outcome | None]],
        refresh: Callable[[], Awaitable[None]],
    ) -> None:
        self._config = config
        self._state = state
        self._broker = broker
        self._change = change
        self._refresh = refresh
        # The creations that this server has placed and is waiting for, by a token of their call.
        self._proposed: dict[object, CreateStreamOperation] = {}

    async def create_if_missing(
        self, name: str, creation: Callable[[ClusterState], CreateStreamOperation]
    ) -> bool:
        """Create a stream that several servers may need at once. Returns whether this call has created it.

        On return, the metadata has the stream unless it was deleted again. Raises MetadataError.
        """
        try:
            outcome = await self._change(lambda state: None if name in state.streams else creation(state))
        except MetadataError as error:
            if error.code is not Reason.ALREADY_EXISTS:
                raise
            await self._refresh()  # another server's operation was committed after the decision here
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
        replication_cap: int = 0,
    ) -> StreamRecord:
        """Create a stream for a client.

        `stream_id` is a UUID that no stream has had, or None for a random one. `mirror` makes the stream a
        mirror. `replication_cap` is `streams.replication.factor.cap`. The other arguments are the fields of
        CreateStreamRequest, 0 or empty if unset. Raises MetadataError: INVALID_ARGUMENT, FAILED_PRECONDITION,
        ALREADY_EXISTS, UNAVAILABLE, INTERNAL.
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

        if replication_cap:
            replication_factor = min(replication_factor, replication_cap)

        call = object()

        def creation(state: ClusterState) -> CreateStreamOperation:
            operation = self.build_creation(
                state,
                name=name,
                subject=subject,
                group=group,
                replication_factor=replication_factor,
                partitions=partitions,
                settings=settings,
                stream_id=stream_id,
                more_subjects=more_subjects,
                grows=is_copy,
            )
            operation = replace(operation, mirror=mirror)
            defaults = replace(
                self._config.stream_defaults, nats_copies=None, durability=None, retention_max_age_ms=None
            )
            if partitions == 1 or is_copy:
                defaults = replace(defaults, nats_zero_suffix=None)
            for setting, value in defaults.given().items():
                if value and getattr(settings, setting) is None:
                    operation = replace(operation, settings=replace(operation.settings, **{setting: value}))
            self._proposed[call] = operation
            return operation

        try:
            return _stream(await self._change(creation))
        finally:
            self._proposed.pop(call, None)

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
            namespace=self._config.namespace,
            more_subjects=subjects[1:],
            is_copy=is_copy,
        )
        if settings.encryption and (reason := self._config.encryption_refusal):
            text = f"this server has no master key to encrypt the stream with: {reason}"
            if is_copy:
                text += f". To store {name!r} as plain text instead, give --no-encryption"
            raise MetadataError(Reason.FAILED_PRECONDITION, text)
        return partitions

    def build_creation(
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
        grows: bool = False,
    ) -> CreateStreamOperation:
        """Return the operation that creates a stream, with its partitions placed on available servers.

        The arguments are those of `create_stream`, which has checked them. With `grows`, or without a factor,
        the stream begins with the servers that there are. Raises MetadataError: ALREADY_EXISTS,
        UNAVAILABLE, and the errors of `place_partitions`.
        """
        if name not in RESERVED_NAMES:
            settings = self._with_defaults(state, name, subject, settings)
        named = durability.named_factor(replication_factor, settings.durability)
        wanted = named or durability.REPLICAS
        if grows or not named:
            replication_factor = min(wanted, max(1, len(self.serving_brokers)))
        is_short = replication_factor < wanted
        can_store_wanted = state.in_effect(FeatureLevel.SAFE_DEFAULTS)
        if not can_store_wanted and (not named or (is_short and wanted >= durability.REPLICAS)):
            settings = replace(settings, durability=settings.durability or REPLICATED)
        members = _member_count(state)
        guarantees = durability.guarantees_for(
            settings, self._config.guarantees_of(settings), state.feature_level
        )
        # Programs repeat the creation at every start, and must get the same answer while a server is down or
        # drained. As in the original API, only an impossible replication factor is reported before the name.
        if -1 <= replication_factor <= members:
            state.check_name_is_free(name)
        if is_short:
            self.check_servers(state, settings, wanted)
            guarantees = durability.while_servers_are_away(settings, guarantees, min(wanted, members))
        return CreateStreamOperation(
            name=name,
            subject=subject,
            group=group,
            stream_id=stream_id or uuid.uuid4(),
            creation_ns=self._config.clock(),
            settings=settings,
            partitions=self.place_partitions(state, partitions, replication_factor),
            guarantees=guarantees,
            more_subjects=tuple(more_subjects),
            wanted_replicas=wanted if is_short and can_store_wanted else 0,
        )

    def check_servers(self, state: ClusterState, settings: StreamSettings, replication_factor: int) -> None:
        """Raise UNAVAILABLE if too many servers are away for a new stream that grows to this factor."""
        wanted = durability.named_factor(replication_factor, settings.durability) or durability.REPLICAS
        durability.check_serving(settings, min(wanted, _member_count(state)), len(self.serving_brokers))

    def _with_defaults(
        self, state: ClusterState, name: str, subject: str, settings: StreamSettings
    ) -> StreamSettings:
        """Return the settings of a new stream that is not internal, with the defaults that it stores."""
        defaults = self.stored_defaults
        if settings.durability is None:
            source = durability.source_of_dead_letters(state.streams, name, subject)
            settings = replace(settings, durability=(source.settings if source else defaults).durability)
        if settings.retention_max_age_ms is None:
            settings = replace(settings, retention_max_age_ms=defaults.retention_max_age_ms)
        return settings

    @property
    def stored_defaults(self) -> StreamSettings:
        """The defaults that a stream stores when it is created, or when a setting is reset.

        Until the upgrade from 0.9.0 is finished, a stream without an age limit of its own is one that has
        had the former default (`stream_admin/former_age_limit.py`), so "no limit" has to be stored.
        """
        defaults = self._config.stream_defaults
        if self._state.in_effect(FeatureLevel.SAFE_DEFAULTS):
            return replace(defaults, retention_max_age_ms=None)
        return defaults

    def place_partitions(
        self,
        state: ClusterState,
        partitions: int,
        replication_factor: int,
        stream: StreamRecord | None = None,
    ) -> tuple[ReplicaPlacement, ...]:
        """Place the partitions of a new stream, or further ones of `stream`, on the available servers.

        Raises MetadataError: INVALID_ARGUMENT when there are too few servers for the replicas,
        FAILED_PRECONDITION when no server accepts partitions.
        """
        brokers = self.serving_brokers
        if not brokers:
            raise MetadataError(
                Reason.FAILED_PRECONDITION,
                "no broker accepts new partitions: each is down, drained or being removed",
            )
        marked = sum(broker.alive and broker.marked for broker in self._state.brokers.values())
        down = self.planned_broker_count - len(brokers)
        replicas = resolve_replication_factor(replication_factor, len(brokers), marked, down)
        # A server that has just died stays active until its session expires.
        unreachable = [
            broker for broker in brokers if broker != self._broker and not self._config.is_reachable(broker)
        ]
        topology = Topology(state.brokers.values(), unreachable)
        loads = self._loads(state, brokers)
        leaders = [] if stream is None else [each.target[0] for each in stream.partitions]
        return place(partitions, replicas, loads, topology, leaders)

    def _loads(self, state: ClusterState, brokers: Sequence[str]) -> list[BrokerLoad]:
        """Return the loads that servers are about to have.

        A server that has just restarted gets its leaderships back. The streams that this server has proposed
        count too, or concurrent creations would all choose the same leader.
        """
        proposed = {each.name: each for each in self._proposed.values() if each.name not in state.streams}
        placed = [placement for each in proposed.values() for placement in each.partitions]
        hosted = Counter(broker for placement in placed for broker in placement.replicas)
        led = Counter(placement.leader for placement in placed)
        return [
            BrokerLoad(load.broker, load.partitions + hosted[load.broker], load.leaders + led[load.broker])
            for load in map(state.settled_load, brokers)
        ]

    @property
    def serving_brokers(self) -> Sequence[str]:
        """The servers that accept partitions. Until any server has registered, that is just this server."""
        brokers = self._state.brokers.values()
        return [broker.id for broker in brokers if broker.serves] if brokers else [self._broker]

    @property
    def planned_broker_count(self) -> int:
        """The number of servers that can host partitions, including those that are currently down."""
        brokers = self._state.brokers.values()
        return max(1, sum(each.state is not BrokerState.REMOVED and not each.marked for each in brokers))

    async def delete_stream(self, name: str) -> StreamRecord:
        """Delete a stream for a client.

        Returns the deleted stream. Raises MetadataError: INVALID_ARGUMENT, NOT_FOUND, INTERNAL.
        """
        check_delete_stream(name)
        request = secrets.randbits(64)

        def deletion(state: ClusterState) -> DeleteStreamOperation:
            return DeleteStreamOperation(name, state.stream(name).stream_id, request, noted=True)

        return _stream(await self._change(deletion))


def _member_count(state: ClusterState) -> int:
    return sum(broker.state is not BrokerState.REMOVED for broker in state.brokers.values())


def _stream(outcome: Outcome | None) -> StreamRecord:
    assert isinstance(outcome, StreamRecord), outcome
    return outcome
