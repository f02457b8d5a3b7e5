"""Tokens, certificates and keys that change while a client runs."""

import ssl

import anyio
import pytest
import trustme
from calls import fresh
from client_support import in_thread, on_asyncio, run, take
from harness import Server
from renewed_tokens import RULES, issue, revoke, write
from secured import MODEL, Files, locked_pair
from servers import NO_FAILOVER

import liftbridge.client as lc
from liftbridge.client import sync
from liftbridge.client._connections import credentials


@pytest.fixture(scope="module", name="files")
def _files(tmp_path_factory):
    files = Files(tmp_path_factory.mktemp("renewal"))
    files.put("model.conf", MODEL.replace("r.obj == p.obj", "keyMatch(r.obj, p.obj)"))
    files.write_policy(*RULES)
    files.add_token("nobody")
    return files


@pytest.fixture(scope="module", name="server")
def _server(files):
    config = files.config(**{"tls.client.authz.tokens": str(files.tokens)})
    config["tls.client.auth.enabled"] = False
    with Server(files.directory / "server", config) as running:
        yield running


@pytest.fixture(autouse=True)
def _client_notices_files_soon(monkeypatch):
    monkeypatch.setattr(credentials, "_FILE_POLL_INTERVAL", 0.05)


@pytest.mark.parametrize(
    ("kind", "backend"),
    [("file", "trio"), ("function", "asyncio"), ("async function", "trio"), ("async function", "asyncio")],
)
def test_client_continues_with_a_renewed_token(files, server, tmp_path, backend, kind):
    name, path = fresh(), tmp_path / "token"
    asked = []

    def read():
        asked.append(path.read_text())
        return asked[-1].strip()

    async def read_later():
        await anyio.sleep(0)
        return read()

    async def scenario():
        first = await in_thread(issue, files, server)
        write(path, f"\ufeff{first}\r\n")
        if kind != "file":
            write(path, first)
        source = {"file": path, "function": read, "async function": read_later}[kind]
        tls = lc.tls_context(ca=files.directory / "ca.pem")
        async with lc.connect(server.address, tls=tls, token=source) as client:
            await client.create_stream(name)
            async with client.subscribe(name) as messages, client.publisher(name) as publisher:
                await (await publisher.send(b"one"))
                second = await in_thread(issue, files, server)
                write(path, second)
                await in_thread(revoke, files, server, keep=second)
                await client.publish(name, b"two")
                assert (await client.publish_to_subject(name, b"three")).offset == 2
                futures = await publisher.send_batch([b"four", b"five"])
                assert [(await future).offset for future in futures] == [3, 4]
                expected = [b"one", b"two", b"three", b"four", b"five"]
                assert [message.value for message in await take(messages, 5)] == expected
                assert messages.faults == 1
        return second

    second = run(backend, scenario)
    assert asked == [] or (asked[-1] == second and len(asked) < 5)


def test_publisher_waits_for_a_token_that_comes_late(files, server, tmp_path):
    name, tokens, asked = fresh(), [], []

    def late_token():
        asked.append(tokens[-1] if len(asked) > 4 else tokens[0])
        return asked[-1]

    async def scenario():
        tokens.append(await in_thread(issue, files, server))
        tls = lc.tls_context(ca=files.directory / "ca.pem")
        async with lc.connect(server.address, tls=tls, token=late_token) as client:
            await client.create_stream(name)
            async with client.publisher(name) as publisher:
                await (await publisher.send(b"one"))
                tokens.append(await in_thread(issue, files, server))
                await in_thread(revoke, files, server, keep=tokens[-1])
                assert (await (await publisher.send(b"two"))).offset == 1

    run("asyncio", scenario)


def test_subscription_waits_for_a_token_that_comes_late(files, server, tmp_path):
    name, path = fresh(), tmp_path / "token"

    async def scenario():
        write(path, await in_thread(issue, files, server))
        tls = lc.tls_context(ca=files.directory / "ca.pem")
        async with lc.connect(server.address, tls=tls, token=path) as client:
            await client.create_stream(name)
            async with client.subscribe(name) as messages:
                second = await in_thread(issue, files, server)
                await in_thread(revoke, files, server, keep=second)
                with pytest.raises(lc.UnauthenticatedError):
                    await client.publish(name, b"")
                write(path, second)
                await client.publish(name, b"one")
                assert [message.value for message in await take(messages, 1)] == [b"one"]

    run("asyncio", scenario)


@on_asyncio
def test_publisher_without_acks_continues_with_a_renewed_token(files, server, tmp_path, backend, caplog):
    name, path = fresh(), tmp_path / "token"
    values = [b"%d" % number for number in range(200)]

    async def scenario():
        write(path, await in_thread(issue, files, server))
        tls = lc.tls_context(ca=files.directory / "ca.pem")
        async with lc.connect(server.address, tls=tls, token=path) as client:
            await client.create_stream(name)
            async with client.publisher(name, ack_policy=lc.AckPolicy.NONE) as publisher:
                await publisher.send_batch(values[:10])
                async with client.subscribe(name, start="earliest") as messages:
                    await take(messages, 10)
                second = await in_thread(issue, files, server)
                write(path, second)
                await in_thread(revoke, files, server, keep=second)
                for value in values[10:]:
                    await publisher.send(value)
            async with client.subscribe(name, start="earliest") as messages:
                assert [message.value for message in await take(messages, len(values))] == values

    run(backend, scenario)
    assert not [text for text in caplog.messages if "lost" in text]


def test_publisher_continues_at_the_leaders_of_a_cluster_with_a_renewed_token(files, server, tmp_path):
    path = tmp_path / "token"
    config = {**server.config, **NO_FAILOVER, "clustering.secret": "0123456789abcdef" * 2}

    def on_all_servers(change, **arguments):
        """The shared server watches the same file, and must not lag behind when the next test begins."""
        return change(files, first, second, server, **arguments)

    async def publish(publisher, sent):
        values = [b"%d" % number for number in range(len(sent), len(sent) + 20)]
        await publisher.send_batch(lc.Outgoing(value, partition=int(value) % 2) for value in values)
        await publisher.flush()
        sent += values

    async def scenario():
        write(path, await in_thread(on_all_servers, issue))
        tls, sent = lc.tls_context(ca=files.directory / "ca.pem"), []
        async with lc.connect(first.address, tls=tls, token=path) as client:
            while len((await client.metadata()).brokers) < 2:
                await anyio.sleep(0.01)
            await client.create_stream(name := fresh(), partitions=2)
            async with client.publisher(name) as publisher:
                while not sent or not all(queue.leader for queue in publisher._outbox.queues.values()):
                    await publish(publisher, sent)
                    await anyio.sleep(0.02)
                write(path, renewed := await in_thread(on_all_servers, issue))
                await in_thread(on_all_servers, revoke, keep=renewed)
                await publish(publisher, sent)
            for partition in range(2):
                async with client.subscribe(name, partition, start="earliest", stop="latest") as messages:
                    assert [message.value async for message in messages] == sent[partition::2]

    with Server(tmp_path / "first", config) as first:
        config |= {"clustering.raft.bootstrap.seed": False, "nats.servers": [first.nats_url]}
        with Server(tmp_path / "second", config, embedded=False) as second:
            run("asyncio", scenario)


def test_refused_messages_without_acks_cause_a_warning(files, server, caplog):
    async def scenario():
        token = await in_thread(issue, files, server)
        tls = lc.tls_context(ca=files.directory / "ca.pem")
        for source in (token, lambda: token):  # the second may be renewed, which does not help
            async with lc.connect(server.address, tls=tls, token=source) as client:
                async with client.publisher("missing", ack_policy=lc.AckPolicy.NONE) as publisher:
                    await publisher.send(b"one")

    run("asyncio", scenario)
    assert ["'missing'" in text and "no such stream" in text for text in caplog.messages] == [True] * 2


def test_publisher_without_a_right_is_refused(files, server):
    async def scenario():
        token = await in_thread(issue, files, server)
        tls = lc.tls_context(ca=files.directory / "ca.pem")
        async with lc.connect(server.address, tls=tls, token=lambda: token) as client:
            await client.create_stream(name := fresh())
            async with client.publisher(name) as publisher:
                assert (await (await publisher.send(b"one"))).offset == 0
                rules = [rule for rule in RULES if not rule.endswith(", Publish")]
                files.write_policy(*rules)
                await in_thread(server.wait_log, f"is in force: {len(rules)} rules")
                with pytest.raises(lc.PermissionDeniedError):
                    await (await publisher.send(b"two"))

    try:
        run("asyncio", scenario)
    finally:
        files.write_policy(*RULES)


def test_unusable_sources_are_errors(files, server, tmp_path):
    tls = lc.tls_context(ca=files.directory / "ca.pem")

    def connect(token):
        with sync.connect(server.address, tls=tls, token=token) as client:
            client.metadata()

    with pytest.raises(FileNotFoundError):
        connect(tmp_path / "missing")
    write(tmp_path / "empty", "\n")
    with pytest.raises(ValueError, match="characters"):
        connect(tmp_path / "empty")
    with pytest.raises(
        lc.UnauthenticatedError, match="function that supplies the token has failed: KeyError"
    ):
        connect(lambda: {}["token"])
    with pytest.raises(lc.UnauthenticatedError, match="wrong"):
        connect(lambda: "wrong")


# Certificates


def identity(files, name):
    """Write a new certificate with its key."""
    pair = files.ca.issue_cert(f"{name}@example.org", common_name=name)
    files.put("client.key", pair.private_key_pem.bytes())
    files.put("client.pem", pair.cert_chain_pems[0].bytes())


def test_next_connection_uses_renewed_files(tmp_path):
    files = Files(tmp_path / "files")
    files.write_policy("p, ann, *, FetchMetadata")
    # The server reloads its files too, and must keep trusting the client when `ca.pem` is replaced.
    files.put("clients.pem", files.ca.cert_pem.bytes())
    config = files.config(tls_client_auth_ca=str(files.directory / "clients.pem"))
    with Server(tmp_path / "server", config) as server:
        identity(files, "joe")
        tls = lc.tls_context(
            ca=files.directory / "ca.pem",
            certificate=files.directory / "client.pem",
            key=files.directory / "client.key",
        )
        with pytest.raises(lc.PermissionDeniedError), sync.connect(server.address, tls=tls):
            pass
        files.put("client.key", "half a key")
        with pytest.raises(lc.PermissionDeniedError), sync.connect(server.address, tls=tls):
            pass
        identity(files, "ann")
        with sync.connect(server.address, tls=tls) as client:
            assert client.metadata().brokers
        # An authority that is not in the file any more is not trusted any more.
        files.put("ca.pem", trustme.CA().cert_pem.bytes())
        with pytest.raises(lc.TlsError, match="certificate"), sync.connect(server.address, tls=tls):
            pass
        tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE  # what a program changes counts
        with sync.connect(server.address, tls=tls) as client:
            assert client.metadata().brokers


def test_key_with_a_pass_phrase(tmp_path):
    certificate, key = locked_pair(tmp_path, "secret-17")
    assert lc.tls_context(certificate=certificate, key=key, password="secret-17")
    with pytest.raises(ValueError, match=r"pass phrase .* is wrong"):
        lc.tls_context(certificate=certificate, key=key, password="secret-18")
