"""Keeps the former members of a recovered cluster (`liftbridge recover`) from running beside it.

They cannot link to it, because it has another id. But a majority of them would revive the old cluster on the
same NATS subjects. So the recovered cluster answers them in the handshake with a revision that their data
directories never had (`datadir/revision.py`). Releases from 0.2.0 on then stop, or wait without serving. This
version also stores the file `replaced`, and so refuses to start even while the recovered cluster is down.

Invariants:
- A recovered cluster stops nobody before its first server has registered, which that server refuses to do
  while the old cluster has a controller. Recovering a directory by mistake therefore harms no other server.
- A former member keeps its files, which may have the only copy of some messages.

Tests: tests/virtual/test_virtual_recovery.py, tests/system/clustering/test_recovered_releases.py.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress

import trio

from liftbridge.broker.cluster.bootstrap import FOREIGN_CLUSTER_CHECK_INTERVAL, MembershipRefusedError
from liftbridge.broker.cluster.discovery import DISCOVERY_INTERVAL, ServerDiscovery
from liftbridge.broker.connections.own_addresses import Address
from liftbridge.broker.datadir.identity import DataDirectory
from liftbridge.broker.datadir.revision import DataDirRevisionStore
from liftbridge.broker.metadata.initial_journal import BootstrapError
from liftbridge.broker.peers import ServerIdentity
from liftbridge.broker.periodic import next_check
from liftbridge.core.metadata.brokers import BrokerState
from liftbridge.core.metadata.recovery import has_never_run, recoveries_of, replaces
from liftbridge.core.metadata.state import ClusterState
from liftbridge.util.durable_files import replace_file

REPLACED_FILE = "replaced"
_UNREACHED_REVISION = 1 << 62

# Performs a handshake with the server of this id at one of these addresses, and returns its identity.
Identify = Callable[[str, Sequence[Address]], Awaitable[ServerIdentity | None]]


class _OutdatingRevisionStore(DataDirRevisionStore):
    """The revisions of data directories, according to which those of former members are outdated."""

    def __init__(self, data: DataDirectory, former: Callable[[], list[str]]) -> None:
        super().__init__(data.path, data.server_id, data.manifest)
        self._former = former

    @property
    def others(self) -> Mapping[str, int]:
        return {**super().others, **dict.fromkeys(self._former(), _UNREACHED_REVISION)}


class FormerMemberGuard:
    """Stops the former members of this server's cluster, and notices if this server is a former member.

    Attributes:
        state: the metadata, None until it is loaded.
        revisions: the revisions that handshakes have to use.
    """

    def __init__(self, data: DataDirectory, discovery: ServerDiscovery, identify: Identify) -> None:
        self.state: ClusterState | None = None
        self.revisions = _OutdatingRevisionStore(data, self._outdated)
        self._data = data
        self._discovery = discovery
        self._identify = identify
        self._file = data.path / REPLACED_FILE

    # -- in a recovered cluster

    def _outdated(self) -> list[str]:
        own = self._data.cluster_id
        state = self.state
        if state is None or has_never_run(state, own):
            return []
        former = (name for name, each in self._discovery.announced.items() if replaces(own, each.cluster_id))
        # If a new member has taken over the id, its real revision already outdates the old directory.
        members = {each.id for each in state.brokers.values() if each.state is not BrokerState.REMOVED}
        return [name for name in former if name not in members]

    async def run(self) -> None:
        """Connect to former members that are running already, as after a network partition."""
        while recoveries_of(self._data.cluster_id):
            await self._discovery.ask()
            for _ in range(round(FOREIGN_CLUSTER_CHECK_INTERVAL / DISCOVERY_INTERVAL)):
                await trio.sleep_until(next_check(DISCOVERY_INTERVAL))
                former = self._discovery.former
                self._discovery.former = {}
                for member in former.values():
                    await self._identify(member.server_id, member.addresses)

    async def check_start(self) -> None:
        """Raise BootstrapError if a successor runs, or if this is a new successor of a working cluster."""
        own = self._data.cluster_id
        if successor := self._successor():
            raise BootstrapError(self._refusal(successor))
        if self.state is None or not has_never_run(self.state, own):
            return
        for server_id, announcement in [*self._discovery.former.items()]:
            identity = await self._identify(server_id, announcement.addresses)
            if identity is not None and identity.led and replaces(own, identity.cluster_id):
                raise BootstrapError(
                    f"{self._data.path} was recovered from cluster {identity.cluster_id}, but that cluster "
                    f"has a majority, which includes server {server_id}. To keep it, start this server with "
                    "an empty data directory. To replace it, stop its servers first"
                )

    # -- in a former member

    def _successor(self) -> str:
        """Return a server of a cluster that has run and replaces that of this server, or "".

        Only a successor that has run sends the unreached revision, which may overtake its announcement.
        """
        own = self._data.cluster_id
        has_run = self.revisions.newer == _UNREACHED_REVISION
        known = (each for each in self._discovery.announced.values() if has_run or each.runs)
        return next((each.server_id for each in known if replaces(each.cluster_id, own)), "")

    @property
    def dismissal(self) -> str:
        """Why this server must never run again, and the remedy. Empty unless a successor has said so."""
        successor = self._successor() if self.revisions.newer else ""
        return successor and self._refusal(successor)

    async def remember_dismissal(self) -> None:
        if self.dismissal:
            with suppress(OSError):  # the recovered cluster repeats it at the next start
                await trio.to_thread.run_sync(replace_file, self._file, self._successor().encode())

    async def refuse_if_dismissed(self) -> None:
        """Raise MembershipRefusedError if an earlier run was dismissed."""
        with suppress(FileNotFoundError):
            raise MembershipRefusedError(self._refusal(await trio.Path(self._file).read_text()))

    async def wait_dismissal(self) -> None:
        """Raise MembershipRefusedError once this server is dismissed."""
        while True:
            if reason := self.dismissal:
                await self.remember_dismissal()
                raise MembershipRefusedError(reason)
            await trio.sleep(DISCOVERY_INTERVAL)

    def _refusal(self, successor: str) -> str:
        return (
            f"{self._data.path} belongs to a cluster that `liftbridge recover` has replaced with that of "
            f"server {successor}. To join it, move the directory away and start this server again. "
            "`liftbridge log restore` can copy streams from the old directory"
        )
