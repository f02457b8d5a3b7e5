"""Finds the other servers that share a NATS system and a namespace.

A server publishes an announcement with its address and its cluster, and requests the announcements of others.
Cluster members respond on the announcement subject. Requests use a separate subject, so if no member is
subscribed, NATS reports "no responders" at once and a starting member need not wait. Replication and
consensus use direct connections, on which each server proves its identity.

An announcement is therefore only a hint. With a cluster secret, a server whose announcement lacks a valid
HMAC is called a stranger. This server never joins a cluster of strangers, and does not create a second
cluster in their namespace either.

Invariants:
- At most `MAX_SERVERS` servers and as many strangers are remembered, so NATS clients cannot exhaust memory.
- The rate of announcements is limited, however many requests arrive.
"""

from __future__ import annotations

import logging
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from types import MappingProxyType

import trio
from google.protobuf.message import DecodeError

from liftbridge.broker.datadir.identity import DataDirectoryError, check_server_id
from liftbridge.broker.peers import ClusterSecrets
from liftbridge.core.metadata.recovery import replaces
from liftbridge.native._wire import MessageCollectingSink
from liftbridge.net.nats.connection import NatsConnection, NatsUnavailableError
from liftbridge.net.nats.presence import SubscriberPresenceProbe
from liftbridge.proto import internal_pb2
from liftbridge.util.printable import printable

logger = logging.getLogger("liftbridge.discovery")

MAX_SERVERS = 1024
MAX_APPLICANTS = 10  # servers that the status lists as unable to join
MAX_LOGGED = 256  # distinct warnings about other servers
# The minimum interval between announcements. A response to a discovery request may be delayed this long.
MIN_ANNOUNCE_INTERVAL = 0.1
# The interval at which a server repeats its discovery request while it searches for others.
DISCOVERY_INTERVAL = 0.5
MAX_ANNOUNCEMENT_BYTES = 1024
PROOF_BYTES = 80  # room for the HMAC fields of an announcement
# How long a server that cannot join is reported after its last announcement.
APPLICANT_EXPIRY = 60.0
_CONTEXT = b"liftbridge announcement\0"


@dataclass(frozen=True)
class ServerAnnouncement:
    """The message with which a server advertises its address and cluster on NATS.

    Attributes:
        host, port: where other servers can connect to it.
        node_id: its Raft node, 0 without a cluster.
        incarnation: identifies the process.
        others: further addresses to try.
        seeds: whether it is a seed that may create a cluster. If so, `cluster_id` is the cluster that it is
            about to create.
        refuses_tls, refuses_plaintext: what its port does not accept.
        secret_mismatch: why its secret does not fit that of the receiver. Empty if it does.
    """

    server_id: str
    cluster_id: uuid.UUID | None
    host: str
    port: int
    node_id: int = 0
    incarnation: bytes = b""
    others: tuple[tuple[str, int], ...] = ()
    seeds: bool = False
    refuses_tls: bool = False
    refuses_plaintext: bool = False
    secret_mismatch: str = field(default="", compare=False)

    @property
    def addresses(self) -> Sequence[tuple[str, int]]:
        """All addresses, in the order in which to try them."""
        return ((self.host, self.port), *self.others)

    def encode(self, secrets: ClusterSecrets) -> bytes:
        message = internal_pb2.Announcement(
            server_id=self.server_id,
            cluster_id=b"" if self.cluster_id is None else self.cluster_id.bytes,
            host=self.host,
            port=self.port,
            node_id=self.node_id,
            incarnation=self.incarnation,
            others=[f"{host}:{port}" for host, port in self.others],
            seeds=self.seeds,
            refuses_tls=self.refuses_tls,
            refuses_plaintext=self.refuses_plaintext,
        )
        while message.ByteSize() > MAX_ANNOUNCEMENT_BYTES - PROOF_BYTES:
            message.others.pop()
        secrets.sign(message, _covered)
        return message.SerializeToString()

    @property
    def runs(self) -> bool:
        """Whether the server is a running member of a cluster, not one that is starting."""
        return self.cluster_id is not None and self.node_id != 0


class AnnouncementError(ValueError):
    """The message is not a valid announcement, or its HMAC is wrong.

    Attributes:
        stranger: the announcement of a server that does not know the secret. None if the message is invalid.
    """

    def __init__(self, text: str, stranger: ServerAnnouncement | None = None) -> None:
        super().__init__(text)
        self.stranger = stranger


def decode(data: bytes, secrets: ClusterSecrets, own_id: str = "this server") -> ServerAnnouncement:
    """Decode an announcement that the server `own_id` has received. Raises AnnouncementError."""
    message = internal_pb2.Announcement()
    if len(data) > MAX_ANNOUNCEMENT_BYTES:
        raise AnnouncementError(f"an announcement has more than {MAX_ANNOUNCEMENT_BYTES} bytes")
    try:
        message.ParseFromString(data)
    except DecodeError as error:
        raise AnnouncementError(f"invalid announcement: {error}") from error
    try:
        check_server_id(message.server_id)
    except DataDirectoryError as error:
        raise AnnouncementError(str(error)) from error
    if len(message.cluster_id) not in (0, 16) or not message.host or not 0 < message.port < 65536:
        raise AnnouncementError(
            f"server {message.server_id!r} announces no address, an invalid port or an invalid cluster id"
        )
    cluster_id = uuid.UUID(bytes=message.cluster_id) if message.cluster_id else None
    others = tuple(filter(None, map(_address, message.others)))
    is_proven = secrets.verify(message, _covered) is not None
    announcement = ServerAnnouncement(
        message.server_id,
        cluster_id,
        message.host,
        message.port,
        message.node_id,
        message.incarnation,
        others,
        message.seeds,
        message.refuses_tls,
        message.refuses_plaintext,
        "" if is_proven else secrets.mismatch(own_id, message.server_id, message),
    )
    if secrets.are_required and not is_proven:
        raise AnnouncementError(
            f"server {message.server_id} at {message.host}:{message.port}; {announcement.secret_mismatch}. A "
            "separate cluster needs its own clustering.namespace",
            announcement,
        )
    return announcement


def _address(text: str) -> tuple[str, int] | None:
    host, _, port = text.rpartition(":")
    valid = host and port.isascii() and port.isdecimal() and 0 < int(port[:6]) < 65536
    return (host, int(port)) if valid else None


def _covered(message: internal_pb2.Announcement) -> bytes:
    return _CONTEXT + message.SerializeToString(deterministic=True)


def _obstacles(member: ServerAnnouncement, applicant: ServerAnnouncement) -> Iterator[str]:
    """Yield the security settings that keep a new server out, in the same words on every member."""
    if member.refuses_plaintext and applicant.refuses_tls:
        yield "it has no tls.cert"
    if member.refuses_tls and applicant.refuses_plaintext:
        yield "it requires TLS, which the cluster does not use"
    if applicant.secret_mismatch:
        yield "its clustering.secret is not that of the cluster"


class ServerDiscovery:
    """Announces this server and remembers the announcements of others. Call `start` first, and then `run`.

    Attributes:
        ignored: the number of ignored announcements.
        nobody: whether NATS has answered a discovery request with "no responders".
        former: the announcements of former members of this recovered cluster, by id, until they are taken.
            In `announced`, that of a new server with the same id may replace them.
    """

    def __init__(
        self,
        connection: NatsConnection,
        namespace: str,
        own: Callable[[], ServerAnnouncement],
        secrets: ClusterSecrets,
    ) -> None:
        """`own` returns the current announcement of this server."""
        self.ignored = 0
        self.nobody = False
        self.former: dict[str, ServerAnnouncement] = {}
        self._connection = connection
        self._subject = f"{namespace}.servers"
        self._request_subject = f"{namespace}.servers.ask"
        self._own = own
        self._secrets = secrets
        self._sink = MessageCollectingSink(self)
        self._requests = MessageCollectingSink(self)
        self._announced: dict[str, ServerAnnouncement] = {}
        self._heard: dict[str, float] = {}  # when the latest announcement of each server arrived
        self._asked = trio.Event()
        self._listens = False
        self._strangers: dict[str, ServerAnnouncement] = {}
        self._applicants: dict[str, tuple[float, str]] = {}  # when last heard, and why it cannot join
        self._changed = trio.Event()
        self._logged: set[str] = set()  # the warnings about other servers that were already logged

    @property
    def announced(self) -> Mapping[str, ServerAnnouncement]:
        """The latest announcement of each other server by its id. This is a live view."""
        return MappingProxyType(self._announced)

    def heard_since(self, time: float) -> dict[str, ServerAnnouncement]:
        """Return the latest announcement of each server that has sent one since `time`."""
        return {name: each for name, each in self._announced.items() if self._heard[name] >= time}

    @property
    def strangers(self) -> Mapping[str, ServerAnnouncement]:
        """The latest announcements of servers without the cluster secret. Any NATS client can forge them."""
        return MappingProxyType(self._strangers)

    def refused_applicants(self) -> Iterator[str]:
        """Describe the new servers whose security settings keep them out. Any NATS client can forge these.

        Servers that are members already are found by connecting to them (`peers/reachability.py`).
        """
        since = trio.current_time() - APPLICANT_EXPIRY
        return (text for _, (heard, text) in sorted(self._applicants.items()) if heard >= since)

    async def start(self) -> None:
        """Subscribe to announcements. Raises NatsPermissionError."""
        await self._connection.subscriptions.subscribe(self._subject, self._sink)

    async def listen(self) -> None:
        """Subscribe to discovery requests. They are queued until `run` responds to them."""
        if not self._listens:
            self._listens = True
            await self._connection.subscriptions.subscribe(
                self._request_subject, self._requests, on_change=lambda _: None
            )

    async def ask(self) -> None:
        """Announce this server and request the announcements of others, if connected. Does not wait."""
        await self._announce()
        await self._publish(f"{self._request_subject} {self._subject}", b"")

    async def ask_and_wait(self) -> None:
        """Call `ask`, then wait briefly for a new announcement."""
        await self.ask()
        with trio.move_on_after(DISCOVERY_INTERVAL):
            await self.wait_for_announcement()

    async def announce_and_check_alone(self, presence: SubscriberPresenceProbe) -> bool | None:
        """Publish this server's announcement, and return whether nobody is subscribed to announcements.

        Returns None if NATS does not provide that information.

        Call this before `start`, or this server's own subscription would count.
        """
        return await presence.is_alone_on(self._subject, self._own().encode(self._secrets))

    async def wait_for_announcement(self) -> None:
        await self._changed.wait()

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Respond to discovery requests until cancelled. Call it once this server belongs to a cluster.

        Reports `started` once NATS has accepted or refused the subscription. The connection logs a refusal
        and retries.
        """
        await self.listen()
        task_status.started()
        while True:
            await self._announce()
            await trio.sleep(MIN_ANNOUNCE_INTERVAL)
            await self._asked.wait()
            self._asked = trio.Event()

    def on_messages(self) -> None:
        """Process announcements. The connection calls this."""
        if self._requests.take():
            self._asked.set()
        for _, _, payload in self._sink.take():
            if not payload:
                # An empty message is NATS's "no responders" status. Any NATS client can forge it, so the seed
                # election does not rely on it. It arrives at once after each request, so waking the
                # requester every time would make it ask in a busy loop.
                if not self.nobody:
                    self.nobody = True
                    self._notify()
                continue
            own = self._own()
            try:
                announcement = decode(payload, self._secrets, own.server_id)
            except AnnouncementError as error:
                self._ignore(error)
                if error.stranger is not None:
                    self._remember_stranger(error.stranger)
                    self._check_applicant(own, error.stranger)
                continue
            self._check_applicant(own, announcement)
            if announcement.server_id != own.server_id:
                self._remember(announcement)

    def _remember(self, announcement: ServerAnnouncement) -> None:
        server_id = announcement.server_id
        if server_id not in self._announced and len(self._announced) >= MAX_SERVERS:
            self._ignore(AnnouncementError(f"more than {MAX_SERVERS} servers announce themselves"))
            return
        self._heard[server_id] = trio.current_time()
        self._strangers.pop(server_id, None)
        if replaces(self._own().cluster_id, announcement.cluster_id):
            self.former[server_id] = announcement
        if self._announced.get(server_id) == announcement:
            return
        self._announced[server_id] = announcement
        self._warn_foreign(announcement)
        self._notify()

    def _check_applicant(self, own: ServerAnnouncement, other: ServerAnnouncement) -> None:
        self._applicants.pop(other.server_id, None)
        if own.runs and not other.runs and (obstacles := " and ".join(_obstacles(own, other))):
            text = printable(
                f"server {other.server_id} at {other.host}:{other.port} cannot join, because {obstacles}; "
                "give it the security settings of the other servers"
            )
            self._warn(text)
            self._applicants[other.server_id] = trio.current_time(), text
            if len(self._applicants) > MAX_APPLICANTS:
                del self._applicants[next(iter(self._applicants))]

    def _remember_stranger(self, stranger: ServerAnnouncement) -> None:
        if self._strangers.get(stranger.server_id) == stranger:
            return
        if stranger.server_id in self._strangers or len(self._strangers) < MAX_SERVERS:
            self._strangers[stranger.server_id] = stranger
            self._notify()

    def _warn_foreign(self, other: ServerAnnouncement) -> None:
        """Warn about a server of another cluster in the namespace."""
        own = self._own().cluster_id
        if replaces(own, other.cluster_id):
            self._warn(
                f"server {other.server_id} at {other.host}:{other.port} is a former member of this recovered "
                "cluster. Stop it, and start it with an empty data directory"
            )
        elif own is not None and other.cluster_id not in (None, own) and not other.seeds:
            self._warn(
                f"server {other.server_id} at {other.host}:{other.port} belongs to cluster "
                f"{other.cluster_id} and this one to {own}. If both should be in the same cluster, one of "
                "them has a wrong data directory; otherwise give each cluster a clustering.namespace of its "
                "own"
            )

    def _notify(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    def _ignore(self, error: AnnouncementError) -> None:
        self.ignored += 1
        self._warn(f"not accepted as a server of this cluster: {error}")

    def _warn(self, text: str) -> None:
        """Log a warning about another server once."""
        if text in self._logged or len(self._logged) >= MAX_LOGGED:
            return
        self._logged.add(text)
        logger.warning("%s", text)
        if len(self._logged) == MAX_LOGGED:
            logger.warning("no further warnings will be logged about servers rejected on %s", self._subject)

    async def _announce(self) -> None:
        await self._publish(self._subject, self._own().encode(self._secrets))

    async def _publish(self, where: str, payload: bytes) -> None:
        try:
            await self._connection.send(b"PUB %s %d\r\n%s\r\n" % (where.encode(), len(payload), payload))
        except NatsUnavailableError as error:
            logger.debug("this server could not announce itself: %s", error)
