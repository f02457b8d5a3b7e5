"""Clients of `chaos.py`: each is a thread that publishes, reads, sets cursors or changes streams.

Each connects through the proxies, tries the servers in turn, tolerates errors, and records in a `History`
what it has sent and received. A message is resent only with an id or a producer number, so none
may be stored twice.
"""

from __future__ import annotations

import contextlib
import json
import random
import socket
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import grpc
from calls import ack_of, envelope
from harness import Api
from servers import Servers, described

from liftbridge.client import AckPolicy, LiftbridgeError
from liftbridge.proto import api_pb2

from .history import Assignments, History
from .objects import Objects, cursor, name
from .progress import Progress
from .refusals import ack_refuses, error_refuses, status_refuses

ATTEMPT_SECONDS = 1.0
AGAIN_SECONDS = 0.05
PIECE = 200  # messages that `read_anywhere` reads at once
# What a reader is told when a server cannot give what it has acked.
LOST = (grpc.StatusCode.DATA_LOSS, grpc.StatusCode.INTERNAL, grpc.StatusCode.UNKNOWN)
# A client that has not stopped after this time is stuck. It exceeds the deadline of every call.
STUCK_SECONDS = 60.0
# Metadata waits for a leader for so long, and more when that one is lost.
CHANGE_SECONDS = 8.0


@dataclass
class Scene:
    """What the clients of a round share.

    Attributes:
        stream: its name, which is its subject as well.
        seed: for the random generator of each client.
        pause: seconds between two messages of a producer.
        size: bytes that a value of `produce_all` has at least.
        history: of the stream.
        progress: when the clients of `probes.py` have succeeded.
        cursors, names: what was done to cursors, and to streams that come and go.
        assignments: which member of a group has read the stream.
        copies: how many messages that leaders had stored directly were seen on NATS.
        shared: how many messages were read from a second stream on the subject.
        counts: further figures for the summary.
        over: set to stop the clients; `stuck` counts those that did not stop.
    """

    network: Servers
    stream: str
    seed: int
    pause: float
    size: int = 0
    history: History = field(default_factory=History)
    progress: Progress = field(default_factory=Progress)
    cursors: Objects = field(default_factory=lambda: Objects("cursor", -1, cursor))
    names: Objects = field(default_factory=lambda: Objects("name", False, name))
    assignments: Assignments = field(default_factory=Assignments)
    over: threading.Event = field(default_factory=threading.Event)
    counts: Counter[str] = field(default_factory=Counter)
    copies: int = 0
    shared: int = 0
    stuck: int = 0
    _calls: set[grpc.Call] = field(default_factory=set)

    @property
    def again(self) -> float:
        """The delay before a retry, in seconds."""
        return max(self.pause, AGAIN_SECONDS)

    def value(self, who: str, count: int) -> bytes:
        """Return the unique value of a producer's message with this number."""
        word = f"{who}-{count} "
        return (word * (self.size // len(word) + 1))[:-1].encode()

    def chance(self, who: str) -> random.Random:
        """Return a separate random generator for one client."""
        return random.Random(f"{self.seed} {who}")

    @contextlib.contextmanager
    def cancelling(self, call: grpc.Call) -> Iterator[None]:
        """Have `end` cancel a call without a deadline, which the block waits for."""
        self._calls.add(call)
        if self.over.is_set():
            call.cancel()
        try:
            yield
        finally:
            self._calls.discard(call)

    def end(self) -> None:
        """Tell the clients to end."""
        self.over.set()
        for call in self._calls.copy():
            call.cancel()


Client = Callable[[Scene, str], None]


def note_refusal(scene: Scene, value: bytes, call: grpc.Call) -> None:
    """Record a failed `Publish` call if it has promised that the message is not stored."""
    trailers = dict(call.trailing_metadata() or ())
    if status_refuses(call.code().name, trailers):
        scene.history.refuses(value, f"{call.code().name} {trailers}: {call.details()}")


def _publish(scene: Scene, api: Api, request: Any) -> Any:
    """Publish a message and return its ack. Raises grpc.RpcError."""
    scene.history.sends(request.value)
    try:
        return api.Publish(request, timeout=ATTEMPT_SECONDS).ack
    except grpc.RpcError as error:
        note_refusal(scene, request.value, error)
        raise


def produce_all(scene: Scene, who: str) -> None:
    """Publish through gRPC, with policy `ALL`."""
    _produce(scene, who, api_pb2.ALL)


def produce_leader(scene: Scene, who: str) -> None:
    """Publish through gRPC, with policy `LEADER`."""
    _produce(scene, who, api_pb2.LEADER)


def _produce(scene: Scene, who: str, policy: int) -> None:
    chance, count = scene.chance(who), 0
    while not scene.over.wait(scene.again):
        server = chance.choice(scene.network.all)
        if server.process is None:
            continue
        with scene.network.client(server) as api, contextlib.suppress(grpc.RpcError):
            while not scene.over.wait(scene.pause) and chance.random() > 0.01:
                count += 1
                value = scene.value(who, count)
                # With a key of its own, compaction keeps each message.
                request = api_pb2.PublishRequest(
                    stream=scene.stream, key=f"{who}-{count}".encode(), value=value, ackPolicy=policy
                )
                ack = _publish(scene, api, request)
                scene.history.acks(value, ack.offset)


def produce_nats(scene: Scene, who: str) -> None:
    """Publish envelopes through NATS, several at a time, with policy `ALL`."""
    chance, count = scene.chance(who), 0
    while not scene.over.wait(scene.again):
        with contextlib.suppress(OSError), NatsSocket(scene.network.nats_port, f"chaos.acks.{who}") as client:
            while not scene.over.wait(scene.pause):
                sent = set()
                for _ in range(chance.randint(1, 5)):
                    count += 1
                    value = f"{who}-{count}".encode()
                    sent.add(value)
                    scene.history.sends(value)
                    message = api_pb2.Message(
                        offset=-1,
                        value=value,
                        headers={"n": b"%d" % count},
                        ackInbox=client.inbox,
                        correlationId=value.decode(),
                        ackPolicy=api_pb2.ALL,
                    )
                    client.publish(scene.stream, envelope(message))
                while sent:
                    ack = ack_of(client.receive())
                    if ack.stream != scene.stream:
                        continue  # that of `share_subject`
                    sent.discard(ack.correlationId.encode())
                    if ack.ackError == api_pb2.Ack.OK:
                        scene.history.acks(ack.correlationId.encode(), ack.offset)
                    elif ack_refuses(ack):
                        scene.history.refuses(ack.correlationId.encode(), f"{ack.reasonCode}: {ack.reason}")


def produce_numbered(scene: Scene, who: str, suffix: Callable[[int], bytes] = lambda _: b"") -> None:
    """Publish through the Python client's pipelined publisher, which numbers and resends its messages.

    An outage can outlast the client's retries, so a message that fails is counted and is not a finding.
    """
    chance, count = scene.chance(who), 0
    while not scene.over.wait(scene.again):
        with (
            contextlib.suppress(LiftbridgeError),
            scene.network.connect() as client,
            client.publisher(scene.stream, ack_policy=AckPolicy.ALL) as publisher,
        ):
            while not scene.over.wait(20 * scene.pause):
                futures, acks = {}, []
                for size in chance.choices((1, 1, 2, 5), k=chance.randint(1, 4)):
                    values = [scene.value(who, n) + suffix(n) for n in range(count + 1, count + 1 + size)]
                    count += size
                    for value in values:
                        scene.history.sends(value)
                    futures.update(zip(values, publisher.send_batch(values), strict=True))
                    time.sleep(chance.uniform(0, scene.pause))
                for value, future in futures.items():
                    try:
                        acks.append((value, future.result().offset))
                    except LiftbridgeError as error:  # noqa: PERF203
                        if error_refuses(error):
                            scene.history.refuses(value, repr(error))
                scene.history.acks_in_order(acks)
                scene.counts["acked with numbers"] += len(acks)
                scene.counts["failed with numbers"] += len(futures) - len(acks)


def produce_with_ids(scene: Scene, who: str) -> None:
    """Publish plain NATS messages one at a time, and resend each with its `Nats-Msg-Id` until it is acked."""
    count, value = 0, None
    while not scene.over.wait(scene.again):
        with contextlib.suppress(OSError), NatsSocket(scene.network.nats_port, f"acks.{who}.*") as client:
            while not scene.over.wait(3 * scene.pause):
                if value is None:
                    count += 1
                    value = scene.value(who, count)
                    scene.history.sends(value)
                ack = json.loads(client.request(scene.stream, value, message_id=value))
                if "error" not in ack:
                    scene.history.acks(value, ack["seq"] - 1)
                    scene.counts["acked with ids"] += 1
                    scene.counts["duplicates recognized by id"] += ack.get("duplicate", False)
                    value = None


def read_leader(scene: Scene, who: str) -> None:
    """Read from the leader, and resume after each error."""
    _read(scene, who, replica=False)


def read_replica(scene: Scene, who: str) -> None:
    """Read from any replica, and resume after each error."""
    _read(scene, who, replica=True)


def _read(scene: Scene, who: str, *, replica: bool) -> None:
    chance, newest = scene.chance(who), 0
    while not scene.over.wait(scene.again):
        server = chance.choice(scene.network.all)
        if server.process is None:
            continue
        # Sometimes reread earlier messages, which must not have changed.
        offset = newest if chance.random() < 0.8 else chance.randint(0, newest)
        request = api_pb2.SubscribeRequest(
            stream=scene.stream, startPosition=api_pb2.OFFSET, startOffset=offset, readISRReplica=replica
        )
        with scene.network.client(server) as api, contextlib.suppress(grpc.RpcError):
            call = api.Subscribe(request, timeout=chance.uniform(0.5, 5))
            next(call)  # the handshake
            for message in call:
                scene.history.reads(offset, message)
                offset = message.offset + 1
                newest = max(newest, offset)


def read_anywhere(scene: Scene, who: str) -> None:
    """Read random ranges from any replica. Faults may delay a read, but no message may be missing."""
    chance = scene.chance(who)
    while not scene.over.wait(scene.again):
        server, newest = chance.choice(scene.network.all), scene.history.newest
        if server.process is None or newest < 0:
            continue
        offset = chance.randint(0, newest)
        try:
            with scene.network.client(server) as api:
                for message in piece(api, scene.stream, offset, min(newest, offset + PIECE)):
                    scene.history.reads(offset, message)
                    offset = message.offset + 1
        except grpc.RpcError as error:
            if error.code() in LOST:
                scene.history.fails(
                    f"{server.server_id} does not give {scene.stream} {offset}: {error.details()}"
                )


def piece(api: Api, stream: str, first: int, last: int, seconds: float = 10.0) -> Iterator[Any]:
    """Return a range of messages that the replica must have. Raises grpc.RpcError."""
    request = api_pb2.SubscribeRequest(
        stream=stream,
        startPosition=api_pb2.OFFSET,
        startOffset=first,
        readISRReplica=True,
        stopPosition=api_pb2.STOP_OFFSET,
        stopOffset=last,
    )
    # The metadata keeps a replica that is not in sync from passing off the leader's messages as its own.
    call = api.Subscribe(request, timeout=seconds, metadata=[("liftbridge-forwarded", "")])
    try:
        next(call)  # the handshake
        while first <= last:
            message = next(call)
            yield message
            first = message.offset + 1
    finally:
        call.cancel()


def produce_expected(scene: Scene, who: str) -> None:
    """Publish with expected offsets, to a stream that requires them."""
    chance, count, offset = scene.chance(who), 0, 0
    while not scene.over.wait(scene.again):
        server = chance.choice(scene.network.all)
        if server.process is None:
            continue
        with scene.network.client(server) as api, contextlib.suppress(grpc.RpcError):
            offset = described(api, scene.stream).newestOffset + 1
            while not scene.over.wait(scene.pause):
                count += 1
                value = f"{who}-{count}".encode()
                request = api_pb2.PublishRequest(
                    stream=scene.stream, value=value, ackPolicy=api_pb2.ALL, expectedOffset=offset
                )
                ack = _publish(scene, api, request)
                scene.history.acks(value, ack.offset, expected=offset)
                offset += 1


def use_cursors(scene: Scene, who: str) -> None:
    """Set and fetch a cursor that others use as well."""
    chance = scene.chance(who)
    while not scene.over.wait(scene.again):
        with contextlib.suppress(grpc.RpcError), _leader(scene, chance, "__cursors") as api:
            while not scene.over.wait(10 * scene.pause):
                number = chance.getrandbits(62)  # unique among the clients
                action = None if chance.random() < 0.5 else number
                which, operation = scene.cursors.begins(action)
                fields = {"stream": scene.stream, "cursorId": which}
                try:
                    if action is None:
                        answer = api.FetchCursor(
                            api_pb2.FetchCursorRequest(**fields), timeout=ATTEMPT_SECONDS
                        ).offset
                    else:
                        api.SetCursor(
                            api_pb2.SetCursorRequest(**fields, offset=number), timeout=ATTEMPT_SECONDS
                        )
                        answer = None
                except grpc.RpcError:
                    if action is None:
                        scene.cursors.fails(which, operation)
                    raise
                scene.cursors.ends(operation, answer)


@contextlib.contextmanager
def _leader(scene: Scene, chance: random.Random, stream: str) -> Iterator[Api]:
    """Return stubs for the reported leader of a stream. Raises grpc.RpcError."""
    with scene.network.client(chance.choice(scene.network.all)) as api:
        leader = described(api, stream).leader
    server = scene.network.named(leader) if leader else chance.choice(scene.network.all)
    with scene.network.client(server) as api:
        yield api


ANSWERS = {
    grpc.StatusCode.ALREADY_EXISTS: "exists",
    grpc.StatusCode.NOT_FOUND: "missing",
}


def change_streams(scene: Scene, who: str) -> None:
    """Create, change and delete a stream that others create, change and delete as well."""
    chance = scene.chance(who)
    while not scene.over.wait(10 * scene.pause):
        with scene.network.client(chance.choice(scene.network.all)) as api:
            action = chance.choice(["create", "create", "delete", "pause", "make readonly"])
            which, operation = scene.names.begins(action)
            stream = f"{scene.stream}.{which}"
            try:
                if action == "create":
                    request = api_pb2.CreateStreamRequest(name=stream, subject=stream, replicationFactor=2)
                    api.CreateStream(request, timeout=CHANGE_SECONDS)
                elif action == "delete":
                    api.DeleteStream(api_pb2.DeleteStreamRequest(name=stream), timeout=CHANGE_SECONDS)
                elif action == "pause":
                    api.PauseStream(api_pb2.PauseStreamRequest(name=stream), timeout=CHANGE_SECONDS)
                else:
                    request = api_pb2.SetStreamReadonlyRequest(name=stream, readonly=True)
                    api.SetStreamReadonly(request, timeout=CHANGE_SECONDS)
            except grpc.RpcError as error:
                if error.code() in ANSWERS:
                    scene.names.ends(operation, ANSWERS[error.code()])
            else:
                scene.names.ends(operation, "done")


def share_subject(scene: Scene, who: str) -> None:
    """Record the subject in a second stream now and then, which must store no message twice. Meanwhile,
    leaders store nothing directly."""
    chance, number = scene.chance(who), 0
    while not scene.over.wait(chance.uniform(2, 15)):
        number += 1
        stream = f"{scene.stream}-shared{number}"
        with contextlib.suppress(grpc.RpcError), _leader(scene, chance, scene.stream) as api:
            request = api_pb2.CreateStreamRequest(name=stream, subject=scene.stream, replicationFactor=2)
            api.CreateStream(request, timeout=CHANGE_SECONDS)
            scene.over.wait(chance.uniform(0.2, 3))
            with _leader(scene, chance, stream) as leader:
                newest = described(leader, stream).highWatermark
                values = [each.value for each in piece(leader, stream, 0, newest)] if newest >= 0 else []
            scene.shared += len(values)
            if len(set(values)) != len(values):
                scene.history.fails(f"{stream} has messages twice that were sent once")
        while not _delete(scene, chance, stream) and not scene.over.wait(scene.again):
            pass


def _delete(scene: Scene, chance: random.Random, stream: str) -> bool:
    """Try to delete a stream; whether it is gone."""
    try:
        with scene.network.client(chance.choice(scene.network.all)) as api:
            api.DeleteStream(api_pb2.DeleteStreamRequest(name=stream), timeout=CHANGE_SECONDS)
    except grpc.RpcError as error:
        return error.code() == grpc.StatusCode.NOT_FOUND
    return True


def count_copies(scene: Scene, who: str) -> None:
    """Count the messages on the subject that leaders have stored directly."""
    while not scene.over.wait(scene.again):
        with contextlib.suppress(OSError), NatsSocket(scene.network.nats_port, scene.stream) as client:
            while not scene.over.is_set():
                scene.copies += bool(api_pb2.Message.FromString(client.receive()[8:]).copyOf)


def take_part(scene: Scene, who: str) -> None:
    """Read the stream as a member of a group, whenever its partition is assigned."""
    chance, newest = scene.chance(who), 0
    group, member = f"{scene.stream}-group", {"groupId": f"{scene.stream}-group", "consumerId": who}
    while not scene.over.wait(5 * scene.pause):  # a member without a partition polls all the time
        with (
            contextlib.suppress(grpc.RpcError),
            scene.network.client(chance.choice(scene.network.all)) as api,
        ):
            found = api.FetchMetadata(
                api_pb2.FetchMetadataRequest(groups=[group]), timeout=ATTEMPT_SECONDS
            ).groupMetadata[0]
            if found.coordinator and chance.random() < 0.05:
                api.LeaveConsumerGroup(api_pb2.LeaveConsumerGroupRequest(**member), timeout=ATTEMPT_SECONDS)
                continue
            if not found.coordinator or chance.random() < 0.2:
                # A current member cannot join again, and a silent one has been removed.
                request = api_pb2.JoinConsumerGroupRequest(**member, streams=[scene.stream])
                api.JoinConsumerGroup(request, timeout=ATTEMPT_SECONDS)
                continue
            with scene.network.client(scene.network.named(found.coordinator)) as coordinator:
                request = api_pb2.FetchConsumerGroupAssignmentsRequest(**member, epoch=found.epoch)
                turn = coordinator.FetchConsumerGroupAssignments(request, timeout=ATTEMPT_SECONDS)
            if not any(each.partitions for each in turn.assignments):
                continue
            request = api_pb2.SubscribeRequest(
                stream=scene.stream,
                startPosition=api_pb2.OFFSET,
                startOffset=newest,
                consumer=api_pb2.Consumer(groupId=group, groupEpoch=turn.epoch, consumerId=who),
            )
            with _leader(scene, chance, scene.stream) as leader:
                call = leader.Subscribe(request, timeout=chance.uniform(0.5, 2))
                next(call)  # the handshake
                for message in call:
                    scene.assignments.serves(turn.epoch, message.partition, who)
                    scene.history.reads(newest, message)
                    newest = message.offset + 1


PRODUCERS_AND_READERS: Sequence[Client] = (
    produce_all,
    produce_all,
    produce_leader,
    produce_nats,
    read_leader,
    read_replica,
    use_cursors,
    use_cursors,
    change_streams,
    change_streams,
    share_subject,
    count_copies,
    take_part,
    take_part,
)
WITH_EXPECTED_OFFSETS: Sequence[Client] = (produce_expected, produce_expected, read_leader)
WITH_RESENDS: Sequence[Client] = (produce_numbered, produce_with_ids, produce_with_ids)


@contextlib.contextmanager
def at_work(scene: Scene, clients: Sequence[Client]) -> Iterator[None]:
    """Run the clients during the block. `scene.stuck` counts those that fail to stop.

    All that they do has a deadline. But once in thousands of calls grpcio 1.86 never ends one, whatever its
    deadline: the thread that waits for it would hold up the run for ever.
    """
    threads = [
        threading.Thread(target=client, args=(scene, f"{client.__name__.lstrip('_')}{number}"), daemon=True)
        for number, client in enumerate(clients)
    ]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        scene.end()
        latest = time.monotonic() + STUCK_SECONDS
        for thread in threads:
            thread.join(max(0.0, latest - time.monotonic()))
            scene.stuck += thread.is_alive()


class NatsSocket:
    """A NATS client on a plain socket, without hidden retries.

    Whatever takes longer than `ATTEMPT_SECONDS` is a TimeoutError, which is an OSError like all that happens
    to connections.
    """

    def __init__(self, port: int, inbox: str) -> None:
        self.inbox = inbox
        self._socket = socket.create_connection(("127.0.0.1", port), timeout=ATTEMPT_SECONDS)
        self._file = self._socket.makefile("rb")

    def __enter__(self) -> NatsSocket:
        try:
            self._line()  # INFO
            self._socket.sendall(b'CONNECT {"verbose":false,"headers":true}\r\n')
            self._socket.sendall(b"SUB %s 1\r\n" % self.inbox.encode())
        except OSError:
            self.__exit__()
            raise
        return self

    def __exit__(self, *args: object) -> None:
        self._file.close()
        self._socket.close()

    def publish(self, subject: str, payload: bytes) -> None:
        """Send a message."""
        self._socket.sendall(b"PUB %s %d\r\n%s\r\n" % (subject.encode(), len(payload), payload))

    def request(self, subject: str, payload: bytes, message_id: bytes) -> bytes:
        """Send a message with an id, and return a response to that id. The inbox must end with `*`."""
        reply = self.inbox.encode().replace(b"*", message_id)
        headers = b"NATS/1.0\r\nNats-Msg-Id: %s\r\n\r\n" % message_id
        line = b"HPUB %s %s %d %d" % (subject.encode(), reply, len(headers), len(headers + payload))
        self._socket.sendall(b"%s\r\n%s%s\r\n" % (line, headers, payload))
        while (response := self._message())[0] != reply:
            pass  # a late response to an earlier message
        return response[1]

    def receive(self) -> bytes:
        """The next message that arrives in the inbox."""
        return self._message()[1]

    def _message(self) -> tuple[bytes, bytes]:
        """Return the subject and payload of the next message."""
        while not (line := self._line()).startswith((b"MSG ", b"HMSG ")):
            if line.startswith(b"PING"):
                self._socket.sendall(b"PONG\r\n")
        fields = line.split()
        size = int(fields[-1]) + 2
        if len(data := self._file.read(size)) < size:
            raise ConnectionResetError("NATS has closed the connection")
        return fields[1], data[int(fields[-2]) if fields[0] == b"HMSG" else 0 : -2]

    def _line(self) -> bytes:
        line = self._file.readline()
        if not line.endswith(b"\n"):
            raise ConnectionResetError("NATS has closed the connection")
        return line
