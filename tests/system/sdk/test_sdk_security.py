"""The libraries with TLS, client certificates and tokens."""

import dataclasses
import os
import signal
import time

import grpc
import pytest
from calls import TIMEOUT, create
from client_builds import BUILD_SECONDS
from cryptography.hazmat.primitives import serialization
from harness import Server
from sdk_drivers import Drivers, stored, violations
from sdk_pipelines import Pipeline, Together
from secured import MODEL, Files
from waiting import until

from liftbridge.admin.setup.authority import CertificateAuthority
from liftbridge.admin.token_updates import change_token_file
from liftbridge.proto import api_pb2
from liftbridge.protocol import token_file

ACTIONS = "CreateStream", "RecordSubject", "FetchMetadata", "FetchPartitionMetadata", "Publish", "Subscribe"
GROUP_ACTIONS = "FetchCursor", "SetCursor", "JoinConsumerGroup", "FetchConsumerGroupAssignments"


@pytest.fixture(name="files", scope="module")
def _files(tmp_path_factory):
    files = Files(tmp_path_factory.mktemp("secured"))
    files.put("model.conf", MODEL.replace("r.obj == p.obj", "keyMatch(r.obj, p.obj)"))
    files.write_policy(*(f"p, joe, *, {action}" for action in ACTIONS + GROUP_ACTIONS))
    for name in ("first", "second", "third"):
        files.put(f"{name}.token", files.add_token("joe"))
    return files


@pytest.fixture(name="server", scope="module")
def _server(files):
    config = files.config(tls_client_authz_tokens=str(files.tokens), cursors_stream_partitions=1)
    with Server(files.directory / "server", config) as running:
        yield running


@pytest.fixture(name="api", scope="module")
def _api(files, server):
    return files.api(server, "joe")


@pytest.fixture(name="tls", scope="module")
def _tls(files, server):
    return {"servers": server.address, "ca": files.directory / "ca.pem"}


def certificate(files, name):
    """Return the arguments of a driver that has a certificate with this common name."""
    pair = files.ca.issue_cert(f"{name}@example.org", common_name=name)
    key = serialization.load_pem_private_key(pair.private_key_pem.bytes(), None)
    form = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    files.put(f"{name}.key", key.private_bytes(*form))
    files.put(f"{name}.pem", pair.cert_chain_pems[0].bytes())
    return {"cert": files.directory / f"{name}.pem", "key": files.directory / f"{name}.key"}


def test_client_certificate_decides_the_permissions(drivers, files, api, tls):
    drivers.common |= tls | {"stream": create(api)}
    producer = drivers.start("produce", **certificate(files, "joe"))
    stranger = drivers.start("subscribe", **certificate(files, "stranger"))
    producer.send(10)
    producer.close()
    assert not producer.failed()
    assert violations(producer, stored(api, drivers.common["stream"])) == {}
    assert stranger.wait_exit() == (1, "error PERMISSION_DENIED permanent")


@pytest.fixture(name="initialized", scope="module")
def _initialized(tmp_path_factory):
    """A server with a certificate as `cluster init` issues it, and the file of its CA."""
    directory, authority = tmp_path_factory.mktemp("initialized"), CertificateAuthority.create()
    (directory / "ca.pem").write_text(authority.root_pem)
    (directory / "server.pem").write_text(authority.issue("logs-1", ["127.0.0.1"]))
    config = {"base.dir": ".", "tls.cert": "server.pem", "tls.key": "server.pem"}
    with Server(directory, config) as running:
        yield running, directory / "ca.pem"


def test_library_accepts_the_certificates_of_cluster_init(drivers, initialized):
    server, ca = initialized
    api = server.api(grpc.ssl_channel_credentials(ca.read_bytes()))
    drivers.common |= {"servers": server.address, "ca": ca, "stream": create(api)}
    producer = drivers.start("produce")
    producer.send(10)
    producer.close()
    assert not producer.failed()
    assert violations(producer, stored(api, drivers.common["stream"])) == {}


def expire(files, server, token):
    """Let a token expire now. A date chosen in advance could pass before a slow driver has started."""

    def shorten(entry):
        is_meant = entry.digest == token_file.digest_of(token)
        return dataclasses.replace(entry, expires=time.time()) if is_meant else entry

    def is_refused():
        login = [("authorization", f"Bearer {token}")]
        try:
            api.FetchMetadata(api_pb2.FetchMetadataRequest(), metadata=login, timeout=TIMEOUT)
        except grpc.RpcError as error:
            return error.code() == grpc.StatusCode.UNAUTHENTICATED
        return False

    api = server.api(files.anybody())
    change_token_file(files.tokens, lambda entries: tuple(map(shorten, entries)))
    os.kill(server.pid, signal.SIGHUP)
    until(is_refused)


@pytest.fixture(name="after_expiry", scope="module")
def _after_expiry(languages, files, server, api, tls, tmp_path_factory):
    """The new token comes only after the old one has expired, so the libraries also have to ask again."""
    directory, current = tmp_path_factory.mktemp("expiry"), files.directory / "first.token"
    with Together(
        languages, lambda each: Pipeline(each, directory, api, tokenfile=current, **tls)
    ) as together:
        together.each(Pipeline.begin)
        together.each(Pipeline.catch_up)
        together.each(Pipeline.send, 500)
        expire(files, server, current.read_text())
        together.each(Pipeline.send)
        os.replace(files.directory / "second.token", current)
        together.each(Pipeline.finish, api)
    return together


def test_library_continues_with_a_renewed_token(language, after_expiry):
    after_expiry.report(language)


@pytest.fixture(name="after_wrong_token", scope="module")
def _after_wrong_token(languages, files, api, tls, tmp_path_factory):
    def subscribe(drivers):
        drivers.subscription = drivers.start("subscribe", stream=create(api), tokenfile=wrong)

    def check(drivers):
        assert drivers.subscription.wait_exit() == (1, "error UNAUTHENTICATED reconnect")

    directory = tmp_path_factory.mktemp("wrong")
    (wrong := directory / "token").write_text(token_file.with_token("joe", token_file.NEVER)[1])
    with Together(languages, lambda each: Drivers(each, directory, **tls)) as together:
        together.each(subscribe)
        together.each(check)
    return together


def test_token_that_stays_wrong_is_reported(language, after_wrong_token):
    after_wrong_token.report(language)


@pytest.mark.timeout(BUILD_SECONDS)
@pytest.mark.parametrize("credentials", ["token file", "certificate"])
def test_library_takes_its_settings_from_the_environment(drivers, files, api, tls, credentials, monkeypatch):
    variables = {"server": f"{tls['servers']}, {tls['servers']}", "tls_ca": tls["ca"]}
    if credentials == "certificate":
        variables |= {f"tls_{name}": file for name, file in certificate(files, "joe").items()}
    else:
        variables["token_file"] = files.directory / "private.token"
        variables["token_file"].write_text((files.directory / "third.token").read_text() + "\n")
        variables["token_file"].chmod(0o600)
    for name, value in variables.items():
        monkeypatch.setenv(f"LIFTBRIDGE_CLIENT_{name.upper()}", str(value))
    producer = drivers.start("produce", servers="", stream=(stream := create(api)))
    producer.send(10)
    producer.close()
    assert not producer.failed()
    assert violations(producer, stored(api, stream)) == {}


def test_token_of_the_environment_goes_to_given_addresses_as_on_the_command_line(
    language, drivers, files, api, tls, monkeypatch
):
    """Python is the exception, because its programs of 0.9.0 give addresses and expect no variables."""
    monkeypatch.setenv("LIFTBRIDGE_CLIENT_TOKEN", (files.directory / "third.token").read_text())
    subscription = drivers.start("subscribe", **tls, stream=create(api), stop="latest")
    assert subscription.wait_exit()[0] == (language == "python"), subscription.describe()
