"""Tracks the open links to other servers, and decides whether new ones are allowed.

Invariants:
- All links with one server id belong to the same process, and so do all links with one Raft node. A process
  with the id of another linked process is a duplicate and is refused. After a restart, the links of the old
  process end within `FailureDetectionTimeouts.link_silence`, and then the new one is accepted.
- The number of links is limited, in total and for each server.
"""

from __future__ import annotations

import uuid
from collections.abc import Collection, Iterable
from typing import TypeVar

import trio

from . import link_limits
from .control import PeerControlLink
from .link import PeerLink
from .model import HandshakeError, LinkRefusalReason, ServerIdentity

_Key = TypeVar("_Key", str, int)
_Link = TypeVar("_Link", bound=PeerLink)


class PeerLinkRegistry:
    """The table of open links to other servers. `count` is the number of incoming links.

    Lookups skip a link as soon as it is lost, even if its tasks are still running.
    """

    def __init__(self) -> None:
        self._links: dict[str, list[PeerLink]] = {}
        self._controls: dict[int, list[PeerControlLink]] = {}
        self._answered: dict[str, list[PeerLink]] = {}  # the links that other servers have opened
        self.count = 0
        self._changed = trio.Event()

    @property
    def servers(self) -> Iterable[str]:
        """The ids of the servers with links."""
        return self._links.keys()

    def control(self, node: int) -> PeerControlLink | None:
        """Return the oldest control link to a Raft node, or None."""
        for link in self._controls.get(node, ()):
            if link.lost is None:
                return link
        return None

    def control_of(self, server_id: str) -> PeerControlLink | None:
        """Return the oldest control link to a server, or None."""
        for link in self._links.get(server_id, ()):
            if isinstance(link, PeerControlLink) and link.lost is None:
                return link
        return None

    def reaches(self, server_id: str, addresses: Collection[tuple[str, int]]) -> bool:
        """Return whether there is an open outgoing link to the server at one of these addresses."""
        return any(link.lost is None and link.dialed in addresses for link in self._links.get(server_id, ()))

    async def wait_changed(self) -> None:
        """Wait until a link is opened or lost."""
        await self._changed.wait()

    def check(self, other: ServerIdentity) -> None:
        """Check whether a link to an authenticated server is permitted. Raises HandshakeError."""
        for link in self._links.get(other.server_id, ()):
            if link.lost is None and link.other.incarnation != other.incarnation:
                raise _duplicate_error(other, f"the id {other.server_id}", link.other.incarnation)
        for control in self._controls.get(other.node_id, ()):
            if control.lost is None and control.other.server_id != other.server_id:
                raise _duplicate_error(other, f"node {other.node_id:#x}", control.other.incarnation)

    def make_room(self, link: PeerLink) -> None:
        """Check a new `link` that another server has opened, before it is added.

        If the other server already has the maximum number of links of this kind, one of them must be dead
        without this server having noticed, so the oldest is closed. Raises HandshakeError.
        """
        self.check(link.other)
        opened = self._answered.get(link.other.server_id, ())
        same = [each for each in opened if type(each) is type(link) and each.lost is None]
        most = link_limits.MAX_CONTROL_LINKS if isinstance(link, PeerControlLink) else 1
        if len(same) >= most:
            same[0].lose("the other server has opened a new link")
        if self.count >= link_limits.MAX_LINKS:
            raise HandshakeError(
                LinkRefusalReason.TOO_MANY,
                f"too many incoming links: {self.count} links of other servers are open, "
                f"of at most {link_limits.MAX_LINKS}",
            )

    def add(self, link: PeerLink, *, answered: bool) -> None:
        server_id = link.other.server_id
        self._links.setdefault(server_id, []).append(link)
        if isinstance(link, PeerControlLink):
            self._controls.setdefault(link.other.node_id, []).append(link)
        if answered:
            self._answered.setdefault(server_id, []).append(link)
            self.count += 1
        self._notify()

    def remove(self, link: PeerLink, *, answered: bool) -> None:
        server_id = link.other.server_id
        _remove(self._links, server_id, link)
        if isinstance(link, PeerControlLink):
            _remove(self._controls, link.other.node_id, link)
        if answered:
            _remove(self._answered, server_id, link)
            self.count -= 1
        self._notify()

    def _notify(self) -> None:
        self._changed.set()
        self._changed = trio.Event()


def _remove(links: dict[_Key, list[_Link]], key: _Key, link: _Link) -> None:
    links[key].remove(link)
    if not links[key]:
        del links[key]


def _duplicate_error(other: ServerIdentity, what: str, incarnation: uuid.UUID) -> HandshakeError:
    return HandshakeError(
        LinkRefusalReason.DUPLICATE,
        f"two running processes have {what}, {incarnation} and now {other.incarnation}: stop one, or give it "
        "a data directory and a clustering.server.id of its own",
    )
