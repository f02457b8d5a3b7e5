"""Lists the known faults of a partition (`FAULTS`), and causes and ends each of them.

A `Scene` is a real server in the process of the test, with a NATS server of its own and a stream `orders`
that has one message. So a test can look at `PartitionReplica.worst_problem`, and have system calls fail that
a file system does not fail on demand. Clients talk to it by gRPC, from threads.

    async with scene_of(fault, tmp_path) as scene:   # all is well
        async with scene.trouble():                  # the fault is there
            ...
        ...                                          # its cause has ended
"""

from __future__ import annotations

import errno
import os
import resource
import signal
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, TypeVar
from unittest import mock

import grpc
import trio
from calls import TIMEOUT, NatsClient
from harness import Api, Nats
from small_disk import MIB, Disk
from waiting import until_async

from liftbridge.broker.app import LiftbridgeServer
from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.config import load
from liftbridge.broker.connections.service import ConnectionService
from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.services import ServiceRegistry
from liftbridge.core.metadata.broker_operations import WithdrawReplicasOperation
from liftbridge.core.metadata.replica_operations import ChangeLeadersOperation, ElectionMode, LeaderChange
from liftbridge.log.encryption_keys import MASTER_KEY_VARIABLE
from liftbridge.proto import api_pb2
from liftbridge.protocol.conditions import StatusCondition

T = TypeVar("T")

KEY, OTHER_KEY = "k" * 32, "o" * 32
USERS = (
    "authorization {{ users: [ {{ user: u, password: p, permissions: "
    '{{ publish: ">", subscribe: {{ allow: ">", deny: [{}] }} }} }} ] }}'
)
ALLOWED, DENIED = USERS.format('"elsewhere"'), USERS.format('"orders"')
LARGE = b"x" * 300_000
BLOCK = 4096  # of the file system
# Under a higher limit of descriptors, any file that is closed meanwhile would make room for the log.
STANDARD_STREAMS = 3


@dataclass(frozen=True)
class Fault:
    """A way in which a partition becomes unable to store messages or to be read.

    Attributes:
        cause, stores, reads: as in the `Problem` that it causes.
        ends: what ends the fault.
        publishers, subscribers: what they get meanwhile.
    """

    name: str
    cause: StatusCondition
    ends: str
    stores: bool = False
    reads: bool = False
    publishers: str = "a negative ack with the reason"
    subscribers: str = "messages if they can be read, otherwise INTERNAL with the reason"


FAULTS = (
    Fault(
        "NATS is gone",
        StatusCondition.NATS_DOWN,
        ends="the connection is back",
        stores=True,
        reads=True,
        publishers="gRPC publishers their acks; NATS publishers no ack",
    ),
    Fault(
        "NATS refuses the subscription",
        StatusCondition.NATS_REFUSED,
        ends="NATS takes the subscription; it is asked every few seconds",
        stores=True,
        reads=True,
        publishers="gRPC publishers their acks, except in a load-balance group; NATS publishers no ack",
    ),
    Fault(
        "less free than streams.disk.min.free",
        StatusCondition.DISK_FULL,
        ends="a tenth more than that is free",
        reads=True,
    ),
    Fault(
        "the file system takes no message",
        StatusCondition.DISK_FULL,
        ends="a message or a trial is written",
        reads=True,
    ),
    Fault("no room to open the log", StatusCondition.DISK_FULL, ends="the log opens"),
    Fault(
        "the master key is missing",
        StatusCondition.KEY_MISSING,
        ends="the key is in the file streams.encryption.old.keys.file, or the server starts with it",
    ),
    Fault("too many open files", StatusCondition.TOO_MANY_FILES, ends="the log opens"),
    Fault(
        "too many open files for an idle log",
        StatusCondition.TOO_MANY_FILES,
        ends="a message or a trial is written",
    ),
    Fault("the log cannot be opened", StatusCondition.LOG_UNREADABLE, ends="the log opens"),
    Fault(
        "the log is damaged as a whole",
        StatusCondition.LOG_DAMAGED,
        ends="somebody restores the files, and the log opens",
    ),
    Fault(
        "a write fails",
        StatusCondition.WRITE_FAILED,
        ends="a message or a trial is written",
        reads=True,
    ),
    Fault(
        "an fdatasync fails",
        StatusCondition.WRITE_FAILED,
        ends="the log is opened again, which checks the disk",
    ),
    Fault(
        "nobody leads the partition",
        StatusCondition.NO_LEADER,
        ends="a server with all of its messages is up",
        publishers="no ack",
        subscribers='FAILED_PRECONDITION, "nobody leads"',
    ),
    Fault(
        "too few replicas are in sync",
        StatusCondition.TOO_FEW_IN_SYNC,
        ends="enough replicas have caught up",
        stores=True,
        reads=True,
        publishers="no acks, except those of the policy LEADER with the durability standard",
        subscribers="what was committed before",
    ),
)


class Scene:
    """See the module.

    `services` are those of the server, `says` is a part of the reason that clients are told.
    """

    def __init__(self, directory: Path, nursery: trio.Nursery, bringer: Bringer) -> None:
        self.directory = directory
        self.data_dir = directory / "data"
        self.stream = "orders"
        self.says = bringer.says
        self.nats = Nats(directory / "nats", ALLOWED)
        self.flags = dict(bringer.flags)
        self.services: ServiceRegistry
        self.api: Api
        self.disk: Disk
        self.client: NatsClient
        self.others: list[Scene] = []
        self._nursery = nursery
        self._bringer = bringer
        self._scope = trio.CancelScope()
        self._over = trio.Event()

    def trouble(self) -> Any:
        """The fault, as long as the block lasts."""
        return self._bringer.bring(self)

    def another(self) -> Scene:
        """Another server for the same cluster."""
        other = Scene(self.directory / "other", self._nursery, self._bringer)
        other.nats = self.nats
        other.flags["clustering.raft.bootstrap.seed"] = False
        return other

    @property
    def partition(self) -> PartitionReplica:
        """The partition with the fault."""
        found = self.services[PartitionService].replicas.partition(self.stream, 0)
        assert found is not None, "it has gone"
        return found

    async def start(self) -> None:
        """Start the server."""
        flags = {
            "data.dir": self.data_dir,
            "listen": "127.0.0.1:0",
            "nats.servers": [self.nats.url],
            "nats.user": "u",
            "nats.password": "p",
            "clustering.raft.bootstrap.seed": True,
            "clustering.raft.max.quorum.size": 1,  # so that one server can do without the other
            "streams.disk.min.free": 0,
            **self.flags,
        }
        server = LiftbridgeServer(load(None, flags, dict(os.environ)))
        self._scope, self._over = trio.CancelScope(), trio.Event()
        up = await self._nursery.start(self._serve, server)
        self.services = server.services
        self.api = Api(grpc.insecure_channel(f"{up.grpc_host}:{up.grpc_port}"))

    async def _serve(self, server: LiftbridgeServer, *, task_status: trio.TaskStatus[Any]) -> None:
        try:
            with self._scope:
                await server.serve(task_status=task_status)
        finally:
            self._over.set()

    async def stop(self) -> None:
        """Stop it."""
        self.api.channel.close()
        self._scope.cancel()
        await self._over.wait()

    async def call(self, method: str, request: Any, timeout: float = TIMEOUT) -> Any:
        """Make a call and return the answer, or all answers in a list. Raises grpc.RpcError."""

        def make() -> Any:
            answer = getattr(self.api, method)(request, timeout=timeout)
            return list(answer) if method == "Subscribe" else answer

        return await trio.to_thread.run_sync(make)

    async def in_thread(self, work: Callable[[], T]) -> T:
        """Do something that blocks."""
        return await trio.to_thread.run_sync(work)

    async def create(self, stream: str, **fields: Any) -> None:
        """Create a stream on the subject of its name."""
        await self.call("CreateStream", api_pb2.CreateStreamRequest(name=stream, subject=stream, **fields))

    async def publish(self, value: bytes, timeout: float = TIMEOUT) -> int:
        """Publish and return the offset. Where there are other replicas, all in sync have the message."""
        policy = "LEADER" if self.stream == "both" and self.partition.worst_problem else "ALL"
        request = api_pb2.PublishRequest(stream=self.stream, value=value, ackPolicy=policy)
        answer = await self.call("Publish", request, timeout)
        return int(answer.ack.offset)

    async def read(self) -> list[bytes]:
        """The values of all messages."""
        request = api_pb2.SubscribeRequest(
            stream=self.stream, startPosition="EARLIEST", stopPosition="STOP_LATEST"
        )
        values: list[bytes] = []

        def read() -> None:
            try:
                values.extend(
                    each.value for each in self.api.Subscribe(request, timeout=TIMEOUT) if each.value
                )
            except grpc.RpcError as error:
                if error.code() != grpc.StatusCode.RESOURCE_EXHAUSTED:  # the end
                    raise

        await trio.to_thread.run_sync(read)
        return values

    async def pause(self) -> Path:
        """Pause the stream, which closes its log; returns the directory of that. A publish resumes it."""
        directory = self.partition.replica_log.directory
        await self.call("PauseStream", api_pb2.PauseStreamRequest(name=self.stream))
        await self.partition.wait_closed()
        return directory

    async def resume(self) -> None:
        """Resume it by a subscription."""
        request = api_pb2.SubscribeRequest(stream=self.stream, resume=True, stopPosition="STOP_LATEST")
        with suppress(grpc.RpcError):  # what comes of it is for the test to find out
            await self.call("Subscribe", request)


Bring = Callable[[Scene], Any]


@dataclass(frozen=True)
class Bringer:
    """How a fault comes about: it lasts as long as `bring(scene)`.

    `says` is a part of the reason, `flags` are the server's. `small_disk`: it has a file system of its own.
    """

    bring: Bring
    says: str
    flags: dict[str, Any] = field(default_factory=dict)
    small_disk: bool = False


BRINGERS: dict[str, Bringer] = {}


def brings(
    name: str, says: str, *, small_disk: bool = False, **flags: Any
) -> Callable[[Callable[[Scene], AsyncIterator[None]]], None]:
    """Register a generator that brings about the fault of that name, and ends it behind its `yield`."""

    def register(function: Callable[[Scene], AsyncIterator[None]]) -> None:
        settings = {key.replace("_", "."): value for key, value in flags.items()}
        BRINGERS[name] = Bringer(asynccontextmanager(function), says, settings, small_disk)

    return register


@asynccontextmanager
async def scene_of(fault: Fault, directory: Path) -> AsyncIterator[Scene]:
    """A server to which a fault is about to happen."""
    bringer = BRINGERS[fault.name]
    with _environment(), trio.fail_after(6 * TIMEOUT):
        disk = Disk(directory / "disk") if bringer.small_disk else None
        try:
            async with trio.open_nursery() as nursery:
                scene = Scene(directory, nursery, bringer)
                if disk is not None:
                    scene.data_dir = disk.path / "data"
                    scene.disk = disk
                with scene.nats:
                    await scene.start()
                    await scene.create("orders")
                    assert await scene.publish(b"before") == 0
                    scene.client = await scene.in_thread(
                        partial(NatsClient, scene.nats.url, user="u", password="p", allow_reconnect=False)
                    )
                    try:
                        yield scene
                    finally:
                        await scene.in_thread(scene.client.close)
                    for each in (*scene.others, scene):
                        await each.stop()
        finally:
            if disk is not None:
                disk.close()


@contextmanager
def _environment() -> Iterator[None]:
    """Servers in this process change limits, and read keys from the environment."""
    limits = {each: resource.getrlimit(each) for each in (resource.RLIMIT_NOFILE, resource.RLIMIT_FSIZE)}
    with mock.patch.dict(os.environ, {MASTER_KEY_VARIABLE: KEY}):
        try:
            yield
        finally:
            for each, limit in limits.items():
                resource.setrlimit(each, limit)


@contextmanager
def _limited(kind: int, value: int) -> Iterator[None]:
    soft, hard = resource.getrlimit(kind)
    resource.setrlimit(kind, (value, hard))
    try:
        yield
    finally:
        resource.setrlimit(kind, (soft, hard))


async def _publish_in_vain(scene: Scene) -> None:
    try:
        await scene.publish(LARGE)
    except grpc.RpcError:
        return
    raise AssertionError("it was stored")


# -- the faults ----------------------------------------------------------------------------------------


@brings("NATS is gone", "NATS")
async def _(scene: Scene) -> AsyncIterator[None]:
    scene.nats.stop()
    await until_async(lambda: not any(each.connected for each in scene.services[ConnectionService]._to_nats))
    yield
    await trio.to_thread.run_sync(scene.nats.start)
    await until_async(lambda: all(each.ready for each in scene.services[ConnectionService]._to_nats))


@brings("NATS refuses the subscription", "NATS does not deliver 'orders'")
async def _(scene: Scene) -> AsyncIterator[None]:
    file = scene.nats.directory / "nats-server.conf"
    text = file.read_text()
    file.write_text(text.replace(ALLOWED, DENIED))
    assert scene.nats.process is not None
    scene.nats.process.send_signal(signal.SIGHUP)
    yield
    file.write_text(text)
    scene.nats.process.send_signal(signal.SIGHUP)


@brings(
    "less free than streams.disk.min.free",
    "streams.disk.min.free",
    small_disk=True,
    streams_disk_min_free=16 * MIB,
)
async def _(scene: Scene) -> AsyncIterator[None]:
    scene.disk.leave(10 * MIB)
    yield
    scene.disk.leave(40 * MIB)


@brings("the file system takes no message", "No space left on device", small_disk=True)
async def _(scene: Scene) -> AsyncIterator[None]:
    scene.disk.leave(0)
    await _publish_in_vain(scene)
    yield
    scene.disk.leave(40 * MIB)


@brings("no room to open the log", "No space left on device", small_disk=True)
async def _(scene: Scene) -> AsyncIterator[None]:
    # The journal must need no new block: the reserve would release more than that, and the log would open.
    (journal,) = (scene.data_dir / "metadata").glob("journal-*")
    number = 0
    while not 0 < journal.stat().st_size % BLOCK < BLOCK // 2:
        number += 1
        await scene.create(f"early{number}")
    scene.disk.leave(0)
    await scene.create("late")
    scene.stream = "late"
    yield
    scene.disk.leave(40 * MIB)


@brings("the master key is missing", "does not have master key", streams_encryption=True)
async def _(scene: Scene) -> AsyncIterator[None]:
    file = scene.directory / "old-keys"
    file.write_text("")
    await scene.stop()
    os.environ[MASTER_KEY_VARIABLE] = OTHER_KEY
    scene.flags["streams.encryption.old.keys.file"] = file
    await scene.start()
    yield
    file.write_text(KEY)


@brings("too many open files", "Too many open files")
async def _(scene: Scene) -> AsyncIterator[None]:
    await scene.pause()
    with _limited(resource.RLIMIT_NOFILE, STANDARD_STREAMS):
        await scene.resume()
        yield


@brings("too many open files for an idle log", "Too many open files")
async def _(scene: Scene) -> AsyncIterator[None]:
    await until_async(scene.partition.log.writer.release_descriptor)  # its descriptor is given back
    with _limited(resource.RLIMIT_NOFILE, STANDARD_STREAMS):
        await _publish_in_vain(scene)
        yield


@brings("the log cannot be opened", "cannot be opened")
async def _(scene: Scene) -> AsyncIterator[None]:
    (file,) = (await scene.pause()).glob("*.log")
    aside = file.rename(scene.directory / "aside")
    file.symlink_to(file)  # a link to itself cannot be opened, even by root
    await scene.resume()
    yield
    aside.replace(file)  # atomically, because a retry that found no segment would begin an empty log


@brings("the log is damaged as a whole", "damaged at byte")
async def _(scene: Scene) -> AsyncIterator[None]:
    (file,) = (await scene.pause()).glob("*.log")
    wrong = file.rename(file.with_name("00000000000000000500.log"))
    await scene.resume()
    yield
    wrong.rename(file)


@brings("a write fails", "File too large")
async def _(scene: Scene) -> AsyncIterator[None]:
    with _limited(resource.RLIMIT_FSIZE, 200_000):
        await _publish_in_vain(scene)
        yield


@contextmanager
def failing_disk(scene: Scene) -> Iterator[None]:
    """No file of the logs of a server can be brought to the disk."""

    def sync(descriptor: int) -> None:
        if Path(f"/proc/self/fd/{descriptor}").readlink().is_relative_to(scene.data_dir):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        os.fdatasync(descriptor)

    with (
        mock.patch("liftbridge.log.writer.sync_data", sync),
        mock.patch("liftbridge.log.files.sync_data", sync),
        # It would let C sync the file.
        mock.patch("liftbridge.log.writer.LogWriter.begin_sync", lambda log: None),
    ):
        yield


@brings("an fdatasync fails", "Input/output error")
async def _(scene: Scene) -> AsyncIterator[None]:
    with failing_disk(scene):
        await _publish_in_vain(scene)
        yield


@brings("nobody leads the partition", "nobody leads")
async def _(scene: Scene) -> AsyncIterator[None]:
    controller, stream_id = scene.services[ClusterService].controller, scene.partition.stream.stream_id
    broker = controller.state.brokers[controller.broker]
    await controller.propose(WithdrawReplicasOperation(broker.id, broker.epoch, ((stream_id, 0),), lost=True))
    yield
    change = LeaderChange(stream_id, 0, scene.partition.metadata.epoch, broker.id, ElectionMode.FORCED)
    await controller.propose(ChangeLeadersOperation((change,)))


@brings("too few replicas are in sync", "in sync")
async def _(scene: Scene) -> AsyncIterator[None]:
    other = scene.another()
    await other.start()
    await scene.create("both", replicationFactor=2, minIsr={"value": 2}, durability="standard")
    scene.stream = "both"
    await until_async(lambda: scene.partition.worst_problem is None)
    leader = (
        scene
        if scene.partition.metadata.leader == scene.services[ClusterService].controller.broker
        else other
    )
    leader.stream = "both"
    await leader.publish(b"before")
    await other.stop()
    yield
    await other.start()
    scene.others.append(other)
