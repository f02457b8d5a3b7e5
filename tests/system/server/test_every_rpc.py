"""Every RPC for each kind of client: its status, its line in the audit log, and its effect.

All clients use one server, in the order of the table in every_rpc.py.
"""

from __future__ import annotations

import secrets
from dataclasses import dataclass
from typing import Any

import grpc
import pytest
from calls import TIMEOUT, RequestQueue, create, partition_metadata, publish, until
from every_rpc import DENIED, METHODS, NO_CONNECTION, OK, ROWS, STRANGER
from harness import Server
from secured import Files

from liftbridge.proto import api_pb2 as api
from liftbridge.proto import cluster_pb2 as cluster
from liftbridge.proto import internal_pb2 as internal

READER = [f"p, {{}}, {row.resource}, {row.action}" for row in ROWS.values() if row.reads]
ALLOWED = [f"p, {{}}, {row.resource}, {row.action}" for row in ROWS.values() if row.action]
# PlanRestore checks every right that the restore would need.
ALLOWED += ["p, {}, new.in, RecordSubject", "p, {}, s.in.*, RecordSubject", "p, {}, s, SetStreamReadonly"]


@dataclass(frozen=True)
class Client:
    """A kind of client.

    Attributes:
        name: by which the audit log knows it.
        refused: the status of everything that needs a right, where the client has none at all.
        rules: what the policy allows it.
        metadata: what it sends with each call.
    """

    api: Any
    name: str = ""
    refused: grpc.StatusCode | None = None
    rules: tuple[str, ...] = ()
    metadata: tuple[tuple[str, str], ...] = ()

    def expected(self, path: str) -> grpc.StatusCode:
        """The status of a call."""
        row = ROWS[path]
        if self.refused is NO_CONNECTION or (self.refused is not None and row.action):
            return self.refused
        if any(
            each and f"p, {{}}, {row.resource}, {each}" not in self.rules for each in (row.action, row.then)
        ):
            return DENIED
        return row.status

    def call(self, path: str) -> grpc.StatusCode:
        """Call a method and return its status. The first answer is enough."""
        request, method = ROWS[path].request, METHODS[path]
        channel = self.api.channel
        if method is None:
            return greet(channel, path, request)
        data = request.SerializeToString()
        try:
            if not method.server_streaming:
                channel.unary_unary(path)(data, timeout=TIMEOUT, metadata=self.metadata)
            elif method.name in ("Work", "Consume", "ServerReflectionInfo"):
                list(channel.stream_stream(path)(iter([data]), timeout=TIMEOUT, metadata=self.metadata))
            elif method.client_streaming:
                (answer,) = channel.stream_stream(path)(iter([data]), timeout=TIMEOUT, metadata=self.metadata)
                if method.name == "PublishBatches":
                    errors = [each.error for each in api.PublishBatchResponse.FromString(answer).refusals]
                else:
                    errors = [api.PublishResponse.FromString(answer).asyncError]
                if any(error.code == api.PublishAsyncError.PERMISSION_DENIED for error in errors):
                    return DENIED
            else:
                answers = channel.unary_stream(path)(data, timeout=TIMEOUT, metadata=self.metadata)
                next(answers)
                answers.cancel()
        except grpc.RpcError as error:
            return error.code()
        return OK


def greet(channel: grpc.Channel, path: str, hello: Any) -> grpc.StatusCode:
    """Open a link as a server would that knows no secret."""
    if not hello.version:
        own = internal.PeerIdentity(
            server_id="two",
            node_id=2,
            cluster_id=secrets.token_bytes(16),
            incarnation=secrets.token_bytes(16),
        )
        hello = internal.PeerHello(version=1, own=own, wanted="one", nonce=bytes(32), window=1 << 20)
    messages = RequestQueue()
    answers = channel.stream_stream(path)(iter(messages), timeout=TIMEOUT)
    messages.put(hello.SerializeToString())
    try:
        next(answers)  # the challenge
        messages.put(b"")  # no proof
        list(answers)
    except grpc.RpcError as error:
        return error.code()
    finally:
        messages.close()
    return OK


@pytest.fixture(name="files")
def _files(tmp_path):
    files = Files(tmp_path / "files")
    rules = {
        "reader": READER,
        "allowed": ALLOWED,
        "admin": [*ALLOWED, "p, {}, s, CreateStream", "p, {}, s.in, RecordSubject"],
    }
    files.write_policy(*(rule.format(name) for name, granted in rules.items() for rule in granted))
    return files


@pytest.fixture(name="token")
def _token(files):
    return files.add_token("reader")


@pytest.fixture(name="server")
def _server(files, token, tmp_path):
    config = {
        "clustering.server.id": "one",
        "cursors.stream.partitions": 1,
        "tls.client.authz.tokens": str(files.tokens),
        "tls.client.authz.audit.allowed": "info",
        "tls.client.authz.audit.max.rate": 10_000,
        "groups.consumer.timeout": "1h",
    }
    with Server(tmp_path / "server", files.config() | config) as running:
        yield running


def state(admin: Any) -> tuple[object, ...]:
    """All that a call could change."""
    metadata = admin.FetchMetadata(api.FetchMetadataRequest(groups=["g"]), timeout=TIMEOUT)
    cursor = admin.FetchCursor(api.FetchCursorRequest(stream="s", cursorId="c"), timeout=TIMEOUT)
    status = admin.channel.unary_unary("/liftbridge.cluster.Cluster/Status")(b"", timeout=TIMEOUT)
    request = cluster.DescribeStreamsRequest(streams=["s"]).SerializeToString()
    described = admin.channel.unary_unary("/liftbridge.cluster.Cluster/DescribeStreams")(request)
    (stream,) = cluster.DescribeStreamsResponse.FromString(described).streams
    return (
        # Queues write to the cursors in the background.
        sorted(
            each.SerializeToString(deterministic=True)
            for each in metadata.streamMetadata
            if each.name != "__cursors"
        ),
        admin.channel.unary_unary("/liftbridge.queue.Queue/ListQueues")(b"", timeout=TIMEOUT),
        admin.channel.unary_unary("/liftbridge.cluster.Cluster/ListAccess")(b"", timeout=TIMEOUT),
        [each.SerializeToString() for each in metadata.groupMetadata],
        partition_metadata(admin, "s").newestOffset,
        cursor.offset,
        (list(stream.first), stream.settings.SerializeToString()),
        [broker.state for broker in cluster.StatusResponse.FromString(status).brokers],
    )


def audited(server: Server, client: Client, path: str, status: grpc.StatusCode) -> grpc.StatusCode:
    """Call a method and wait for its line in the audit log. Returns its status."""
    row = ROWS[path]
    what = "denied" if status in (DENIED, STRANGER) else "allowed"
    resource = row.resource if client.name or not path.endswith(("PublishAsync", "PublishBatches")) else "*"
    action = row.then if row.then and client.rules else row.action
    line = f"{what}: client {client.name!r}, action {action}, resource {resource!r}, peer ipv4:127.0.0.1:"
    before = len(server.lines)

    def logged(text: str) -> bool:
        return any(text in each for each in server.lines[before:])

    found = client.call(path)
    if found is status:
        until(lambda: logged(line) or logged("more in a second, not listed"), describe=lambda: line)
        if not logged(line):  # this client was denied too often in the second that has just ended
            found = client.call(path)
            until(lambda: logged(line), describe=lambda: line)
    return found


def bearer(token: str) -> dict[str, Any]:
    return {"metadata": (("authorization", f"Bearer {token}"),)}


def test_every_rpc_has_the_expected_status_for_each_client(files, token, server):
    assert set(ROWS) == set(METHODS)
    admin = files.api(server, "admin")
    create(admin, "s", "s.in")
    publish(admin, "s", b"0")
    anybody, foreign = server.api(files.anybody()), Files(files.directory / "foreign")
    foreign = foreign.credentials("allowed", files.ca)
    clients = {
        "nothing": Client(anybody, refused=STRANGER),
        "a foreign certificate": Client(server.api(foreign), refused=NO_CONNECTION),
        "a certificate without a name": Client(files.api(server, None), refused=DENIED),
        "a wrong token": Client(anybody, refused=STRANGER, **bearer("wrong")),
        "a token and may read": Client(anybody, "reader", rules=tuple(READER), **bearer(token)),
        "a certificate and may read": Client(files.api(server, "reader"), "reader", rules=tuple(READER)),
        "every right": Client(files.api(server, "allowed"), "allowed", rules=tuple(ALLOWED)),
    }
    wrong = []
    before = state(admin)
    for path, row in ROWS.items():
        for kind, client in clients.items():
            expected = client.expected(path)
            logged = row.action and expected is not NO_CONNECTION
            found = audited(server, client, path, expected) if logged else client.call(path)
            if found is not expected:
                wrong.append(f"{path}, a client with {kind}: {found}, not {expected}")
            # Reading the state takes six calls, so one comparison covers all clients without the right.
            if kind in ("a certificate and may read", "every right"):
                after = state(admin)
                if (after != before) != (row.changes and expected is OK):
                    wrong.append(f"{path} has the wrong effect, for a client with {kind} or an earlier one")
                before = after

    assert not wrong, "\n".join(wrong)
