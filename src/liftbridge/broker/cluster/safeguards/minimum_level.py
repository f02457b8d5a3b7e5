"""Keeps this server from serving in a cluster below `FeatureLevel.MINIMUM`, and raises a stopped one to it.

The rest of the server has no code for lower levels, or for the releases that need them. A start has two steps
that make this safe:

1. Before it changes a file, the server asks the other members (`level_survey.py`). It exits if one of an
   earlier release runs below the minimum level, because that would be a rolling upgrade from too far back.
2. If its journal is below the minimum level, the server runs only Raft and its links. The controller raises
   the level (`step_to_minimum` in `core/metadata/features.py`), for which it needs a majority and nobody
   else. The server keeps asking meanwhile, and exits if an old server has started since the first step.

Invariants:
- The next service starts only when the minimum level is in effect in the cluster. A server that has yet to
  apply it, as after any restart, has no broker epoch until then (`registration.py`), and so no role.
- The level is raised only when no old server can still lead a partition. A controller that waits here renews
  no leases, and waits for a whole session unless every active server has answered that it waits too.
- Until the level is raised, no log is opened, and the earlier release can start on the directory again.

Tests: tests/virtual/test_virtual_minimum_level.py, tests/system/clustering/test_minimum_level.py.
"""

from __future__ import annotations

import logging
import uuid
from collections.abc import Collection, Mapping
from contextlib import suppress

import trio

from liftbridge import __version__
from liftbridge.broker.cluster.bootstrap import ClusterSearchStatus
from liftbridge.broker.cluster.discovery import ServerDiscovery
from liftbridge.broker.cluster.known_servers import ServerAddressBook
from liftbridge.broker.cluster.safeguards.level_survey import Standing, survey
from liftbridge.broker.datadir.identity import DataDirectory
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.metadata.initial_journal import BootstrapError
from liftbridge.broker.metadata.journal import JournalError
from liftbridge.broker.metadata.stored_state import read_stored_state
from liftbridge.broker.peers import PeerLinkManager
from liftbridge.core.metadata.features import step_to_minimum
from liftbridge.core.metadata.operations import Operation, OperationError, decode
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.raft import EntryKind
from liftbridge.protocol.feature_levels import FeatureLevel, first_release_with
from liftbridge.protocol.metadata_errors import MetadataError

SURVEY_INTERVAL = 0.5
# How often the first step asks a server whose standing is unclear.
MAX_SURVEYS = 6
_WITHOUT_MAJORITY = (
    f"feature level {FeatureLevel.MINIMUM} is not in effect yet, which needs a majority of the servers; "
    f"start liftbridge {__version__} on them"
)
_RAISING = f"the controller is about to raise the feature level to {FeatureLevel.MINIMUM}"

logger = logging.getLogger("liftbridge.cluster")


class OldClusterError(BootstrapError):
    """Servers of an earlier release run below the minimum level. The text names both ways to upgrade."""


class MinimumLevelGuard:
    """The two steps of a start. Call `check_own_cluster` or `check_cluster`, and later `wait`.

    Arguments:
        search: updated with the reason for waiting.
        session: the session timeout, after which all leases of an earlier controller have expired.
    """

    def __init__(
        self,
        data: DataDirectory,
        discovery: ServerDiscovery,
        address_book: ServerAddressBook,
        peers: PeerLinkManager,
        search: ClusterSearchStatus,
        session: float,
    ) -> None:
        self._data = data
        self._discovery = discovery
        self._address_book = address_book
        self._peers = peers
        self._search = search
        self._session = session
        # Whether the cluster is known to be past the point at which old servers could run in it.
        self._is_reached = data.format_version >= FeatureLevel.MINIMUM
        self._old: set[str] = set()  # the old servers of the latest survey

    # -- before a file is changed

    async def check_own_cluster(self) -> None:
        """Call `check_cluster` for the members that the journal or NATS knows. Raises OldClusterError."""
        cluster_id = self._data.cluster_id
        if self._is_reached or cluster_id is None:
            return
        # Announcements are not enough, because an embedded NATS server may still lack its routes.
        stored = ServerAddressBook(self._data, self._discovery)
        with suppress(JournalError, OSError):  # opening the journal reports the damage
            _, stored.state = await trio.to_thread.run_sync(read_stored_state, self._data.path)
        if stored.state is not None and stored.state.in_effect(FeatureLevel.MINIMUM):
            return
        await self._discovery.ask_and_wait()
        await self._check(cluster_id, stored.anybody(), stored)

    async def check_cluster(self, cluster_id: uuid.UUID, members: Collection[str]) -> None:
        """Raise OldClusterError if old servers run in the cluster that this server is about to join."""
        if not self._is_reached:
            await self._check(cluster_id, members, self._address_book)

    async def _check(self, cluster_id: uuid.UUID, members: Collection[str], book: ServerAddressBook) -> None:
        for _ in range(MAX_SURVEYS):
            standings = await survey(self._peers, cluster_id, {n: book.by_server(n) for n in members})
            self._judge(standings, {Standing.OLD}, book, "Nothing was changed")
            if self._is_reached or all(each is Standing.WAITING for each in standings.values()):
                return
            await trio.sleep(SURVEY_INTERVAL)

    def _judge(
        self,
        standings: Mapping[str, Standing],
        old_standings: Collection[Standing],
        book: ServerAddressBook,
        consequence: str,
    ) -> None:
        """Record the result of a survey, and raise OldClusterError if it confirms that of the one before.

        One survey is not enough, because a starting server of 0.9.0 knows a controller before it has
        applied its journal.
        """
        self._is_reached |= Standing.REACHED in standings.values()
        before = self._old
        self._old = set() if self._is_reached else {n for n, s in standings.items() if s in old_standings}
        if confirmed := sorted(self._old & before):
            raise OldClusterError(
                f"an earlier release runs on {', '.join(map(book.described, confirmed))}, with a feature "
                f"level below {FeatureLevel.MINIMUM} in effect, and liftbridge {__version__} cannot run "
                f"beside it. {consequence}. Either upgrade one server at a time to "
                f"{first_release_with(FeatureLevel.MINIMUM)} first, and run `liftbridge cluster upgrade "
                f"finish`; or make a backup, stop all servers, and then start {__version__} on them, after "
                "which they cannot go back"
            )

    # -- with the metadata

    def has_to_wait(self, controller: MetadataController) -> bool:
        """Whether `wait` is needed, which it is not in an ordinary start."""
        if controller.state.in_effect(FeatureLevel.MINIMUM):
            return False
        if not self._is_reached:
            return True
        # A new Raft node gets the metadata only after it has registered, and a member applies its journal
        # once there is a controller. The format version alone may stem from an interrupted finish.
        return _is_raft_member(controller) and not _journal_reaches_minimum(controller)

    async def wait(self, controller: MetadataController) -> None:
        """Wait until the minimum level is in effect. Raft and the links must run. Raises OldClusterError."""
        state = controller.state
        is_upgrade = _is_raft_member(controller) and self._data.format_version < FeatureLevel.MINIMUM
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._poll, controller, nursery.cancel_scope)
            await controller.wait_until(lambda: state.in_effect(FeatureLevel.MINIMUM))
            nursery.cancel_scope.cancel()
        self._search.reason = ""
        if is_upgrade:
            logger.warning(
                "the feature level of the cluster was raised to %d or more; there is no way back to a "
                "release before %s",
                FeatureLevel.MINIMUM,
                first_release_with(FeatureLevel.MINIMUM),
            )

    async def _poll(self, controller: MetadataController, waiting: trio.CancelScope) -> None:
        """Watch the other servers, and raise the level whenever this one is the controller."""
        cluster_id = self._data.cluster_id
        assert cluster_id is not None, "a server with metadata belongs to a cluster"
        book = self._address_book
        role = controller.consensus.role
        role_since = trio.current_time()
        while True:
            standings = await survey(self._peers, cluster_id, {n: book.by_server(n) for n in book.anybody()})
            if controller.consensus.role != role:
                role = controller.consensus.role
                role_since = trio.current_time()
            self._search.reason = _WITHOUT_MAJORITY if role.leader is None else _RAISING
            # With a controller, this server learns the level in effect itself, and need not be told.
            old = {Standing.OLD} if role.leader is None else {Standing.OLD, Standing.UNCLEAR}
            self._judge(standings, old, book, "That release can still start on this data directory")
            if controller.is_leader:
                have_leases_ended = trio.current_time() >= role_since + self._session
                if not self._old and (have_leases_ended or _all_wait(controller, standings)):
                    await self._raise_level(controller)
            elif Standing.REACHED in standings.values():
                # A member catches up meanwhile, unless it was removed, which only its registration reveals.
                if _is_raft_member(controller):
                    await trio.sleep(self._session)
                waiting.cancel()
            await self._discovery.ask()
            await trio.sleep(SURVEY_INTERVAL)

    async def _raise_level(self, controller: MetadataController) -> None:
        """Commit the steps to the minimum level, as long as this server stays the controller."""
        role = controller.consensus.role

        def next_step(state: ClusterState) -> Operation | None:
            if state.in_effect(FeatureLevel.MINIMUM) or controller.consensus.role != role:
                return None
            return step_to_minimum(state.brokers.values(), uuid.uuid4())

        try:
            while await controller.change(next_step) is not None:
                pass
        except MetadataError as error:
            self._search.reason = f"the feature level cannot be raised yet: {error.text}"


def _is_raft_member(controller: MetadataController) -> bool:
    core = controller.consensus.core
    return core.node_id in core.members.all


def _journal_reaches_minimum(controller: MetadataController) -> bool:
    """Whether an entry that has yet to be applied puts the minimum level into effect."""
    entries = controller.consensus.core.log.after(controller.consensus.applied)
    commands = (entry.data for entry in entries if entry.kind is EntryKind.COMMAND)
    try:
        return any(decode(command).level >= FeatureLevel.MINIMUM for command in commands)
    except OperationError:
        return True  # a later release has written it, which applying it reports


def _all_wait(controller: MetadataController, standings: Mapping[str, Standing]) -> bool:
    """Whether each other server that may lead partitions has been restarted with this release."""
    others = (each for each in controller.state.brokers.values() if each.id != controller.broker)
    return all(standings.get(each.id) is Standing.WAITING for each in others if each.alive)
