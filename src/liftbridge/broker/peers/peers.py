"""Opens and accepts the links between this server and all others.

Every server opens a control link to each known server that has not already opened one, and
messages use whichever link is open. A server with followers opens one data link to each server
that leads their partitions.

`run` starts one task per outgoing control link, and each call of `follow` runs one outgoing data link. Links
that other servers open run in the tasks of their gRPC calls. A lost link is reopened with exponential
backoff, or immediately if the address has changed.
"""

from __future__ import annotations

import logging
import random
import uuid
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, TypeVar

import trio

from liftbridge.broker.config.shared_settings import differences
from liftbridge.broker.datadir.revision import DataDirRevisionStore
from liftbridge.broker.periodic import next_check
from liftbridge.broker.requests import UnreachableError
from liftbridge.broker.timeouts import FailureDetectionTimeouts
from liftbridge.core.raft import RaftMessageBase
from liftbridge.net.rpc import RawGrpcCall, RawGrpcService, rpc_error
from liftbridge.net.sockets import ReadCycle
from liftbridge.protocol.reasons import Reason
from liftbridge.util.backoff import ExponentialBackoff

from . import link_limits
from .call_pipe import SERVICE, HandshakeChannel, OutgoingPeerCall, PeerCall, dial
from .cluster_secrets import ClusterSecrets
from .control import PeerControlLink, RequestHandler
from .data import LinkToFollower, LinkToLeader
from .handshake import LinkHandshake, check_certificate, check_identity
from .link import PeerLink
from .link_security import LinkSecurity
from .model import AddressBook, HandshakeError, LinkError, LinkRefusalReason, PeerLinkKind, ServerIdentity
from .publish_link import PublishLink
from .reachability import DialFailure, ReachabilityCheck
from .registry import PeerLinkRegistry

logger = logging.getLogger("liftbridge.peers")

Link = TypeVar("Link", bound=PeerLink)

_FAILURE_LOG_INTERVAL = 30.0
# These failures mean that the wrong server responded. That is normal for some of a server's addresses, such
# as `localhost` in a container.
_WRONG_SERVER = (LinkRefusalReason.ITSELF, LinkRefusalReason.SERVER)
_NAME_MISMATCH = (62, 64)  # the codes of OpenSSL for a host name and for an IP address
_STATUS = {
    LinkRefusalReason.SECRET: Reason.UNAUTHENTICATED,
    LinkRefusalReason.CERTIFICATE: Reason.UNAUTHENTICATED,
    LinkRefusalReason.MALFORMED: Reason.INVALID_ARGUMENT,
    LinkRefusalReason.NO_CLUSTER: Reason.UNAVAILABLE,
    LinkRefusalReason.DUPLICATE: Reason.ALREADY_EXISTS,
    LinkRefusalReason.TOO_MANY: Reason.RESOURCE_EXHAUSTED,
}


class PeerLinkManager:
    """The manager of all control and data links between this server and the others.

    Arguments:
        own: returns the identity of this server, or None while it has no cluster. Without an identity, the
            server can only exchange cluster ids.
        whereabouts: finds the addresses of other servers.
        deliver: processes Raft messages for this server.
        answer: handles a request, given its name and its payload. It raises
            RequestDeclinedError if it did nothing. After any other error, the sender must assume that the
            request may have had an effect.
        read_cycle: pass this to share read cycles with other connections.
        revisions: the known revisions of the servers' data directories, or None to exchange none.
        timeouts: determines when a silent link is closed. None for the defaults.

    Attributes:
        dropped: the number of Raft messages that were dropped because there was no link or its queue was
            full.
        refusals: the number of failed handshakes by reason, for both directions.
    """

    def __init__(
        self,
        own: Callable[[], ServerIdentity | None],
        *,
        security: LinkSecurity,
        whereabouts: AddressBook,
        deliver: Callable[[RaftMessageBase], None],
        answer: RequestHandler,
        read_cycle: ReadCycle | None = None,
        revisions: DataDirRevisionStore | None = None,
        timeouts: FailureDetectionTimeouts | None = None,
    ) -> None:
        self.dropped = 0
        self.refusals: Counter[LinkRefusalReason] = Counter()
        self._own = own
        self.security = security
        self._address_book = whereabouts
        self._deliver = deliver
        self._answer = answer
        self.read_cycle = read_cycle or ReadCycle()
        self._revisions = revisions
        self._timeouts = timeouts or FailureDetectionTimeouts()
        self._handlers: dict[PeerLinkKind, Callable[[Any], Awaitable[None]]] = {}  # of incoming links
        self._links = PeerLinkRegistry()
        self._reach = ReachabilityCheck(whereabouts, self._links, self._try_to_reach)
        self._handshakes: Counter[str] = Counter()  # running handshakes by address
        self._demanded: dict[str, float] = {}  # by server id: when a send last found no link to it
        self._demand = trio.Event()
        self._dialing: set[str] = set()
        self._logged: dict[tuple[str, str], float] = {}  # when each failure last occurred

    @property
    def service(self) -> RawGrpcService:
        """The gRPC service for `RpcServer`."""
        return RawGrpcService(
            SERVICE,
            {purpose.value: partial(self._answer_call, purpose) for purpose in PeerLinkKind},
            link_limits.MAX_PIECE + 1,
        )

    @property
    def linked(self) -> Sequence[str]:
        """The ids of the servers with open links."""
        return tuple(self._links.servers)

    def identity_on_link(self, server_id: str) -> ServerIdentity | None:
        """Return the identity that a server had when its control link was opened, or None without a link."""
        link = self._links.control_of(server_id)
        return None if link is None else link.other

    @property
    def unreachable(self) -> Mapping[str, DialFailure]:
        """The ids of the servers that are unreachable at their advertised addresses, with the errors."""
        return self._reach.failures

    # Control links

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Keep control links to the other servers until cancelled."""
        async with trio.open_nursery() as nursery:
            task_status.started()
            nursery.start_soon(self._reach.run)
            while True:
                for server_id in self._servers_to_link():
                    if server_id not in self._dialing and len(self._dialing) < link_limits.MAX_DIALED:
                        self._dialing.add(server_id)
                        nursery.start_soon(self._keep, server_id)
                self._demand = trio.Event()
                with trio.move_on_at(next_check(link_limits.PEER_POLL_INTERVAL)):
                    await self._demand.wait()

    def _servers_to_link(self) -> list[str]:
        """Return the servers that need a control link. The list is empty while this server has no cluster."""
        if self._own() is None:
            return []
        since = trio.current_time() - link_limits.DEMAND_SECONDS
        self._demanded = {server: when for server, when in self._demanded.items() if when > since}
        return list(dict.fromkeys((*self._demanded, *self._address_book.anybody())))

    async def _keep(self, server_id: str) -> None:
        """Keep a control link to a server while it is needed."""
        try:
            backoff = ExponentialBackoff(link_limits.FIRST_RECONNECT_DELAY, link_limits.MAX_RECONNECT_DELAY)
            while True:
                while self._links.control_of(server_id) is not None:
                    await self._links.wait_changed()
                    backoff.reset()
                own = self._own()
                if own is None or server_id not in self._servers_to_link():
                    return
                addresses = self._address_book.by_server(server_id)
                if not await self._dial(server_id, addresses, partial(self._control, own)):
                    backoff.reset()
                await self._wait_to_redial(backoff, server_id, addresses)
        finally:
            self._dialing.discard(server_id)

    async def _wait_to_redial(
        self, backoff: ExponentialBackoff, server_id: str, tried: Sequence[tuple[str, int]]
    ) -> None:
        """Sleep for the next backoff delay, with jitter, or until the server's addresses change."""
        end = trio.current_time() + backoff.next_delay() * random.uniform(0.5, 1.0)  # noqa: S311  # jitter
        while self._address_book.by_server(server_id) == tried and (now := trio.current_time()) < end:  # noqa: ASYNC110
            await trio.sleep_until(min(end, now + link_limits.ADDRESS_POLL_INTERVAL))

    async def _control(self, own: ServerIdentity, server_id: str, pipe: OutgoingPeerCall) -> None:
        """Open a control link, and run it until it is lost."""
        messages, other = await self._shake_hands(own, server_id, pipe, PeerLinkKind.CONTROL)
        link = PeerControlLink(messages, own, other, self.read_cycle, self._deliver, self._answer)
        link.dialed = pipe.address
        await self._run(link, answered=False)

    def send(self, message: RaftMessageBase) -> None:
        """Send a Raft message, or drop and count it if there is no link or the link's queue is full."""
        link = self._links.control(message.target)
        if link is None:
            self.dropped += 1
            self._want(message.target)
        elif not link.send(message):
            self.dropped += 1

    def _want(self, node: int) -> None:
        """Request a connection to a Raft node."""
        known = self._address_book.by_node(node)
        if known is not None:
            self._demanded[known[0]] = trio.current_time()
            self._demand.set()

    async def ask(self, node: int, kind: str, payload: bytes) -> bytes:
        """Send a request to the server that runs a Raft node, waiting briefly for a link, and
        return the response.

        Raises the errors of `requests/failures.py`.
        """
        with trio.move_on_after(link_limits.LINK_WAIT_TIMEOUT):
            while (link := self._links.control(node)) is None:
                self._want(node)
                await self._links.wait_changed()
        if link is None:
            raise UnreachableError("there is no connection to it")
        return await link.ask(kind, payload)

    async def wait_links_changed(self) -> None:
        """Wait until a link is opened or lost."""
        await self._links.wait_changed()

    async def ask_anybody(self, kind: str, payload: bytes) -> bytes:
        """Send a request to one of `AddressBook.anybody()`. Raises as `ask` does."""
        link: PeerControlLink | None = None
        with trio.move_on_after(link_limits.LINK_WAIT_TIMEOUT):
            while (link := self._any_link()) is None:
                self._demand.set()
                await self._links.wait_changed()
        if link is None:
            raise UnreachableError("there is no link to any server of the cluster")
        return await link.ask(kind, payload)

    def _any_link(self) -> PeerControlLink | None:
        links = [self._links.control_of(server_id) for server_id in self._address_book.anybody()]
        open_ones = [link for link in links if link is not None]
        return random.choice(open_ones) if open_ones else None  # noqa: S311 # only spreads the load

    async def cluster_of(self, server_id: str) -> uuid.UUID | None:
        """Connect to a server and return its cluster. None if it has none or does not answer."""
        identity = await self.identity_at(server_id, self._address_book.by_server(server_id))
        return None if identity is None else identity.cluster_id

    async def cluster_or_failure(self, server_id: str) -> uuid.UUID | str:
        """Return a server's cluster like `cluster_of`, or a description of the failure and the
        addresses tried."""
        addresses = self._address_book.by_server(server_id)
        identity, failure = await self._ask_identity(server_id, addresses)
        if identity is not None:
            return identity.cluster_id
        tried = ", ".join(f"{host}:{port}" for host, port in addresses)
        if isinstance(failure, HandshakeError) and failure.is_mismatch:
            return f"{server_id} refuses a link: {failure}"
        return (
            f"{server_id} does not answer at {tried} ({failure or 'it belongs to no cluster yet'}). Servers "
            "need direct connections: check the network, or set clustering.host and clustering.port there to "
            "an address that this server reaches"
        )

    async def identity_at(
        self, server_id: str, addresses: Sequence[tuple[str, int]]
    ) -> ServerIdentity | None:
        """Connect to a server at one of the given addresses, and return its identity. None if it has no
        cluster or does not answer."""
        return (await self._ask_identity(server_id, addresses))[0]

    async def claimed_cluster(self, server_id: str, addresses: Sequence[tuple[str, int]]) -> uuid.UUID | None:
        """Return the cluster that a server claims to belong to, or None if it has none or does not respond.

        The claim is not authenticated, so this also works if the server has a different secret.
        """
        identities: list[ServerIdentity] = []

        async def ask(server_id: str, pipe: OutgoingPeerCall) -> None:
            handshake = LinkHandshake(
                HandshakeChannel(pipe), PeerLinkKind.CLUSTER, self._own(), ClusterSecrets()
            )
            with trio.move_on_after(link_limits.HANDSHAKE_SECONDS):
                identities.append(_member(await handshake.ask_claim(server_id)))

        await self._dial(server_id, addresses, ask, PeerLinkKind.CLUSTER)
        return identities[0].cluster_id if identities else None

    async def _try_to_reach(self, server_id: str) -> DialFailure | None:
        """Connect to a server at its advertised addresses, and return the error if that fails."""
        return (await self._ask_identity(server_id, self._address_book.advertised(server_id)))[1]

    async def _ask_identity(
        self, server_id: str, addresses: Sequence[tuple[str, int]]
    ) -> tuple[ServerIdentity | None, DialFailure | None]:
        """Return a server's identity like `identity_at`, and the error if it could not be reached."""
        identities: list[ServerIdentity] = []
        answers = 0

        async def ask(server_id: str, pipe: OutgoingPeerCall) -> None:
            nonlocal answers
            _, other = await self._handshake_with(self._own(), server_id, pipe, PeerLinkKind.CLUSTER)
            answers += 1
            identities.append(_member(other))

        failure = await self._dial(server_id, addresses, ask, PeerLinkKind.CLUSTER)
        return identities[0] if identities else None, None if answers else failure

    # Data and publish links

    async def follow(self, leader: str, session: Callable[[LinkToLeader], Awaitable[None]]) -> None:
        """Keep a data link open to the server `leader`, to replicate the partitions that it
        leads, until cancelled.

        `session` runs for each link and is cancelled when the link is lost. When it returns, the link is
        closed and opened again. Its errors are passed on, except LinkError.
        """
        await self._keep_open(leader, PeerLinkKind.DATA, LinkToLeader, session)

    async def publish_to(self, leader: str, session: Callable[[PublishLink], Awaitable[None]]) -> None:
        """Like `follow`, for a publish link."""
        await self._keep_open(leader, PeerLinkKind.PUBLISH, PublishLink, session)

    async def _keep_open(
        self,
        server_id: str,
        kind: PeerLinkKind,
        create: Callable[[HandshakeChannel, ServerIdentity, ReadCycle], Link],
        session: Callable[[Link], Awaitable[None]],
    ) -> None:
        async def run_link(own: ServerIdentity, server_id: str, pipe: OutgoingPeerCall) -> None:
            messages, other = await self._shake_hands(own, server_id, pipe, kind)
            link = create(messages, other, self.read_cycle)
            link.dialed = pipe.address
            await self._run(link, partial(session, link), answered=False)

        backoff = ExponentialBackoff(link_limits.FIRST_RECONNECT_DELAY, link_limits.MAX_RECONNECT_DELAY)
        while True:
            addresses = self._address_book.by_server(server_id)
            own = self._own()
            if own is not None and not await self._dial(server_id, addresses, partial(run_link, own), kind):
                backoff.reset()
            await self._wait_to_redial(backoff, server_id, addresses)

    def lead(self, accept: Callable[[LinkToFollower], Awaitable[None]]) -> None:
        """Set the handler for the data links of followers. It runs in its own task for each link, and is
        cancelled when the link is lost. When it returns, the link is closed."""
        self._handlers[PeerLinkKind.DATA] = accept

    def accept_publishes(self, accept: Callable[[PublishLink], Awaitable[None]]) -> None:
        """Like `lead`, for publish links."""
        self._handlers[PeerLinkKind.PUBLISH] = accept

    # Outgoing connections

    async def _dial(
        self,
        server_id: str,
        addresses: Sequence[tuple[str, int]],
        work: Callable[[str, OutgoingPeerCall], Awaitable[None]],
        purpose: PeerLinkKind = PeerLinkKind.CONTROL,
    ) -> DialFailure | None:
        """Try a server's addresses until one accepts a link, and run `work` on it.

        Returns None on success, and otherwise the error for the first address, which is the most
        likely to be right.
        """
        failures: list[DialFailure] = []
        security = self.security
        for address in addresses:
            try:
                await dial(
                    address,
                    security.tls,
                    purpose,
                    partial(work, server_id),
                    self.read_cycle,
                    or_plaintext=security.or_plaintext,
                )
            except LinkError as error:  # noqa: PERF203
                logger.debug("no link to server %s at %s:%d: %s", server_id, *address, error)
                failures.append(error)
            except HandshakeError as error:
                # A certificate need not name the further addresses, which are tried while a server is down.
                is_unnamed = bool(failures) and getattr(error.__cause__, "verify_code", 0) in _NAME_MISMATCH
                if len(addresses) == 1 or not (is_unnamed or error.reason in _WRONG_SERVER):
                    self._record_failure(server_id, error)
                else:
                    logger.debug("server %s is not at %s:%d: %s", server_id, *address, error)
                failures.append(error)
            else:
                return None
        return failures[0] if failures else LinkError("its address is not known")

    async def _shake_hands(
        self, own: ServerIdentity, server_id: str, pipe: OutgoingPeerCall, purpose: PeerLinkKind
    ) -> tuple[HandshakeChannel, ServerIdentity]:
        messages, other = await self._handshake_with(own, server_id, pipe, purpose)
        assert other is not None, "the handshake rejects a server without an identity"
        check_identity(own, other)
        self._links.check(other)
        return messages, other

    async def _handshake_with(
        self, own: ServerIdentity | None, server_id: str, pipe: OutgoingPeerCall, purpose: PeerLinkKind
    ) -> tuple[HandshakeChannel, ServerIdentity | None]:
        messages = HandshakeChannel(pipe)
        with trio.move_on_after(link_limits.HANDSHAKE_SECONDS):
            try:
                handshake = self._handshake(messages, purpose, own)
                other = await handshake.connect(server_id)
            except LinkError as error:
                if error.refused is not None:
                    raise HandshakeError(error.refused, str(error)) from error
                raise
            return messages, other
        raise LinkError(f"server {server_id} does not answer the handshake")

    def _handshake(
        self, messages: HandshakeChannel, purpose: PeerLinkKind, own: ServerIdentity | None
    ) -> LinkHandshake:
        return LinkHandshake(messages, purpose, own, self.security.secrets, self._revisions)

    # Incoming connections

    async def _answer_call(self, purpose: PeerLinkKind, call: RawGrpcCall) -> None:
        """Process a call from another server, or from a client that claims to be one."""
        address = call.context.peer.rpartition(":")[0]
        self._handshakes[address] += 1
        try:
            self._check_handshakes(address)
            link = await self._accept_link(purpose, call)
            if link is None:
                return
            self._links.make_room(link)  # other links may have been accepted since the last check
        except HandshakeError as error:
            self._record_failure(address, error)
            raise rpc_error(_STATUS.get(error.reason, Reason.FAILED_PRECONDITION), str(error)) from error
        except LinkError as error:
            raise rpc_error(Reason.CANCELLED, str(error)) from error
        finally:
            self._handshakes[address] -= 1
            if not self._handshakes[address]:
                del self._handshakes[address]
        call.uncount()
        work = partial(self._handlers[purpose], link) if purpose in self._handlers else None
        await self._run(link, work, answered=True)
        raise rpc_error(Reason.UNAVAILABLE, f"the link is closed: {link.lost}")

    def _check_handshakes(self, address: str) -> None:
        """Limit the number of concurrent handshakes, so that an unauthenticated client cannot
        lock out other servers."""
        all_of_them = self._handshakes.total()
        same = self._handshakes[address]
        if all_of_them > link_limits.MAX_HANDSHAKES or same > link_limits.MAX_HANDSHAKES_PER_ADDRESS:
            raise HandshakeError(
                LinkRefusalReason.TOO_MANY,
                f"{all_of_them - 1} handshakes are in progress, {same - 1} of them from {address}",
            )

    async def _accept_link(self, purpose: PeerLinkKind, call: RawGrpcCall) -> PeerLink | None:
        """Perform the handshake and return the link, or None if the caller only asked for this server's
        identity. Raises HandshakeError."""
        own = self._own()
        if purpose is not PeerLinkKind.CLUSTER and own is None:
            raise HandshakeError(LinkRefusalReason.NO_CLUSTER, "this server belongs to no cluster yet")
        if purpose in (PeerLinkKind.DATA, PeerLinkKind.PUBLISH) and purpose not in self._handlers:
            raise HandshakeError(LinkRefusalReason.NO_CLUSTER, "this server leads no partitions yet")
        messages = HandshakeChannel(PeerCall(call.stream))
        handshake = self._handshake(messages, purpose, own)
        with trio.move_on_after(link_limits.HANDSHAKE_SECONDS):
            other = await handshake.answer()
            if purpose is PeerLinkKind.CLUSTER:
                await handshake.welcome()
                return None
            assert own is not None, purpose
            assert other is not None, purpose
            self._check(own, other, call, has_secret=bool(handshake.proven_secret))
            link: PeerLink
            if purpose is PeerLinkKind.DATA:
                link = LinkToFollower(messages, other, self.read_cycle)
            elif purpose is PeerLinkKind.PUBLISH:
                call.raise_max_message(link_limits.MAX_PAYLOAD_BYTES)
                link = PublishLink(messages, other, self.read_cycle)
            else:
                link = PeerControlLink(messages, own, other, self.read_cycle, self._deliver, self._answer)
            self._links.make_room(link)
            await handshake.welcome()
            return link
        raise HandshakeError(
            LinkRefusalReason.MALFORMED, f"no handshake within {link_limits.HANDSHAKE_SECONDS:g} seconds"
        )

    def _check(
        self, own: ServerIdentity, other: ServerIdentity, call: RawGrpcCall, *, has_secret: bool
    ) -> None:
        """Check whether an authenticated server may have a link. Raises HandshakeError."""
        if call.uses_tls and not has_secret:
            addresses = self._address_book.by_server(other.server_id)
            check_certificate(call.context.peer_certificate, addresses, other.server_id)
        check_identity(own, other)
        self._links.check(other)

    # Both directions

    async def _run(
        self, link: PeerLink, work: Callable[[], Awaitable[None]] | None = None, *, answered: bool
    ) -> None:
        self._links.add(link, answered=answered)
        kind = link.kind.value.lower()
        logger.info("%s link with server %s", kind, link.other.server_id)
        if (own := self._own()) is not None and own.settings and link.other.settings:
            for text in differences({each.server_id: each.settings for each in (own, link.other)}):
                if self._is_new(link.other.server_id, text):
                    logger.warning("%s", text)
        try:
            await link.run(self._timeouts.link_silence, work)
        finally:
            self._links.remove(link, answered=answered)
            logger.info("%s link with server %s is closed: %s", kind, link.other.server_id, link.lost)

    def _record_failure(self, who: str, error: HandshakeError) -> None:
        """Count a failed handshake, and log it unless the same failure has occurred recently."""
        self.refusals[error.reason] += 1
        # Identify a failure by its error text too, because several servers may share an address. For
        # TOO_MANY, use the reason instead, since that text contains changing numbers.
        if self._is_new(
            who, error.reason.value if error.reason is LinkRefusalReason.TOO_MANY else str(error)
        ):
            quiet = error.reason is LinkRefusalReason.NO_CLUSTER
            logger.log(logging.INFO if quiet else logging.WARNING, "no link with %s: %s", who, error)

    def _is_new(self, who: str, problem: str) -> bool:
        """Record a problem, and return whether to log it."""
        now = trio.current_time()
        self._logged = {key: at for key, at in self._logged.items() if at + _FAILURE_LOG_INTERVAL > now}
        is_new = (who, problem) not in self._logged
        if is_new and len(self._logged) >= link_limits.MAX_LOGGED:
            return False
        self._logged[who, problem] = now
        return is_new


def _member(other: ServerIdentity | None) -> ServerIdentity:
    """Return the identity of a responding server, or raise LinkError if it has no cluster yet.

    A server without a cluster sends no identity and may not be the intended one, so the caller should try
    the next address.
    """
    if other is None:
        raise LinkError("the address is reachable, but the server there belongs to no cluster yet")
    return other
