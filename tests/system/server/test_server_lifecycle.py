"""Start, outages, errors and shutdown of a server."""

import contextlib
import errno
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from calls import TIMEOUT, NatsClient, drain, subscribe, until
from harness import Api, Nats, Server, freeze, run_command, start_command
from lonely_leader import create_uncommitted
from operating import Operator
from ports import free_port

from liftbridge.broker.connections.port import bind_advice
from liftbridge.proto import api_pb2, health_pb2

COMMAND = [sys.executable, "-m", "liftbridge.cli.main"]
SECONDS = 30


def create(api, name="orders", **fields):
    api.CreateStream(api_pb2.CreateStreamRequest(name=name, subject=f"shop.{name}", **fields), timeout=10)


def publish(api, value, stream="orders", seconds=10.0):
    return api.Publish(api_pb2.PublishRequest(stream=stream, value=value), timeout=seconds).ack.offset


def publish_again_and_again(api, value, stream="orders"):
    """Publish until it is acked: for the moments in which NATS is not back on all connections."""
    deadline = time.monotonic() + SECONDS
    while time.monotonic() < deadline:
        with contextlib.suppress(grpc.RpcError):
            return publish(api, value, stream, 1.0)
    raise AssertionError("nothing is acked any more")


def follow(api, stream="orders", position="EARLIEST", **fields):
    """A live subscription."""
    request = api_pb2.SubscribeRequest(stream=stream, startPosition=position, **fields)
    subscription = api.Subscribe(request, timeout=60)
    assert next(subscription) == api_pb2.Message()
    return subscription


def read(api, stream="orders"):
    """The values of everything in a stream, by offset."""
    values = {}
    with pytest.raises(grpc.RpcError) as error:
        for message in follow(api, stream, stopPosition="STOP_LATEST"):
            values[message.offset] = message.value
    assert error.value.code() == grpc.StatusCode.RESOURCE_EXHAUSTED, error.value
    return values


def status_of(call, *arguments, **options):
    with pytest.raises(grpc.RpcError) as error:
        result = call(*arguments, **options)
        for _ in result:
            pass
    return error.value.code(), error.value.details()


@pytest.fixture
def make(tmp_path):
    """Create servers that are stopped after the test. They must not print a traceback."""
    servers = []

    def make(name="server", config=None, **options):
        servers.append(Server(tmp_path / name, config, **options))
        return servers[-1]

    yield make
    for server in servers:
        server.close()
        assert "Traceback" not in server.log, server.log


@pytest.fixture
def nats(tmp_path):
    with Nats(tmp_path / "nats") as running:
        yield running


def on(nats):
    return {"nats.servers": [nats.url]}


def run(*arguments):
    """A command that ends by itself: status and all output."""
    done = run_command(*arguments, seconds=60)
    output = done.out + done.err
    assert "Traceback" not in output
    return done.status, output


# -- NATS comes and goes -------------------------------------------------------------------------------


def test_server_waits_for_nats_and_logs_it(make, nats):
    nats.stop()
    server = make(config=on(nats), embedded=False)
    server.spawn()
    server.wait_log("no NATS yet, trying again")
    assert server.log.count("no NATS yet") == 1
    nats.start()
    api = server.wait_up().api()
    create(api)
    assert publish(api, b"1") == 0
    assert server.stop() == 0


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_server_waiting_for_nats_can_be_stopped(make, nats, number):
    nats.stop()
    server = make(config=on(nats), embedded=False)
    server.spawn()
    server.wait_log("no NATS yet, trying again")
    assert server.stop(number) == 0
    assert "serving clients" not in server.log


def test_streams_continue_after_an_outage_of_nats(make, nats):
    server = make(config=on(nats), embedded=False).start()
    api = server.api()
    create(api)
    assert publish(api, b"before") == 0
    subscription = follow(api)
    assert next(subscription).value == b"before"
    nats.stop()
    for purpose in ("streams", "acks", "publishes"):
        server.wait_log(f"liftbridge.nats.{purpose}: lost the connection to NATS")
    request = api_pb2.PublishToSubjectRequest(subject="orders", value=b"lost")
    code, text = status_of(api.PublishToSubject, request, timeout=10)
    assert (code, text) == (grpc.StatusCode.UNKNOWN, "the server has no connection to NATS")
    assert publish(api, b"meanwhile") == 1
    assert next(subscription).value == b"meanwhile"
    nats.start()
    publish_again_and_again(api, b"after")
    assert next(subscription).value == b"after"
    assert b"lost" not in read(api).values()
    nats.stop()
    server.wait_log("lost the connection to NATS")
    assert server.stop() == 0


def test_pending_publishes_fail_when_nats_is_lost(make, nats, tmp_path):
    """Their acks cannot arrive any more, so they fail before the deadline."""
    server = make(config=on(nats), embedded=False).start()
    server.nats_url = nats.url
    # The messages of a load-balance group go through NATS.
    api, stream = server.api(), create_uncommitted(server, tmp_path / "follower", group="balanced")
    requests = [
        api_pb2.PublishRequest(stream=stream, correlationId=f"{number}", ackPolicy="ALL")
        for number in range(3)
    ]
    lost = threading.Event()

    def until_lost():
        yield from requests
        lost.wait()

    observer = NatsClient(nats.url)
    arrived = observer.subscribe(stream)
    with ThreadPoolExecutor(1) as threads:
        unary = threads.submit(status_of, api.Publish, requests[0], timeout=TIMEOUT)
        answers = api.PublishAsync(until_lost())
        for _ in range(4):
            arrived.get(timeout=TIMEOUT)
        observer.close()
        nats.stop()
        code, text = unary.result()
        errors = [next(answers) for _ in requests]
        lost.set()
    assert (code, "lost its connection to NATS" in text) == (grpc.StatusCode.DEADLINE_EXCEEDED, True)
    assert [(error.correlationId, error.asyncError.code) for error in errors] == [
        (request.correlationId, api_pb2.PublishAsyncError.INTERNAL) for request in requests
    ]
    assert list(answers) == []


def test_server_stops_while_nats_hangs(make, nats):
    server = make(config=on(nats), embedded=False).start()
    create(server.api())
    freeze(nats.process.pid)
    assert server.stop() == 0


def test_dead_embedded_nats_is_restarted(make):
    server = make().start()
    api = server.api()
    create(api)
    assert publish(api, b"before") == 0
    first = server.nats_pid
    os.kill(first, signal.SIGKILL)
    server.wait_log("the embedded NATS server was killed by SIGKILL; starting it again")
    publish_again_and_again(api, b"after")
    # NATS accepts clients before it has written the file that has its process id.
    until(lambda: server.nats_pid != first, retry_on=ValueError)
    values = list(read(api).values())
    assert values[0] == b"before"
    assert set(values[1:]) == {b"after"}
    assert server.stop() == 0


def test_missing_nats_permission_is_reported(make, tmp_path):
    deny = (
        "authorization {{ users: [{{ user: u, password: s3cr3t, "
        "permissions: {{ subscribe: {{ deny: [{}] }} }} }}] }}"
    )
    login = {"nats.user": "u", "nats.password": "s3cr3t"}
    with Nats(tmp_path / "one", deny.format('"other"')) as nats:
        server = make("one", {**on(nats), **login}, embedded=False).start()
        api = server.api()
        create(api, "secret", group="workers")  # only its messages pass through NATS
        create(api, "orders")
        nats.reload(deny.format('"shop.secret", "shop.orders"'))
        until(lambda: len(Operator(server).Status().troubled) == 2)
        for timeout in (None, 10):  # whether an ack is waited for or not
            request = api_pb2.PublishRequest(stream="secret")
            code, text = status_of(api.Publish, request, timeout=timeout)
            assert code == grpc.StatusCode.UNKNOWN
            assert "NATS does not deliver 'shop.secret'" in text
        assert publish(api, b"1") == 0
        assert server.stop() == 0
    with Nats(tmp_path / "all", deny.format('">"')) as nats:
        server = make("all", {**on(nats), **login}, embedded=False)
        server.spawn()
        assert server.wait_end() == 1
        server.wait_log(
            "liftbridge: this server cannot discover others of its cluster: NATS refuses the subscription"
        )
    assert "s3cr3t" not in server.log


# -- signals -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_shutdown_ends_subscriptions_with_unavailable(make, number):
    server = make().start()
    api = server.api()
    create(api)
    subscription = follow(api)
    assert publish(api, b"1") == 0
    assert next(subscription).value == b"1"
    assert server.stop(number) == 0
    with pytest.raises(grpc.RpcError) as error:
        next(subscription)
    assert error.value.code() == grpc.StatusCode.UNAVAILABLE
    server.wait_log("stopped")


def test_health_watcher_is_informed_of_the_shutdown(make):
    """Load balancers need the status before the call ends."""
    server = make().start()
    watch = server.api().channel.unary_stream(
        "/grpc.health.v1.Health/Watch",
        request_serializer=health_pb2.HealthCheckRequest.SerializeToString,
        response_deserializer=health_pb2.HealthCheckResponse.FromString,
    )
    calls = [
        watch(health_pb2.HealthCheckRequest(service=each), timeout=SECONDS) for each in ("", "proto.API")
    ]
    for states in calls:
        assert next(states).status == health_pb2.HealthCheckResponse.SERVING

    assert server.stop() == 0

    for states in calls:
        assert next(states).status == health_pb2.HealthCheckResponse.NOT_SERVING
        assert status_of(iter, states) == (grpc.StatusCode.UNAVAILABLE, "the server is shutting down")


def test_shutdown_keeps_acked_messages(make):
    server = make().start()
    create(server.api())
    acked, lock, enough = {}, threading.Lock(), threading.Event()

    def note(offset, value):
        with lock:
            assert offset not in acked
            acked[offset] = value
            if len(acked) >= 200:
                enough.set()

    def publish_one_by_one(name):
        api = server.api()
        with contextlib.suppress(grpc.RpcError):
            for number in range(1_000_000):
                value = b"%s-%d" % (name, number)
                note(publish(api, value), value)

    def publish_many():
        # Bounded like a real publisher's, so that acks come while requests go.
        window = threading.Semaphore(200)

        def requests():
            number = 0
            while window.acquire(timeout=10):
                yield api_pb2.PublishRequest(
                    stream="orders", value=b"async-%d" % number, correlationId=str(number), ackPolicy="ALL"
                )
                number += 1

        with contextlib.suppress(grpc.RpcError):
            for answer in server.api().PublishAsync(requests()):
                window.release()
                if answer.asyncError.ByteSize() == 0:
                    note(answer.ack.offset, b"async-" + answer.correlationId.encode())

    threads = [threading.Thread(target=publish_one_by_one, args=(b"%d" % number,)) for number in range(2)]
    threads.append(threading.Thread(target=publish_many))
    for thread in threads:
        thread.start()
    assert enough.wait(SECONDS)
    assert server.stop() == 0
    for thread in threads:
        thread.join(SECONDS)
        assert not thread.is_alive()
    server.start()
    stored = read(server.api())
    assert sorted(stored) == list(range(len(stored)))
    assert {offset: stored.get(offset) for offset in acked} == acked


def test_second_signal_ends_the_server_at_once(make):
    server = make().start()
    # Both signals are there before the server can finish what the first one asks for.
    freeze(server.pid)
    os.kill(server.pid, signal.SIGINT)
    os.kill(server.pid, signal.SIGTERM)
    os.kill(server.pid, signal.SIGCONT)
    status = server.wait_end()
    assert status in (128 + signal.SIGTERM, 128 + signal.SIGINT)
    server.wait_log("second signal: exiting immediately")


def test_sighup_without_reloadable_files_and_sigusr1_change_nothing(make):
    server = make().start()
    api = server.api()
    create(api)
    for each in (signal.SIGHUP, signal.SIGUSR1):
        os.kill(server.pid, each)
        server.wait_log(each.name)
    assert publish(api, b"1") == 0
    assert server.stop() == 0


# -- starts that must fail -----------------------------------------------------------------------------


def test_data_directory_is_locked_by_one_server(make):
    server = make().start()
    second = make("second")
    second.data_dir = server.data_dir
    second.spawn()
    assert second.wait_end() == 1
    second.wait_log(f"{server.data_dir} is in use by another server (process {server.pid})")
    create(server.api())
    server.kill()
    second.start()
    assert second.stop() == 0


@pytest.mark.parametrize(("key", "advice"), [("listen", "--port"), ("http.listen", "http.listen")])
def test_used_port_is_reported(make, key, advice):
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", free_port()))
        taken.listen()
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        server = make(config={key: address})
        server.spawn()
        assert server.wait_end() == 1
    server.wait_log(f"liftbridge: cannot listen on {address}: ")
    server.wait_log(advice)
    server.start()
    assert server.stop() == 0


@pytest.mark.parametrize(
    ("number", "advice"),
    [
        (errno.EADDRINUSE, "stop the program that uses the port, or choose another with --port"),
        (errno.EACCES, "ports below 1024 require a special privilege"),
        (errno.EADDRNOTAVAIL, "name an address that this machine has"),
        (errno.EAFNOSUPPORT, "choose another address with --port"),
    ],
)
def test_unusable_listen_address_is_reported_with_advice(number, advice):
    assert advice in bind_advice(OSError(number, os.strerror(number)), "--port")


def test_used_port_of_the_embedded_nats_is_reported(make, nats):
    server = make()
    server.nats_url = nats.url
    server.spawn()
    assert server.wait_end() == 1
    server.wait_log("Another program has that port")


@pytest.mark.parametrize(
    "config, expected",
    [
        ({"streams.sync.policy": "sometimes"}, ["streams.sync.policy", "sometimes"]),
        ({"streams.retention.max.age": "3 days"}, ["streams.retention.max.age", "3 days"]),
        ({"nonsense": {"key": 1}}, ["nonsense.key"]),
        ({"listen": "no port"}, ["listen", "no port"]),
        ({"logging.level": "loud"}, ["logging.level", "loud"]),
        ({"nats.servers": ["http://h"]}, ["nats.servers", "http://h"]),
        ({"tls.key": "/nowhere/key", "tls.cert": "/nowhere/cert"}, ["tls.cert", "/nowhere/cert"]),
        ({"nats.tls.ca": "/nowhere/ca"}, ["nats.tls.ca", "/nowhere/ca"]),
        ({"clustering.server.id": "a b"}, ["a b"]),
    ],
)
def test_invalid_setting_is_named(make, config, expected):
    server = make(config=config)
    server.spawn()
    assert server.wait_end() == 1
    server.wait_log("liftbridge: ")
    (line,) = [line for line in server.lines if line.startswith("liftbridge: ")]
    for text in expected:
        assert text in line


@pytest.mark.parametrize(
    "content, expected",
    [
        (b"a: [", "liftbridge.yaml"),
        (b"\xff\xfe\x00", "liftbridge.yaml"),
        (b"- 1\n", "liftbridge.yaml"),
        (None, "No such"),
    ],
)
def test_unreadable_configuration_file_is_named(tmp_path, content, expected):
    file = tmp_path / "liftbridge.yaml"
    if content is not None:
        file.write_bytes(content)
    status, output = run("--config", str(file))
    assert status == 1
    assert output.startswith("liftbridge: ")
    assert expected in output


@pytest.mark.parametrize(
    "arguments, status, expected",
    [
        (["--port", "many"], 1, "many"),
        (["--port"], 2, "--port needs a value"),
        (["--colour", "red"], 2, "unknown flag --colour"),
        (["sing"], 2, "there is no command 'sing'"),
        (["--data-dir", "/dev/null/x"], 1, "/dev/null/x"),
        (["dev", "--data-dir", "/dev/null/x"], 1, "/dev/null/x"),
    ],
)
def test_invalid_command_line_is_explained(arguments, status, expected):
    found, output = run(*arguments)
    assert (found, expected in output) == (status, True), output


# -- disks ---------------------------------------------------------------------------------------------


def segment(server, api, name):
    """The only segment file of a stream of one partition."""
    for directory in (server.data_dir / "streams").iterdir():
        (file,) = (directory / "0").glob("*.log")
        if b"shop." + name.encode() in file.read_bytes():
            return file
    raise AssertionError(f"no segment holds messages of {name}")


def flip(file, marker):
    """Flip one bit of the first occurrence of `marker` in a file, which has good data behind it."""
    data = bytearray(file.read_bytes())
    at = data.index(marker)
    assert len(data) - at > 1000
    data[at] ^= 1
    file.write_bytes(data)


def fill(api, *streams, **fields):
    for stream in streams:
        create(api, stream, **fields)
        for number in range(30):
            publish(api, b"%s message %d " % (stream.encode(), number) + b"x" * 100, stream)


def displace(file):
    """Give a segment file the name of another offset: something that no log can be made of."""
    data = file.read_bytes()
    target = file.with_name("00000000000000000500.log")
    file.rename(target)
    return target, data


def test_damage_found_at_start_loses_only_damaged_messages(make):
    server = make().start()
    api = server.api()
    fill(api, "bad")
    file = segment(server, api, "bad")
    server.kill()
    flip(file, b"bad message 7 ")
    api = server.start().api()
    assert re.search(
        rf"ERROR liftbridge.partition: bad/0: {file} is damaged at byte \d+, the offsets 7 to 7 are lost",
        server.log,
    )
    call = subscribe(api, "bad", startPosition="EARLIEST")
    messages, status = drain(call)
    assert [message.offset for message in messages] == list(range(7))
    assert status == grpc.StatusCode.DATA_LOSS
    assert "offsets 7 to 7" in call.details()
    assert "start any stopped server that has had a replica" in call.details()
    call = subscribe(
        api, "bad", startPosition="OFFSET", startOffset=8, stopPosition="STOP_LATEST", resume=False
    )
    messages, status = drain(call)
    assert [message.offset for message in messages] == list(range(8, 30))
    assert status == grpc.StatusCode.RESOURCE_EXHAUSTED
    assert publish(api, b"more", "bad") == 30
    assert server.stop() == 0


def test_only_the_partition_with_an_invalid_log_is_offline(make):
    server = make().start()
    api = server.api()
    fill(api, "bad", "good")
    file = segment(server, api, "bad")
    server.kill()
    file, damaged = displace(file)
    api = server.start().api()
    assert re.search(rf"ERROR liftbridge.partition: bad/0 is offline: .*{file}: damaged at byte", server.log)
    code, text = status_of(
        api.Subscribe, api_pb2.SubscribeRequest(stream="bad", startPosition="EARLIEST"), timeout=10
    )
    assert code == grpc.StatusCode.INTERNAL
    assert "offline" in text
    assert "damaged at byte" in text
    code, text = status_of(api.Publish, api_pb2.PublishRequest(stream="bad"), timeout=10)
    assert code == grpc.StatusCode.UNKNOWN
    assert text.startswith("the partition leader could not store the message: the log cannot be opened")
    code, text = status_of(
        api.FetchPartitionMetadata, api_pb2.FetchPartitionMetadataRequest(stream="bad"), timeout=10
    )
    assert code == grpc.StatusCode.FAILED_PRECONDITION
    assert len(api.FetchMetadata(api_pb2.FetchMetadataRequest(), timeout=10).streamMetadata) == 2
    assert publish(api, b"more", "good") == 30
    assert len(read(api, "good")) == 31
    assert file.read_bytes() == damaged
    api.DeleteStream(api_pb2.DeleteStreamRequest(name="bad"), timeout=10)
    create(api, "bad")
    assert publish(api, b"again", "bad") == 0
    assert server.stop() == 0


def test_an_offline_partition_leaves_its_load_balance_group(make):
    server = make().start()
    api = server.api()
    fill(api, "bad", group="g")
    file = segment(server, api, "bad")
    request = api_pb2.CreateStreamRequest(name="good", subject="shop.bad", group="g")
    api.CreateStream(request, timeout=10)
    server.kill()
    displace(file)
    api = server.start().api()
    server.wait_log("bad/0 is offline")
    for number in range(20):
        assert publish(api, b"x", "good") == number
    assert server.stop() == 0


def test_damage_found_while_reading_ends_a_subscription_with_data_loss(make):
    server = make().start()
    api = server.api()
    fill(api, "bad", "good")
    file = segment(server, api, "bad")
    assert server.stop() == 0
    flip(file, b"bad message 7 ")
    api = server.start().api()
    values = []
    with pytest.raises(grpc.RpcError) as error:
        values.extend(message.value for message in follow(api, "bad"))
    assert error.value.code() == grpc.StatusCode.DATA_LOSS
    assert len(values) == 7
    server.wait_log(str(file))
    assert len(read(api, "good")) == 30
    assert publish(api, b"more", "bad") == 30
    assert server.stop() == 0


@pytest.mark.skipif(
    not hasattr(__import__("resource"), "prlimit"), reason="only Linux limits a running process"
)
@pytest.mark.parametrize("policy", ["always", "never"])
def test_full_disk_refuses_messages_but_not_reads(make, policy):
    import resource

    server = make(config={"streams.sync.policy": policy}).start()
    api = server.api()
    fill(api, "orders")
    largest = max(file.stat().st_size for file in (server.data_dir / "streams").rglob("*.log"))
    limits = resource.prlimit(server.pid, resource.RLIMIT_FSIZE)
    resource.prlimit(server.pid, resource.RLIMIT_FSIZE, (largest + 50, limits[1]))
    for _ in range(5):
        code, text = status_of(
            api.Publish, api_pb2.PublishRequest(stream="orders", value=b"y" * 500), timeout=10
        )
        assert code == grpc.StatusCode.UNKNOWN
        assert text.startswith("the partition leader could not store the message: ")
        assert "File too large" in text
    subscription = follow(api)
    assert [next(subscription).offset for _ in range(30)] == list(range(30))
    server.wait_log("ERROR liftbridge.partition: orders/0 cannot store messages and refuses them")
    assert server.log.count("cannot store messages") == 1
    resource.prlimit(server.pid, resource.RLIMIT_FSIZE, limits)
    assert publish(api, b"room") == 30
    assert next(subscription).value == b"room"
    server.wait_log("orders/0 stores messages again; 5 batches were refused")
    assert server.stop() == 0
    assert len(read(server.start().api())) == 31
    assert server.stop() == 0


# -- the quick start -----------------------------------------------------------------------------------


def test_dev_prints_commands_that_work(tmp_path):
    environment = {key: value for key, value in os.environ.items() if not key.startswith("LIFTBRIDGE_")}
    server = subprocess.Popen(
        [*COMMAND, "dev", "--port", "0", "--nats-port", "0", "--data-dir", str(tmp_path / "data")],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        env=environment,
    )
    try:
        printed = []
        for line in server.stdout:
            printed.append(line)
            if "Ctrl-C" in line:
                break
        welcome = "".join(printed)
        assert "Traceback" not in welcome
        with grpc.insecure_channel(re.search(r"gRPC +(\S+)", welcome)[1]) as channel:
            api = Api(channel)
            api.SetCursor(api_pb2.SetCursorRequest(stream="s", cursorId="c", offset=5), timeout=SECONDS)
            fetched = api.FetchCursor(api_pb2.FetchCursorRequest(stream="s", cursorId="c"), timeout=SECONDS)
            assert fetched.offset == 5, "cursors are on"
            follow(api, "__activity").cancel()  # it exists
        after = printed.index("Try, in another terminal:\n") + 1
        commands = [shlex.split(line) for line in printed[after : after + 3]]
        created = subprocess.check_output(commands[0], text=True, timeout=SECONDS)
        assert created == "stream greetings records hello.world\n"

        # The other two start with the same program, so forks of it are enough.
        words = commands[0].index("stream")
        assert commands[0][:words] == commands[1][:words] == commands[2][:words]
        assert run(*commands[1][words:]) == (0, "")
        reader = start_command(commands[2][words:])
        with reader.stdin, reader.stdout, reader.stderr:
            try:
                assert reader.stdout.readline() == b"0\thello.world\tGood morning\n"
                reader.send_signal(signal.SIGINT)
                assert reader.wait(SECONDS) == 0
            finally:
                reader.kill()
                reader.wait()

        server.send_signal(signal.SIGINT)
        assert "Traceback" not in server.stdout.read()
        assert server.wait(SECONDS) == 0
    finally:
        server.kill()
        server.wait()
        server.stdout.close()
