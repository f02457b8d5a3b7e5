"""Metrics and health of a real server, over HTTP."""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import re
import signal
import socket
import ssl
from pathlib import Path

import pytest
from calls import TIMEOUT, create, publish, subscribe, take, until
from harness import Nats, Server, freeze
from prometheus_client.parser import text_string_to_metric_families
from secured import Files

from liftbridge.proto import api_pb2

DOCS = Path(__file__).parents[3] / "docs"


def endpoint(server: Server) -> tuple[str, int]:
    server.wait_log("metrics and health at")
    found = re.findall(r"metrics and health at http://(\S+):(\d+)", server.log)[-1]
    return found[0], int(found[1])


def ask(server: Server, path: str, method: str = "GET") -> tuple[int, dict[str, str], bytes]:
    connection = http.client.HTTPConnection(*endpoint(server), timeout=TIMEOUT)
    try:
        connection.request(method, path)
        response = connection.getresponse()
        return response.status, {name.lower(): text for name, text in response.getheaders()}, response.read()
    finally:
        connection.close()


def test_metrics_and_reasons_require_a_token_with_authorization(tmp_path):
    files = Files(tmp_path / "files")
    files.write_policy("p, prometheus, *, Status")
    watcher, other = files.add_token("prometheus"), files.add_token("other")
    config = files.config() | {
        "tls.client.authz.tokens": str(files.tokens),
        "http.listen": "127.0.0.1:0",
        "http.authz.enabled": True,
    }
    context = ssl.create_default_context()
    files.ca.configure_trust(context)

    def get(path: str, token: str | None = None) -> tuple[int, bytes]:
        port = int(re.findall(r"metrics and health at https://127\.0\.0\.1:(\d+)", server.log)[-1])
        connection = http.client.HTTPSConnection("127.0.0.1", port, timeout=TIMEOUT, context=context)
        with contextlib.closing(connection):
            connection.request("GET", path, headers={"Authorization": f"Bearer {token}"} if token else {})
            response = connection.getresponse()
            return response.status, response.read()

    with Server(tmp_path / "server", config) as server:
        assert get("/healthz") == (200, b"alive\n")
        assert get("/readyz") == (200, b'{"ready": true}\n')
        assert json.loads(get("/readyz", watcher)[1]) == {"ready": True, "reasons": [], "problems": []}
        assert b"liftbridge_ready 1" in get("/metrics", watcher)[1]
        for path in ("/metrics", "/readyz"):
            assert [get(path, token)[0] for token in (other, "wrong")] == [403, 401]
        assert get("/metrics")[0] == 401
        server.wait_log("denied: client 'other', action Status, resource '*', peer ipv4:127.0.0.1:")
        # It shows the certificate that the gRPC server has accepted.
        files.issue_server()
        before = len(server.log)
        os.kill(server.pid, signal.SIGHUP)
        until(lambda: "rules; " in server.log[before:])
        assert get("/healthz")[0] == 200


def metrics(server: Server) -> dict[str, float]:
    """Each sample by its name and labels."""
    status, headers, body = ask(server, "/metrics")
    assert status == 200
    assert headers["content-type"] == "text/plain; version=0.0.4; charset=utf-8"
    found = {}
    for family in text_string_to_metric_families(body.decode()):
        for sample in family.samples:
            labels = ",".join(f"{name}={text}" for name, text in sorted(sample.labels.items()))
            name = f"{sample.name}{{{labels}}}"
            assert name not in found
            found[name] = sample.value
    return found


@pytest.fixture
def settings():
    return {}


@pytest.fixture
def server(tmp_path, settings):
    with Server(tmp_path / "server", {"http.listen": "127.0.0.1:0", **settings}) as running:
        yield running
        assert "Traceback" not in running.log


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    """One server for the tests that count nothing."""
    with Server(tmp_path_factory.mktemp("shared"), {"http.listen": "127.0.0.1:0"}) as running:
        yield running
        assert "Traceback" not in running.log


def test_partitions_are_counted(server):
    api = server.api()
    create(api, "orders", partitions=2)
    for number in range(3):
        publish(api, "orders", b"%d" % number)
    call = subscribe(api, "orders", startPosition=api_pb2.EARLIEST)
    take(call, 1)
    labels = "{partition=0,stream=orders}"
    until(lambda: metrics(server)[f"liftbridge_partition_synced_offset{labels}"] == 2)
    found = metrics(server)
    assert found[f"liftbridge_partition_messages_received_total{labels}"] == 3
    assert found[f"liftbridge_partition_high_watermark{labels}"] == 2
    assert found[f"liftbridge_partition_written_offset{labels}"] == 2
    assert found[f"liftbridge_partition_subscribers{labels}"] == 1
    assert found["liftbridge_partition_high_watermark{partition=1,stream=orders}"] == -1
    assert found["liftbridge_messages_received_total{}"] == 3
    assert found["liftbridge_partitions{state=leading}"] == 2
    assert found["liftbridge_streams{}"] == 1
    assert found["liftbridge_ready{}"] == 1
    assert found["liftbridge_nats_connected{purpose=streams}"] == 1
    assert found["liftbridge_acks_received_total{kind=all}"] == 3
    assert found["liftbridge_grpc_connections{}"] == 1
    assert found["liftbridge_sync_seconds_count{}"] >= 1
    assert found["liftbridge_metadata_term{}"] == 2
    assert found["process_resident_memory_bytes{}"] > 1 << 20
    call.cancel()
    until(lambda: metrics(server)[f"liftbridge_partition_subscribers{labels}"] == 0)


@pytest.mark.parametrize("settings", [{"http.metrics.max.partitions": 1}])
def test_metrics_of_too_many_partitions_are_summed(server):
    api = server.api()
    create(api, "orders", partitions=2)
    publish(api, "orders", b"x")
    found = metrics(server)
    assert not any(name.startswith("liftbridge_partition_") for name in found)
    assert found["liftbridge_series_omitted{kind=partition}"] >= 2
    assert found["liftbridge_messages_received_total{}"] == 1


@pytest.mark.parametrize("settings", [{"http.metrics.max.partitions": 1}])
def test_largest_streams_have_a_size_also_while_paused(server):
    api = server.api()
    create(api, "small")
    create(api, "orders", partitions=2)
    for partition in (0, 1):
        publish(api, "orders", os.urandom(10_000), partition=partition)
    api.PauseStream(api_pb2.PauseStreamRequest(name="orders"), timeout=TIMEOUT)
    found = metrics(server)
    assert 20_000 < found["liftbridge_stream_size_bytes{stream=orders}"] < 21_000
    assert "liftbridge_stream_size_bytes{stream=small}" not in found
    assert found["liftbridge_series_omitted{kind=stream}"] >= 1


def received(server: Server, labels: str = "{partition=0,stream=orders}") -> tuple[float, float]:
    """The numbers of received messages: of one partition, and of all."""
    found = metrics(server)
    one = found[f"liftbridge_partition_messages_received_total{labels}"]
    return one, found["liftbridge_messages_received_total{}"]


def test_counters_do_not_fall(server):
    api = server.api()
    create(api, "orders")
    create(api, "notes")
    publish(api, "notes", b"x")
    publish(api, "orders", b"x")
    api.PauseStream(api_pb2.PauseStreamRequest(name="orders"), timeout=TIMEOUT)
    assert received(server) == (1, 2)
    publish(api, "orders", b"x")  # resumes it
    assert received(server) == (2, 3)
    api.DeleteStream(api_pb2.DeleteStreamRequest(name="notes"), timeout=TIMEOUT)
    assert received(server) == (2, 3)


def test_every_metric_is_documented_and_exported(shared):
    create(shared.api(), "orders")
    body = ask(shared, "/metrics")[2].decode()
    told = set(re.findall(r"^# TYPE (\S+) (\S+)$", body, re.MULTILINE))
    text = (DOCS / "reference" / "metrics.md").read_text()
    documented = set(re.findall(r"^\| `(\w+)` \| (\w+) \|", text, re.MULTILINE))
    assert documented == told


def test_health_paths_answer_and_others_return_404(shared):
    assert ask(shared, "/healthz")[::2] == (200, b"alive\n")
    status, headers, body = ask(shared, "/readyz")
    assert (status, headers["content-type"]) == (200, "application/json")
    assert json.loads(body) == {"ready": True, "reasons": [], "problems": []}
    status, headers, body = ask(shared, "/healthz", "HEAD")
    assert (status, headers["content-length"], body) == (200, "6", b"")
    assert ask(shared, "/")[0] == 404
    assert ask(shared, "/metrics", "DELETE")[0] == 405
    assert ask(shared, "/metrics?x=1")[0] == 200


def test_connection_serves_several_requests(shared):
    connection = http.client.HTTPConnection(*endpoint(shared), timeout=TIMEOUT)
    for _ in range(3):
        connection.request("GET", "/healthz", body=b"ignored")
        assert connection.getresponse().read() == b"alive\n"
    connection.close()


def problems(server):
    status, _, body = ask(server, "/readyz")
    assert status == 200, "no other server could do better, and readers can still be served"
    return json.loads(body)["problems"]


def test_only_server_without_nats_stays_ready_and_reports_it(tmp_path):
    with Nats(tmp_path / "nats") as nats:
        config = {"http.listen": "127.0.0.1:0", "nats.servers": nats.url}
        with Server(tmp_path / "server", config, embedded=False) as server:
            assert ask(server, "/readyz")[0] == 200
            nats.stop()
            until(lambda: any("connection to NATS is down" in each for each in problems(server)))
            assert metrics(server)["liftbridge_ready{}"] == 1
            nats.start()
            until(lambda: not problems(server))


@pytest.mark.slow
def test_only_server_with_a_silent_nats_reports_it(tmp_path):
    with Nats(tmp_path / "nats") as nats:
        config = {"http.listen": "127.0.0.1:0", "nats.servers": nats.url}
        with Server(tmp_path / "server", config, embedded=False) as server:
            freeze(nats.process.pid)
            reasons = until(lambda: problems(server))
            assert all("does not answer on the" in reason for reason in reasons), reasons
            os.kill(nats.process.pid, signal.SIGCONT)
            until(lambda: not problems(server))


def test_server_waiting_for_nats_is_alive_with_a_reason(tmp_path):
    with Nats(tmp_path / "nats") as nats:
        nats.stop()  # its port is free, and known
        config = {"http.listen": "127.0.0.1:0", "nats.servers": nats.url}
        server = Server(tmp_path / "server", config, embedded=False)
        server.spawn()
        try:
            server.wait_log("no NATS yet")
            # Any of the three connections logs that, and the reason is that of the first one.
            until(lambda: b"connecting" not in ask(server, "/readyz")[2])
            assert ask(server, "/healthz")[::2] == (200, b"alive\n")
            status, _, body = ask(server, "/readyz")
            (reason,) = json.loads(body)["reasons"]
            assert status == 503
            assert reason.startswith(f"waiting for NATS at {nats.url}: ")
            assert "connecting" not in reason
            found = metrics(server)
            assert found["liftbridge_ready{}"] == 0
            assert found["liftbridge_nats_connected{purpose=streams}"] == 0
            nats.start()
            server.wait_up()
            assert ask(server, "/readyz")[0] == 200
        finally:
            server.close()


def test_server_waiting_for_a_cluster_is_alive_with_a_reason(tmp_path):
    with Nats(tmp_path / "nats") as nats:
        config = {
            "http.listen": "127.0.0.1:0",
            "nats.servers": nats.url,
            "clustering.raft.bootstrap.seed": False,
            "clustering.raft.bootstrap.peers": ["somebody"],
        }
        server = Server(tmp_path / "server", config, embedded=False)
        server.spawn()
        try:
            reason = "waiting for the cluster: somebody of clustering.raft.bootstrap.peers"
            server.wait_log(reason)
            assert ask(server, "/healthz")[0] == 200
            status, _, body = ask(server, "/readyz")
            assert status == 503
            assert reason in json.loads(body)["reasons"][0]
            assert metrics(server)["liftbridge_nats_connected{purpose=streams}"] == 1
            assert server.stop() == 0
        finally:
            server.close()


def raw(server: Server, data: bytes) -> bytes:
    """Send bytes, and return everything received until the server closes the connection."""
    with socket.create_connection(endpoint(server), timeout=TIMEOUT) as peer:
        peer.sendall(data)
        answer = b""
        while chunk := peer.recv(65536):
            answer += chunk
        return answer


@pytest.mark.parametrize(
    ("data", "status"),
    [(b"\x00\xff\r\n\r\n", b"400"), (b"GET / HTTP/1.1\r\n\r\n", b"400"), (b"GET /" + b"x" * 20_000, b"431")],
)
def test_garbage_gets_an_error_and_closes_its_connection(shared, data, status):
    assert raw(shared, data).split(b" ")[1] == status
    assert ask(shared, "/healthz")[0] == 200


def test_connections_beyond_the_limit_are_closed(server):
    address = endpoint(server)
    held = [socket.create_connection(address, timeout=TIMEOUT) for _ in range(32)]
    for peer in held:
        peer.sendall(b"GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n")
        assert peer.recv(100).startswith(b"HTTP/1.1 200")
    # Sooner than a connection that says nothing is closed.
    with socket.create_connection(address, timeout=10) as extra:
        assert extra.recv(1) == b""
    for peer in held:
        peer.close()
    until(lambda: answers(server))


def answers(server: Server) -> bool:
    try:
        return ask(server, "/healthz")[0] == 200
    except (ConnectionError, http.client.HTTPException):
        return False


def test_endpoint_is_off_by_default(tmp_path):
    with Server(tmp_path / "server") as server:
        create(server.api(), "orders")
        assert "metrics and health" not in server.log


def test_used_port_stops_the_start(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        server = Server(tmp_path / "server", {"http.listen": f"127.0.0.1:{taken.getsockname()[1]}"})
        server.spawn()
        assert server.wait_end() == 1
        server.wait_log("choose another with the key http.listen")
        server.close()
