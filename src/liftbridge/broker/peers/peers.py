"""Opens and accepts the links between this server and all others.

Every server opens a control link to each known server that has not opened one itself. Messages use whichever
link is open. The broker of followers opens a data link for all partitions that it follows from one other
broker.

`run` has a task for each server that it connects to, and `follow` is one task. Links that others open run in
the tasks of their gRPC calls. After a loss, a link is opened again with growing pauses, and at once when the
address has changed.
"""

from __future__ import annotations

import logging
import random
import ssl
import uuid
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial

import trio

from liftbridge.broker.datadir.revision import Revisions
from liftbridge.broker.metadata.forwarding import UnreachableError
from liftbridge.broker.timeouts import Timeouts
from liftbridge.core.raft import Message
from liftbridge.net.rpc import RawCall, RawService, StatusCode, rpc_error
from liftbridge.net.sockets import Turn

from . import link_limits
from .call_pipe import SERVICE, AcceptedCall, DialedCall, HandshakeMessages, dial
from .control import Answer, ControlLink
from .data import FollowLink, LeadLink
from .handshake import Handshake, check_certificate, check_identity
from .link import Link
from .model import LEVEL, AddressBook, HandshakeError, LinkError, Purpose, Reason, ServerIdentity
from .reachability import ReachabilityCheck
from .registry import Registry

logger = logging.getLogger("liftbridge.peers")

_LOG_AGAIN_SECONDS = 30.0
# Another server answers. One of several addresses may well lead there: `localhost` does in a container.
_ANOTHER = (Reason.ITSELF, Reason.SERVER)
_STATUS = {
    Reason.SECRET: StatusCode.UNAUTHENTICATED,
    Reason.CERTIFICATE: StatusCode.UNAUTHENTICATED,
    Reason.MALFORMED: StatusCode.INVALID_ARGUMENT,
    Reason.NO_CLUSTER: StatusCode.UNAVAILABLE,
    Reason.DUPLICATE: StatusCode.ALREADY_EXISTS,
    Reason.TOO_MANY: StatusCode.RESOURCE_EXHAUSTED,
}


class Peers:
    """The links of this server.

    Arguments:
        own: returns the identity of this server. None while it has no cluster. It can then only exchange
            cluster ids.
        secret: the cluster secret, or empty.
        ssl_context: for connections to other servers, None for plaintext. Without a secret it has to verify
            certificates and hosts.
        whereabouts: finds the addresses of other servers.
        deliver: processes Raft messages for this server.
        answer: answers a request, given the id of the other server, the kind of the request and its payload.
            UnansweredError means that nothing was done. After any other error, the other server has to assume
            that the request may have had an effect.
        window: the credit in bytes that this server grants as a follower.
        level: the protocol level. Tests use a lower one for mixed versions.
        turn: the turns of the readers, if others share them; also an attribute.
        revisions: those of the data directories. None to say nothing of them.
        timeouts: decide when a silent link is closed. None for the defaults.

    Attributes:
        dropped: the number of Raft messages that were dropped because there was no link or its queue was
            full.
        refusals: the number of failed handshakes by reason, for both directions.
    """

    def __init__(
        self,
        own: Callable[[], ServerIdentity | None],
        *,
        secret: bytes,
        ssl_context: ssl.SSLContext | None,
        whereabouts: AddressBook,
        deliver: Callable[[Message], None],
        answer: Answer,
        window: int = link_limits.WINDOW,
        level: int = LEVEL,
        turn: Turn | None = None,
        revisions: Revisions | None = None,
        timeouts: Timeouts | None = None,
    ) -> None:
        assert link_limits.MIN_WINDOW <= window <= link_limits.MAX_WINDOW, window
        self.dropped = 0
        self.refusals: Counter[Reason] = Counter()
        self._own = own
        self._secret = secret
        self._address_book = whereabouts
        self._deliver = deliver
        self._answer = answer
        self._window = window
        self._level = level
        self.turn = turn or Turn()
        self._revisions = revisions
        self._timeouts = timeouts or Timeouts()
        self._accept: Callable[[LeadLink], Awaitable[None]] | None = None
        self._links = Registry()
        self._reach = ReachabilityCheck(whereabouts, self._links, self._try_to_reach)
        self._handshakes: Counter[str] = Counter()  # running handshakes by address
        self._demanded: dict[str, float] = {}  # when the last message for a server without a link was sent
        self._demand = trio.Event()
        self._dialing: set[str] = set()
        self._logged: dict[tuple[str, str], float] = {}  # when each failure was met last
        self._tls = ssl_context
        if ssl_context is not None:
            self.use_tls(ssl_context)

    @property
    def service(self) -> RawService:
        """The gRPC service for `RpcServer`."""
        return RawService(
            SERVICE,
            {purpose.value: partial(self._answer_call, purpose) for purpose in Purpose},
            link_limits.MAX_PIECE + 1,
        )

    @property
    def linked(self) -> Sequence[str]:
        """The ids of the servers with open links."""
        return tuple(self._links.servers)

    @property
    def unreachable(self) -> Mapping[str, str]:
        """The ids of the servers that are unreachable at their advertised addresses, with the reasons."""
        return self._reach.failures

    def use_tls(self, ssl_context: ssl.SSLContext) -> None:
        """Use another context for new connections."""
        assert self._tls is not None, "links do not change from plaintext to TLS"
        assert self._secret or (
            ssl_context.verify_mode is ssl.CERT_REQUIRED and ssl_context.check_hostname
        ), "without a secret certificates are all that authenticates a server"
        ssl_context.set_alpn_protocols(["h2"])
        self._tls = ssl_context

    # Control links

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Keep control links to the other servers until cancelled."""
        async with trio.open_nursery() as nursery:
            task_status.started()
            nursery.start_soon(self._reach.run)
            while True:
                for server_id in self._wanted():
                    if server_id not in self._dialing and len(self._dialing) < link_limits.MAX_DIALED:
                        self._dialing.add(server_id)
                        nursery.start_soon(self._keep, server_id)
                self._demand = trio.Event()
                with trio.move_on_after(link_limits.SEARCH_SECONDS):
                    await self._demand.wait()

    def _wanted(self) -> list[str]:
        """Return the servers that need a control link. None while this server has no cluster."""
        if self._own() is None:
            return []
        since = trio.current_time() - link_limits.DEMAND_SECONDS
        self._demanded = {server: when for server, when in self._demanded.items() if when > since}
        return list(dict.fromkeys((*self._demanded, *self._address_book.anybody())))

    async def _keep(self, server_id: str) -> None:
        """Keep a control link to a server while it is needed."""
        try:
            pause = _Pause()
            while True:
                while self._links.control_of(server_id) is not None:
                    await self._links.wait_changed()
                    pause.begin_anew()
                own = self._own()
                if own is None or server_id not in self._wanted():
                    return
                addresses = self._address_book.by_server(server_id)
                if not await self._dial(server_id, addresses, partial(self._control, own)):
                    pause.begin_anew()
                await pause.wait(partial(self._have_changed, server_id, addresses))
        finally:
            self._dialing.discard(server_id)

    def _have_changed(self, server_id: str, addresses: Sequence[tuple[str, int]]) -> bool:
        return self._address_book.by_server(server_id) != addresses

    async def _control(self, own: ServerIdentity, server_id: str, pipe: DialedCall) -> None:
        """Open a control link, and run it until it is lost."""
        messages, other = await self._shake_hands(own, server_id, pipe, Purpose.CONTROL)
        link = ControlLink(messages, own, other, self._deliver, self._answer)
        link.dialed = pipe.address
        await self._run(link, answered=False)

    def send(self, message: Message) -> None:
        """Send a Raft message to its target. It is dropped and counted if there is no link or its queue is
        full."""
        link = self._links.control(message.target)
        if link is None:
            self.dropped += 1
            self._want(message.target)
        elif not link.send(message):
            self.dropped += 1

    def _want(self, node: int) -> None:
        """Request a connection to a Raft node."""
        found = self._address_book.by_node(node)
        if found is not None:
            self._demanded[found[0]] = trio.current_time()
            self._demand.set()

    async def ask(self, node: int, kind: str, payload: bytes) -> bytes:
        """Send a request to the server with a Raft node, and return the answer. Waits a short time for a
        link.

        Raises UnreachableError if the request had no effect, LostError if it may have had one.
        """
        with trio.move_on_after(link_limits.LINK_WAIT_SECONDS):
            while (link := self._links.control(node)) is None:
                self._want(node)
                await self._links.wait_changed()
        if link is None:
            raise UnreachableError(f"there is no link to node {node:#x}")
        return await link.ask(kind, payload)

    async def ask_anybody(self, kind: str, payload: bytes) -> bytes:
        """Send a request to one of `AddressBook.anybody()`. Raises as `ask` does."""
        link: ControlLink | None = None
        with trio.move_on_after(link_limits.LINK_WAIT_SECONDS):
            while (link := self._any_link()) is None:
                self._demand.set()
                await self._links.wait_changed()
        if link is None:
            raise UnreachableError("there is no link to any server of the cluster")
        return await link.ask(kind, payload)

    def _any_link(self) -> ControlLink | None:
        links = [self._links.control_of(server_id) for server_id in self._address_book.anybody()]
        open_ones = [link for link in links if link is not None]
        return random.choice(open_ones) if open_ones else None  # noqa: S311  # spreads load, no secret

    async def cluster_of(self, server_id: str) -> uuid.UUID | None:
        """Connect to a server and return its cluster. None if it has none or does not answer."""
        found = await self.identity_at(server_id, self._address_book.by_server(server_id))
        return None if found is None else found.cluster_id

    async def cluster_or_failure(self, server_id: str) -> uuid.UUID | str:
        """Do as `cluster_of`, but describe a failure, with the addresses that were tried."""
        addresses = self._address_book.by_server(server_id)
        found, reason = await self._ask_identity(server_id, addresses)
        if found is not None:
            return found.cluster_id
        tried = ", ".join(f"{host}:{port}" for host, port in addresses)
        return f"{server_id} does not answer at {tried} ({reason or 'it belongs to no cluster yet'})"

    async def identity_at(
        self, server_id: str, addresses: Sequence[tuple[str, int]]
    ) -> ServerIdentity | None:
        """Connect to a server at one of the given addresses, and return its identity. None if it has no
        cluster or does not answer."""
        return (await self._ask_identity(server_id, addresses))[0]

    async def claimed_cluster(self, server_id: str, addresses: Sequence[tuple[str, int]]) -> uuid.UUID | None:
        """Return the cluster of which a server says that it is a member. It may have another secret, so this
        proves nothing. None if it has none or does not answer."""
        found: list[ServerIdentity] = []

        async def ask(server_id: str, pipe: DialedCall) -> None:
            handshake = Handshake(HandshakeMessages(pipe), Purpose.CLUSTER, self._own(), b"", self._level)
            with trio.move_on_after(link_limits.HANDSHAKE_SECONDS):
                found.append(_member(await handshake.ask_claim(server_id)))

        await self._dial(server_id, addresses, ask, Purpose.CLUSTER)
        return found[0].cluster_id if found else None

    async def _try_to_reach(self, server_id: str) -> str:
        """Connect to a server where it has to be reachable. Returns the reason of a failure, or ""."""
        return (await self._ask_identity(server_id, self._address_book.advertised(server_id)))[1]

    async def _ask_identity(
        self, server_id: str, addresses: Sequence[tuple[str, int]]
    ) -> tuple[ServerIdentity | None, str]:
        """Return the result of `identity_at` with the reason of a failure."""
        found: list[ServerIdentity] = []
        answers = 0

        async def ask(server_id: str, pipe: DialedCall) -> None:
            nonlocal answers
            _, other = await self._handshake_with(self._own(), server_id, pipe, Purpose.CLUSTER)
            answers += 1
            found.append(_member(other))

        reason = await self._dial(server_id, addresses, ask, Purpose.CLUSTER)
        return found[0] if found else None, "" if answers else reason

    # Data links

    async def follow(self, leader: str, session: Callable[[FollowLink], Awaitable[None]]) -> None:
        """Keep a data link to the broker of leaders until cancelled.

        `session` runs for each link and is cancelled when the link is lost. When it returns, the link is
        closed and opened again. Its errors are passed on, except LinkError.
        """
        pause = _Pause()
        while True:
            addresses = self._address_book.by_server(leader)
            own = self._own()
            if own is not None:
                work = partial(self._follow, own, session)
                if not await self._dial(leader, addresses, work, Purpose.DATA):
                    pause.begin_anew()
            await pause.wait(partial(self._have_changed, leader, addresses))

    async def _follow(
        self,
        own: ServerIdentity,
        session: Callable[[FollowLink], Awaitable[None]],
        leader: str,
        pipe: DialedCall,
    ) -> None:
        messages, other = await self._shake_hands(own, leader, pipe, Purpose.DATA)
        link = FollowLink(messages, own, other, self._window, self.turn)
        link.dialed = pipe.address
        await self._run(link, partial(session, link), answered=False)

    def lead(self, accept: Callable[[LeadLink], Awaitable[None]]) -> None:
        """Set the handler for the data links of followers. It runs in its own task for each link, and is
        cancelled when the link is lost. When it returns, the link is closed."""
        self._accept = accept

    # Outgoing connections

    async def _dial(
        self,
        server_id: str,
        addresses: Sequence[tuple[str, int]],
        work: Callable[[str, DialedCall], Awaitable[None]],
        purpose: Purpose = Purpose.CONTROL,
    ) -> str:
        """Try the addresses of a server until one accepts a link. Returns "", or why the first one, which is
        the most likely, does not."""
        reasons = []
        for address in addresses:
            reason = await self._dial_one(server_id, address, work, purpose, only=len(addresses) == 1)
            if not reason:
                return ""
            reasons.append(reason)
        return reasons[0] if reasons else "its address is not known"

    async def _dial_one(
        self,
        server_id: str,
        address: tuple[str, int],
        work: Callable[[str, DialedCall], Awaitable[None]],
        purpose: Purpose,
        *,
        only: bool,
    ) -> str:
        try:
            await dial(address, self._tls, purpose, partial(work, server_id), self.turn)
        except LinkError as error:
            logger.debug("no link to server %s at %s:%d: %s", server_id, *address, error)
            return str(error) or type(error).__name__
        except HandshakeError as error:
            if only or error.reason not in _ANOTHER:
                self._note(server_id, error)
            else:
                logger.debug("server %s is not at %s:%d: %s", server_id, *address, error)
            return str(error)
        return ""

    async def _shake_hands(
        self, own: ServerIdentity, server_id: str, pipe: DialedCall, purpose: Purpose
    ) -> tuple[HandshakeMessages, ServerIdentity]:
        messages, other = await self._handshake_with(own, server_id, pipe, purpose)
        assert other is not None, "the handshake has checked it"
        check_identity(own, other)
        self._links.check(other)
        return messages, other

    async def _handshake_with(
        self, own: ServerIdentity | None, server_id: str, pipe: DialedCall, purpose: Purpose
    ) -> tuple[HandshakeMessages, ServerIdentity | None]:
        messages = HandshakeMessages(pipe)
        with trio.move_on_after(link_limits.HANDSHAKE_SECONDS):
            try:
                handshake = self._handshake(messages, purpose, own)
                other = await handshake.connect(server_id, self._window)
            except LinkError as error:
                if error.refused:
                    raise HandshakeError(Reason.REFUSED, str(error)) from error
                raise
            return messages, other
        raise LinkError(f"server {server_id} does not answer the handshake")

    def _handshake(
        self, messages: HandshakeMessages, purpose: Purpose, own: ServerIdentity | None
    ) -> Handshake:
        return Handshake(messages, purpose, own, self._secret, self._level, self._revisions)

    # Incoming connections

    async def _answer_call(self, purpose: Purpose, call: RawCall) -> None:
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
            self._note(address, error)
            raise rpc_error(_STATUS.get(error.reason, StatusCode.FAILED_PRECONDITION), str(error)) from error
        except LinkError as error:
            raise rpc_error(StatusCode.CANCELLED, str(error)) from error
        finally:
            self._handshakes[address] -= 1
            if not self._handshakes[address]:
                del self._handshakes[address]
        call.uncount()
        work = None
        if isinstance(link, LeadLink):
            assert self._accept is not None, "it would not have been let in"
            work = partial(self._accept, link)
        await self._run(link, work, answered=True)
        raise rpc_error(StatusCode.UNAVAILABLE, f"the link is over: {link.lost}")

    def _check_handshakes(self, address: str) -> None:
        """Limit the number of concurrent handshakes, so that a stranger cannot block other servers."""
        all_of_them, same = self._handshakes.total(), self._handshakes[address]
        if all_of_them > link_limits.MAX_HANDSHAKES or same > link_limits.MAX_HANDSHAKES_PER_ADDRESS:
            raise HandshakeError(
                Reason.TOO_MANY, f"{all_of_them - 1} handshakes are in progress, {same - 1} of {address}"
            )

    async def _accept_link(self, purpose: Purpose, call: RawCall) -> Link | None:
        """Perform the handshake. Returns the link, or None if the call needs none. Raises HandshakeError."""
        own = self._own()
        if purpose is not Purpose.CLUSTER and own is None:
            raise HandshakeError(Reason.NO_CLUSTER, "this server belongs to no cluster yet")
        if purpose is Purpose.DATA and self._accept is None:
            raise HandshakeError(Reason.NO_CLUSTER, "this server leads no partitions yet")
        messages = HandshakeMessages(AcceptedCall(call))
        handshake = self._handshake(messages, purpose, own)
        with trio.move_on_after(link_limits.HANDSHAKE_SECONDS):
            other = await handshake.answer()
            if purpose is Purpose.CLUSTER:
                await handshake.welcome()
                return None
            assert own is not None, purpose
            assert other is not None, purpose
            self._check(own, other, call)
            link: Link
            if purpose is Purpose.DATA:
                if not link_limits.MIN_WINDOW <= handshake.window <= link_limits.MAX_WINDOW:
                    raise HandshakeError(Reason.MALFORMED, f"a window of {handshake.window} bytes")
                link = LeadLink(
                    messages, other, handshake.window, link_limits.QUANTUM, self.turn, handshake.level
                )
            else:
                link = ControlLink(messages, own, other, self._deliver, self._answer)
            self._links.make_room(link)
            await handshake.welcome()
            return link
        raise HandshakeError(
            Reason.MALFORMED, f"no handshake within {link_limits.HANDSHAKE_SECONDS:g} seconds"
        )

    def _check(self, own: ServerIdentity, other: ServerIdentity, call: RawCall) -> None:
        """Check whether an authenticated server may have a link. Raises HandshakeError."""
        if self._tls is not None and not self._secret:
            addresses = self._address_book.by_server(other.server_id)
            check_certificate(call.context.peer_certificate, addresses, other.server_id)
        check_identity(own, other)
        self._links.check(other)

    # Both directions

    async def _run(
        self, link: Link, work: Callable[[], Awaitable[None]] | None = None, *, answered: bool
    ) -> None:
        self._links.add(link, answered=answered)
        kind = "control" if isinstance(link, ControlLink) else "data"
        logger.info("%s link with server %s", kind, link.other.server_id)
        try:
            await link.run(self._timeouts.link_silence, work)
        finally:
            self._links.remove(link, answered=answered)
            logger.info("%s link with server %s is over: %s", kind, link.other.server_id, link.lost)

    def _note(self, who: str, error: HandshakeError) -> None:
        """Count and log a failed handshake, once for each server and cause while it goes on."""
        self.refusals[error.reason] += 1
        now = trio.current_time()
        # The text names the server: several may share an address. That of TOO_MANY has changing numbers.
        key = who, error.reason.value if error.reason is Reason.TOO_MANY else str(error)
        self._logged = {key: at for key, at in self._logged.items() if at + _LOG_AGAIN_SECONDS > now}
        if key not in self._logged:
            if len(self._logged) >= link_limits.MAX_LOGGED:
                return
            quiet = error.reason is Reason.NO_CLUSTER
            logger.log(logging.INFO if quiet else logging.WARNING, "no link with %s: %s", who, error)
        self._logged[key] = now


def _member(other: ServerIdentity | None) -> ServerIdentity:
    """Return the identity of a server that has answered. Raises LinkError if it has none yet: then it may be
    any server, also this one, and the next address may be the right one."""
    if other is None:
        raise LinkError("the server there belongs to no cluster yet")
    return other


class _Pause:
    """The pause between two connection attempts. It grows each time, with jitter."""

    def __init__(self) -> None:
        self._next = link_limits.PAUSE_SECONDS

    def begin_anew(self) -> None:
        """Reset the pause after a link was open."""
        self._next = link_limits.PAUSE_SECONDS

    async def wait(self, early: Callable[[], bool]) -> None:
        """Wait. Returns early when `early` is true."""
        seconds = self._next * random.uniform(0.5, 1.0)  # noqa: S311  # spreads load, no secret
        self._next = min(2 * self._next, link_limits.MAX_PAUSE_SECONDS)
        end = trio.current_time() + seconds
        while not early():
            now = trio.current_time()
            if now >= end:
                return
            await trio.sleep_until(min(end, now + link_limits.LOOK_SECONDS))
