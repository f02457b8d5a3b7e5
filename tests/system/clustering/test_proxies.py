"""A cluster behind real nginx and HAProxy: with the configurations of docs/operations/proxies.md, and with
their defaults."""

import contextlib
import itertools
import re

import anyio
import grpc
import pytest
from calls import (
    TIMEOUT,
    RequestQueue,
    create,
    fresh,
    partition_metadata,
    publish,
    publish_many,
    refused,
    until,
)
from harness import Api, Server, run_command
from ports import free_port
from proxies import HAPROXY, NGINX, TCP, documented, fix_ports, running
from rounds import soak
from secured import Files
from servers import NO_FAILOVER, Servers, metadata

import liftbridge.client as lc
from liftbridge.client._connections.connection import open_connection
from liftbridge.client.sync import connect
from liftbridge.proto import api_pb2, queue_pb2
from liftbridge.protocol.grpc_messages import message_frame

LINE = b"x" * 10_000
COUNT = 600  # nearly six times the default limit of nginx for a call; the client warns after three breaks
FEW = 200  # nearly twice that limit
BACKLOG = 200  # of five lines each, which is more than the windows of a subscription
CALLS = soak(30, 100)  # beside a subscription that nobody reads


@pytest.fixture(name="port", scope="module")
def _port():
    return free_port()


@pytest.fixture(name="servers", scope="module")
def _servers(tmp_path_factory, port):
    """Clients that have dialled the proxy learn no other address."""
    config = {**NO_FAILOVER, "cursors.stream.partitions": 1, "external.addresses": f"*=127.0.0.1:{port}"}
    servers = Servers(tmp_path_factory.mktemp("proxies"), 3, config)
    fix_ports(servers.all)
    with servers:
        yield servers


@pytest.fixture(name="backlog", scope="module")
def _backlog(servers):
    stream = create(servers.any_api())
    publish_many(servers.any_api(), stream, [LINE * 5] * BACKLOG)
    return stream


@pytest.fixture(name="proxy")
def _proxy(servers, port, tmp_path):
    """Starts a proxy with a configuration, and returns its address."""
    with contextlib.ExitStack() as stack:
        yield lambda config: stack.enter_context(running(config, port, servers.all, tmp_path / "proxy"))


def with_defaults(heading, *more):
    """A documented configuration without the lines that raise limits."""
    config = documented(heading)[0].replace(" max-reuse 0", "")
    config = re.sub(r".*(client_max_body_size|_timeout|keepalive_requests) .*\n", "", config)
    return config.replace("location / {", " ".join([*more, "location / {"]))


def stored(servers, stream):
    return partition_metadata(servers.any_api(), stream).newestOffset + 1


def publish_lines(address, stream, *options, count=COUNT):
    arguments = "publish", "--server", address, "--stream", stream, *options
    return run_command(*arguments, stdin=(LINE + b"\n") * count)


@pytest.mark.soak
@pytest.mark.parametrize("heading", [TCP, HAPROXY, NGINX])
def test_documented_configuration(servers, proxy, backlog, heading):
    address = proxy(documented(heading)[0])
    stream = create(servers.any_api())
    done = publish_lines(address, stream, "--ack", "none", count=FEW)
    assert (done.status, done.err) == (0, "")
    until(lambda: stored(servers, stream) == FEW)
    with grpc.insecure_channel(address) as channel:
        api = Api(channel)
        assert {f"{each.host}:{each.port}" for each in metadata(api).brokers} == {address}
        # A subscription that nobody reads delays no other call on its connection.
        request = api_pb2.SubscribeRequest(stream=backlog, startPosition=api_pb2.EARLIEST)
        unread = api.Subscribe(request, timeout=TIMEOUT)
        next(unread)
        for _ in range(CALLS):
            publish(api, stream)
        assert [each.offset for each in itertools.islice(unread, BACKLOG)] == list(range(BACKLOG))
        unread.cancel()
        with pytest.raises(grpc.RpcError) as raised:
            publish(api, "missing")
        assert ("liftbridge-reason", "STREAM_NOT_FOUND") in raised.value.trailing_metadata()
        # The status also arrives if the client has not finished sending.
        requests = RequestQueue()
        requests.put(
            queue_pb2.WorkRequest(sequence=1, open={"stream": "missing", "group": "g", "worker": "w"})
        )
        work = channel.stream_stream("/liftbridge.queue.Queue/Work", queue_pb2.WorkRequest.SerializeToString)
        with refused(grpc.StatusCode.NOT_FOUND), contextlib.closing(requests):
            next(work(iter(requests), timeout=TIMEOUT))


def test_nginx_with_tls_and_a_token(tmp_path):
    files = Files(tmp_path / "files")
    rules = [f"p, ann, s, {action}" for action in ("CreateStream", "RecordSubject", "Publish")]
    files.write_policy("p, ann, *, FetchMetadata", *rules)
    token = files.add_token("ann")
    server = Server(tmp_path / "server", files.config() | {"tls.client.authz.tokens": str(files.tokens)})
    fix_ports([server])
    config, tls = documented(NGINX)
    tls = tls.replace("/etc/nginx/tls", str(files.directory)).replace("logs.example.org", "localhost")
    config = config.replace("listen 9292 http2;", tls).replace("grpc://", "grpcs://")
    with server, running(config, free_port(), [server], tmp_path / "proxy") as address:
        context = lc.tls_context(ca=files.directory / "ca.pem")
        with connect(address, tls=context, token=token) as client:
            client.create_stream("s")
            assert client.publish("s", b"one").offset == 0
        with pytest.raises(lc.UnauthenticatedError), connect(address, tls=context) as client:
            client.publish("s", b"two")


def test_size_limit_of_nginx_is_overcome_or_named(servers, proxy, tmp_path):
    address = proxy(with_defaults(NGINX))
    acked, unacked = create(servers.any_api()), create(servers.any_api())
    done = publish_lines(address, acked)
    assert done.status == 0
    assert "client_max_body_size" in done.err
    assert stored(servers, acked) == COUNT

    done = publish_lines(address, unacked, "--ack", "none", count=FEW)
    assert done.status == 1
    assert "client_max_body_size" in done.err
    lost = int(re.search(rf"up to (\d+) of {FEW} messages are lost", done.err)[1])
    until(lambda: stored(servers, unacked) >= FEW - lost)

    with connect(address) as client, pytest.raises(lc.MessageTooLargeError, match="client_max_body_size"):
        client.publish(acked, bytes(2 << 20))

    def restored():
        backup = str(tmp_path / "backup")
        assert run_command("backup", acked, "-o", backup, "--server", address).status == 0
        return run_command("restore", backup, "--stream", acked, "--as", fresh(), "--server", address)

    assert restored().status == 0
    publish(servers.any_api(), acked, bytes(1_040_000))  # its request also has earlier messages
    done = restored()
    assert done.status == 1
    assert "client_max_body_size" in done.err


def test_calls_continue_after_the_idle_timeout_of_nginx(servers, proxy, tmp_path, caplog):
    address = proxy(with_defaults(NGINX, "grpc_read_timeout 3s;", "client_body_timeout 3s;"))
    stream = create(servers.any_api())
    log = tmp_path / "proxy" / "proxy.log"
    with (
        connect(address) as client,
        client.subscribe(stream) as messages,
        client.publisher(stream) as acked,
        client.publisher(stream, ack_policy=lc.AckPolicy.NONE) as unacked,
    ):
        acked.send(b"first").result()
        unacked.send(b"second")
        assert [next(messages).value for _ in range(2)] == [b"first", b"second"]
        until(lambda: unacked.maybe_lost == 1 and re.search("timed out.*Subscribe", log.read_text()))
        acked.send(b"third").result()
        assert next(messages).value == b"third"
    (warning,) = [message for message in caplog.messages if "may be lost" in message]
    assert "grpc_read_timeout" in warning


@pytest.mark.soak
def test_unread_subscription_blocks_nothing_behind_haproxy(servers, proxy, backlog):
    stream = create(servers.any_api())
    with connect(proxy(with_defaults(HAPROXY)), options=lc.Options(stream_window=1 << 16)) as client:
        with client.subscribe(backlog, start="earliest") as unread, client.subscribe(stream) as results:
            for number in range(CALLS):
                assert client.publish(stream, b"result").offset == next(results).offset == number
            assert next(unread).offset == 0


def test_refused_calls_do_not_use_up_a_connection_to_haproxy(servers, proxy):
    address = proxy(documented(HAPROXY)[0])
    request = queue_pb2.WorkRequest(sequence=1, open={"stream": "missing", "group": "g", "worker": "w"})

    async def scenario():
        connection = await open_connection(address, None, lc.Options())
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(connection.run)
            await connection.ready()
            for _ in range(110):  # HAProxy allows 100 at a time
                with await connection.call("/liftbridge.queue.Queue/Work") as call:
                    await call.send(message_frame(request.SerializeToString()))
                    with pytest.raises(lc.NotFoundError):
                        await call.receive()
            connection.close("done")

    anyio.run(scenario)
