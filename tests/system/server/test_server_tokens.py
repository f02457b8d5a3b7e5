"""Authentication of clients by token."""

import os
import signal
import time

import grpc
import pytest
import trio
from calls import TIMEOUT, RequestQueue, create, drain, publish, refused, subscribe, until
from harness import Server, run_command
from secured import Files

import liftbridge.client as lc
from liftbridge.admin.token_updates import change_token_file
from liftbridge.client._connections import connection
from liftbridge.proto import api_pb2
from liftbridge.protocol import token_file as tokens
from liftbridge.protocol.token_file import NEVER

pytestmark = pytest.mark.quick

DENIED, STRANGER = grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.UNAUTHENTICATED
RULES = [
    f"p, {client}, {resource}, {action}"
    for client in ("joe", "ann", "brief")
    for resource, action in (
        ("*", "FetchMetadata"),
        ("s", "CreateStream"),
        ("s", "RecordSubject"),
        ("s", "Publish"),
        ("s", "Subscribe"),
    )
]
PASSWORD = "correct horse battery"
# The clock by which tokens expire is two hours ahead while the file exists.
CLOCK = """
import os, time, types
from liftbridge.broker.authz import token_clients
token_clients.time = types.SimpleNamespace(time=lambda: time.time() + 7200 * os.path.exists({file!r}))
"""


class Bearer(grpc.AuthMetadataPlugin):
    """Sends a token with each call of a channel, as users of grpcio do."""

    def __init__(self, token):
        self._token = token

    def __call__(self, context, callback):
        callback((("authorization", f"Bearer {self._token}"),), None)


@pytest.fixture(scope="module", name="files")
def _files(tmp_path_factory):
    files = Files(tmp_path_factory.mktemp("tokens"))
    files.write_policy(*RULES)
    files.add_token("nobody")
    return files


@pytest.fixture(scope="module", name="server")
def _server(files):
    """A server with TLS that does not ask for client certificates."""
    config = files.config(**{"tls.client.authz.tokens": str(files.tokens)})
    config["tls.client.auth.enabled"] = False
    prepare = CLOCK.format(file=str(files.directory / "later"))
    with Server(files.directory / "server", config, prepare=prepare) as running:
        create(api_of(files, running, new_token(files, running, "joe")), "s")
        yield running
        assert PASSWORD not in running.log and tokens.PREFIX not in running.log


def reload(files, server, said=""):
    """Send SIGHUP, and wait for the end of a reload that has read the current file of tokens.

    The server also reloads changed files by itself, so the lines of an earlier reload may still be coming.
    """
    said = said or f"the new tokens are in force: {len(tokens.read(files.tokens))} entries"
    before = len(server.log)
    os.kill(server.pid, signal.SIGHUP)
    until(lambda: "rules; " in server.log[before:].partition(said)[2])


def new_token(files, server, name, expires=NEVER):
    token = files.add_token(name, expires)
    reload(files, server)
    return token


def api_of(files, server, token):
    plugin = grpc.metadata_call_credentials(Bearer(token))
    return server.api(grpc.composite_channel_credentials(files.anybody(), plugin))


def revoke(files, server, name):
    change_token_file(files.tokens, lambda entries: tuple(each for each in entries if each.name != name))
    reload(files, server)


def test_policy_applies_to_the_client_name_of_the_token(files, server):
    joe = api_of(files, server, new_token(files, server, "joe"))
    publish(joe, "s", b"1")
    with refused(DENIED, "not authorized to call DeleteStream on resource 's'"):
        joe.DeleteStream(api_pb2.DeleteStreamRequest(name="s"), timeout=TIMEOUT)
    server.wait_log("denied: client 'joe', action DeleteStream, resource 's', peer ipv4:127.0.0.1:")
    with refused(STRANGER, "the token is wrong"):
        publish(api_of(files, server, "wrong"), "s")
    with refused(STRANGER, "this server needs a token"):
        publish(server.api(files.anybody()), "s")


def test_publishes_on_one_connection_have_the_rights_of_their_own_token(files, server):
    api = server.api(files.anybody())
    joe, guest = (new_token(files, server, name) for name in ("joe", "guest"))

    def publish_as(token, stream="s"):
        metadata = [("authorization", f"Bearer {token}")] if token else []
        api.Publish(api_pb2.PublishRequest(stream=stream), timeout=TIMEOUT, metadata=metadata)

    for token, status in (guest, DENIED), ("wrong", STRANGER), ("", STRANGER):
        for _ in range(3):
            publish_as(joe)
        with refused(status):
            publish_as(token)
    for _ in range(3):
        with refused(DENIED):
            publish_as(joe, "forbidden")
    until(lambda: server.log.count("denied: client 'joe', action Publish, resource 'forbidden'") == 3)


def test_password_identifies_a_client(files, server):
    entry, credentials = tokens.with_password("ann", NEVER, PASSWORD)
    change_token_file(files.tokens, lambda entries: (*entries, entry))
    reload(files, server)
    ann = api_of(files, server, credentials)
    pending = [ann.Publish.future(api_pb2.PublishRequest(stream="s"), timeout=TIMEOUT) for _ in range(20)]
    assert all(call.result().ack.stream == "s" for call in pending)
    running = subscribe(ann, "s")
    reload(files, server)
    publish(ann, "s", b"still")
    assert next(running).value == b"still"
    with refused(STRANGER):
        publish(api_of(files, server, f"ann:{PASSWORD}?"), "s")


@pytest.mark.parametrize("how", ["revoked", "expired"])
def test_calls_end_when_their_token_is_revoked(files, server, how):
    expires = float(int(time.time()) + 3600) if how == "expired" else NEVER
    brief = api_of(files, server, new_token(files, server, "brief", expires))
    requests = RequestQueue()
    publishing = brief.PublishAsync(iter(requests), timeout=TIMEOUT)
    requests.send(stream="s", value=b"may")
    assert next(publishing).ack.stream == "s"
    publish(brief, "s")  # the connection remembers this permission
    running = subscribe(brief, "s")
    if how == "revoked":
        revoke(files, server, "brief")
    else:
        (files.directory / "later").touch()

    assert drain(running)[1] is STRANGER
    requests.send(stream="s", value=b"may not")
    assert next(publishing).asyncError.code == api_pb2.PublishAsyncError.PERMISSION_DENIED
    requests.close()
    with refused(STRANGER):
        publish(brief, "s")


def test_revoked_token_gets_no_permission_from_another_token_of_its_client(files, server):
    old, new = (new_token(files, server, "joe") for _ in range(2))
    requests = {token: RequestQueue() for token in (old, new)}
    calls = {
        token: api_of(files, server, token).PublishAsync(iter(queue), timeout=TIMEOUT)
        for token, queue in requests.items()
    }

    def publish_with(token):
        requests[token].send(stream="s")
        return next(calls[token])

    assert publish_with(old).ack.stream == publish_with(new).ack.stream == "s"
    digest = tokens.digest_of(old)
    change_token_file(files.tokens, lambda entries: tuple(each for each in entries if each.digest != digest))
    reload(files, server)
    assert publish_with(new).ack.stream == "s"
    assert publish_with(old).asyncError.code == api_pb2.PublishAsyncError.PERMISSION_DENIED
    for queue in requests.values():
        queue.close()


def test_revoked_token_ends_calls_without_a_signal(files, server):
    brief = api_of(files, server, new_token(files, server, "brief"))
    running = subscribe(brief, "s")
    change_token_file(files.tokens, lambda entries: tuple(each for each in entries if each.name != "brief"))
    assert drain(running)[1] is STRANGER
    with refused(STRANGER):
        publish(brief, "s")


def test_invalid_token_file_changes_nothing(files, server):
    joe = api_of(files, server, new_token(files, server, "joe"))
    good = files.tokens.read_text()
    files.put("tokens", "joe never secret-hash\n")
    try:
        reload(files, server, "the tokens stay as they were: ")
        assert "secret-hash" not in server.log
        publish(joe, "s")
    finally:
        files.put("tokens", good)
        reload(files, server)


def test_python_client_and_commands_authenticate_with_tokens(files, server, tmp_path):
    token, ca = new_token(files, server, "joe"), str(files.directory / "ca.pem")

    async def main():
        async with lc.connect(server.address, tls=lc.tls_context(ca=ca), token=token) as client:
            return (await client.publish("s", b"by client")).stream

    assert trio.run(main) == "s"
    secret = tmp_path / "secret"
    secret.write_text(f"{token}\n")
    secret.chmod(0o600)
    environment = {**os.environ, "XDG_CONFIG_HOME": str(tmp_path)}
    target = ["--server", server.address, "--tls-ca", ca]
    for flags, more in (
        (["--token-file", str(secret)], {}),
        ([], {"LIFTBRIDGE_CLIENT_TOKEN": token}),
        ([], {"LIFTBRIDGE_CLIENT_TOKEN_FILE": str(secret)}),
    ):
        done = run_command("publish", "--stream", "s", "x", *target, *flags, environment=environment | more)
        assert done.status == 0, done
    done = run_command(
        "context", "save", "here", *target, "--token-file", str(secret), environment=environment
    )
    assert done.status == 0, done
    assert token not in (tmp_path / "liftbridge" / "contexts.json").read_text()
    assert run_command("publish", "--stream", "s", "x", environment=environment).status == 0
    done = run_command("publish", "--stream", "s", "x", *target, environment=environment)
    assert (done.status, "this server needs a token" in done.err) == (6, True), done
    secret.chmod(0o644)
    done = run_command("publish", "--stream", "s", "x", environment=environment)
    assert (done.status, "chmod 600" in done.err, token in done.err) == (2, True, False), done


def test_tokens_without_tls_are_accepted_only_on_loopback(tmp_path, monkeypatch):
    files = Files(tmp_path / "files")
    files.write_policy(*RULES)
    config = {key: value for key, value in files.config().items() if "authz" in key}
    config["tls.client.authz.tokens"] = str(files.tokens)
    joe = files.add_token("joe")
    with Server(tmp_path / "server", config) as server:

        async def main():
            async with lc.connect(server.address, token=joe) as client:
                await client.create_stream("s")
                return (await client.publish("s", b"1")).offset

        assert trio.run(main) == 0
        with refused(STRANGER):
            publish(server.api(), "s")
        server.wait_log("denied")
        # As if the server were elsewhere: the client does not send its token.
        monkeypatch.setattr(connection, "is_loopback", lambda host: False)
        before = len(server.log)
        with pytest.raises(lc.TlsError, match=r"the token is not sent to .* in plain text"):
            trio.run(main)
        assert "denied" not in server.log[before:]
    other = Server(tmp_path / "other", config | {"listen": "0.0.0.0:0"})
    try:
        other.spawn()
        assert other.wait_end() == 1
        other.wait_log("tls.client.authz.tokens without TLS would let tokens cross the network")
    finally:
        other.close()


def test_server_without_tls_does_not_ask_for_a_certificate(tmp_path):
    files = Files(tmp_path / "files")
    files.write_policy("p, joe, *, FetchMetadata")
    files.add_token("joe")
    paths = {"model": files.model, "policy": files.policy, "tokens": files.tokens}
    config = {f"tls.client.authz.{name}": str(path) for name, path in paths.items()}
    with Server(tmp_path / "server", config | {"tls.client.authz.enabled": True}) as server:
        done = run_command("stream", "list", "--server", server.address)
    assert (done.status, "needs a token" in done.err, "client certificate" in done.err) == (6, True, False)
