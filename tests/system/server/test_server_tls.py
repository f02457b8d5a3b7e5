"""Certificates that are replaced while connections stay open."""

import os
import re
import signal
import urllib.request
from datetime import datetime, timedelta, timezone

import grpc
import pytest
import trustme
from calls import TIMEOUT, create, publish, subscribe, until
from harness import Server
from secured import Files

from liftbridge.proto import api_pb2

pytestmark = pytest.mark.quick


@pytest.fixture(name="files")
def _files(tmp_path):
    return Files(tmp_path / "files")


@pytest.fixture(name="server")
def _server(files, tmp_path):
    with Server(tmp_path / "server", files.config(authz=False)) as running:
        yield running


def reload(server: Server, text: str) -> str:
    """Send SIGHUP, wait for the result in the log, and return the new lines."""
    before = len(server.log)
    os.kill(server.pid, signal.SIGHUP)
    until(lambda: text in server.log[before:])
    return server.log[before:]


def test_new_certificate_applies_to_new_connections(files, server):
    api = files.api(server, "joe")
    running = subscribe(api, create(api, "s"))
    old = files.shown_serial(server, "joe")
    new = files.issue_server()
    lines = reload(server, "new connections get the certificate")
    assert f"serial number {new:x}, valid until" in lines
    assert files.shown_serial(server, "joe") == new != old
    publish(api, "s", b"through the old connection")
    publish(files.api(server, "joe"), "s", b"through a new one")
    assert [next(running).value for _ in range(2)] == [b"through the old connection", b"through a new one"]
    running.cancel()


def test_certificate_that_kubernetes_renews_is_used_without_a_signal(files, tmp_path):
    """Kubernetes mounts links to `..data`, and makes `..data` lead to another folder."""
    mounted, names = tmp_path / "mounted", ("server.pem", "server.key")

    def project(version: str) -> int:
        serial = files.issue_server()
        (mounted / version).mkdir(parents=True)
        for name in names:
            (mounted / version / name).write_bytes((files.directory / name).read_bytes())
        (mounted / "..new").symlink_to(version)
        (mounted / "..new").replace(mounted / "..data")
        return serial

    old = project("..1")
    for name in names:
        (mounted / name).symlink_to(f"..data/{name}")
    config = files.config(authz=False)
    config |= {"tls.cert": str(mounted / "server.pem"), "tls.key": str(mounted / "server.key")}
    with Server(tmp_path / "server", config) as server:
        assert files.shown_serial(server, "joe") == old
        new = project("..2")
        server.wait_log(f"serial number {new:x}, valid until")
        assert files.shown_serial(server, "joe") == new


INVALID_FILES = [
    ("server.pem", "", "tls.cert"),
    ("server.pem", "-----BEGIN CERTIFICATE-----\nAAAA\n", "tls.cert"),
    ("server.key", None, "tls.key"),
    ("server.key", "another", "key values mismatch"),
    ("ca.pem", "no certificate", "tls.client.auth.ca"),
]


def test_invalid_certificate_changes_nothing(files, server):
    api = files.api(server, "joe")
    create(api, "s")
    for name, content, complaint in INVALID_FILES:
        check_refused_and_repair(files, server, api, name, content, complaint)


def check_refused_and_repair(files, server, api, name, content, complaint):
    serial = files.shown_serial(server, "joe")
    if content is None:
        (files.directory / name).unlink()
    elif content == "another":
        files.put(name, files.ca.issue_cert("localhost").private_key_pem.bytes())
    else:
        files.put(name, content)
    assert complaint in reload(server, "the certificate stays as it was")
    (problem,) = files.status(server, "joe").brokers[0].problems
    assert problem.cause == "certificate_refused" and complaint in problem.reason
    assert files.shown_serial(server, "joe") == serial
    publish(api, "s", b"x")
    publish(files.api(server, "joe"), "s", b"y")
    new = files.issue_server()
    files.ca.cert_pem.write_to_path(str(files.directory / "ca.pem"))
    reload(server, "new connections get the certificate")
    assert files.shown_serial(server, "joe") == new
    assert not files.status(server, "joe").brokers[0].problems


def test_expired_certificate_does_not_replace_a_valid_one(files, server):
    serial = files.shown_serial(server, "joe")
    files.issue_server(not_after=datetime(2021, 2, 3, tzinfo=timezone.utc))
    lines = reload(server, "the certificate stays as it was")
    assert f"tls.cert {files.directory / 'server.pem'} expired on 2021-02-03 00:00 UTC" in lines
    assert files.shown_serial(server, "joe") == serial
    new = files.issue_server()
    reload(server, "new connections get the certificate")
    assert files.shown_serial(server, "joe") == new


def test_expiring_certificate_has_a_warning_and_a_metric(files, tmp_path):
    soon = (datetime.now(timezone.utc) + timedelta(days=29, hours=1)).replace(microsecond=0)
    files.issue_server(not_after=soon)
    with Server(tmp_path / "server", files.config(authz=False, http_listen="127.0.0.1:0")) as server:
        (line,) = [line for line in server.lines if "expires on" in line]
        assert " WARN " in line and f"expires on {soon:%Y-%m-%d %H:%M} UTC, in 29 days" in line
        (url,) = re.findall(r"metrics and health at (http://\S+)", server.log)

        def expiry() -> float:
            with urllib.request.urlopen(f"{url}/metrics", timeout=TIMEOUT) as answer:
                text = answer.read().decode()
            (found,) = re.findall(r'liftbridge_certificate_expiry_seconds{key="tls.cert"} (\S+)', text)
            return float(found)

        assert expiry() == soon.timestamp()
        later = soon + timedelta(days=100)
        files.issue_server(not_after=later)
        reload(server, "new connections get the certificate")
        assert expiry() == later.timestamp()


def expiries(server: Server) -> dict[str, float]:
    (url,) = re.findall(r"metrics and health at (http://\S+)", server.log)
    with urllib.request.urlopen(f"{url}/metrics", timeout=TIMEOUT) as answer:
        found = re.findall(r"^liftbridge_(\w+_expiry_seconds\S*) (\S+)", answer.read().decode(), re.MULTILINE)
    return {name: float(value) for name, value in found}


@pytest.mark.parametrize(("key", "name"), [("tls.cert", "server.pem"), ("tls.client.auth.ca", "ca.pem")])
def test_first_expiry_in_a_chain_or_among_authorities_counts(files, tmp_path, key, name):
    soon = (datetime.now(timezone.utc) + timedelta(days=5, hours=1)).replace(microsecond=0)
    other = files.ca.issue_cert("issuer.example.org", common_name="issuer", not_after=soon)
    files.put(name, (files.directory / name).read_bytes() + other.cert_chain_pems[0].bytes())
    with Server(tmp_path / "server", files.config(authz=False, http_listen="127.0.0.1:0")) as server:
        until(lambda: "expires on" in server.log)
        (line,) = [line for line in server.lines if "expires on" in line]
        assert "CN=issuer" in line and f"in {key} " in line and "in 5 days" in line
        assert expiries(server)[f'certificate_expiry_seconds{{key="{key}"}}'] == soon.timestamp()


def test_metric_shows_when_a_client_loses_its_last_token(files, tmp_path):
    now = int(datetime.now(timezone.utc).timestamp())
    files.write_policy("p, joe, *, FetchMetadata")
    for client, days in ("gone", -1), ("rotating", 1), ("rotating", 90), ("joe", 3):
        files.add_token(client, now + days * 86400)
    config = files.config(http_listen="127.0.0.1:0", tls_client_authz_tokens=str(files.tokens))
    with Server(tmp_path / "server", config) as server:
        assert expiries(server)["token_expiry_seconds"] == now + 3 * 86400


def test_new_client_ca_applies_to_new_connections(files, server):
    """This includes clients that resume a TLS session, which skips the certificate check."""
    api = files.api(server, "joe")
    create(api, "s")
    other = trustme.CA()
    files.put("ca.pem", other.cert_pem.bytes())
    reload(server, "new connections get the certificate")
    request = api_pb2.FetchMetadataRequest()
    with pytest.raises(grpc.RpcError) as error:
        files.api(server, "joe").FetchMetadata(request, timeout=TIMEOUT)
    assert error.value.code() is grpc.StatusCode.UNAVAILABLE
    publish(api, "s", b"the open connection goes on")
    pair = other.issue_cert("ann@example.org", common_name="ann")
    known = grpc.ssl_channel_credentials(
        files.ca.cert_pem.bytes(), pair.private_key_pem.bytes(), pair.cert_chain_pems[0].bytes()
    )
    server.api(known).FetchMetadata(request, timeout=TIMEOUT)


def test_sighup_without_tls_does_nothing(tmp_path):
    with Server(tmp_path / "server") as server:
        api = server.api()
        running = subscribe(api, create(api, "s"))
        reload(server, "there is nothing to reload")
        publish(api, "s", b"x")
        assert next(running).value == b"x"
        running.cancel()


def test_each_sighup_is_one_reload(files, server):
    said = "new connections get the certificate"
    for _ in range(3):
        reload(server, said)
    assert server.log.count(said) == 3


def test_many_sighups_under_load_lose_nothing(files, server):
    api = files.api(server, "joe")
    running = subscribe(api, create(api, "s"))
    for number in range(50):
        if number % 5 == 0:
            os.kill(server.pid, signal.SIGHUP)
        publish(api, "s", str(number).encode())
    assert [next(running).value for _ in range(50)] == [str(number).encode() for number in range(50)]
    running.cancel()
    assert server.process.poll() is None
