"""`NatsConnection` with a real nats-server: logins, TLS, outages and errors."""

import asyncio
import gc
import json
import math
import os
import signal
import socket
import ssl
from dataclasses import replace

import pytest
import trio
import trio.testing
import trustme
from harness import freeze
from nats_connections import (
    SECONDS,
    Inbox,
    Peer,
    advance_until,
    check_works,
    connected,
    publish,
    refusing,
    running,
    start,
)
from nats_jwt import decentralised
from rounds import soak
from waiting import spin_until

from liftbridge.broker.config import NatsConfig
from liftbridge.broker.config.tls import nats_ssl_context
from liftbridge.net.nats import asyncio_bridge, dialer, link, outage, transport
from liftbridge.net.nats import connection as module
from liftbridge.net.nats.connection import MAX_PENDING, NatsConnection, NatsUnavailableError
from liftbridge.net.nats.subscriber import NatsPermissionError
from liftbridge.net.nats.transport import NatsCredentials, without_secrets

# Only the handshake goes through the bridge to asyncio.
each_bridge = pytest.mark.usefixtures("_each_bridge")

SECRET = "s3cr3t/p@ss:word%"
SECRET_IN_URL = "s3cr3t%2Fp%40ss%3Aword%25"


# -- logging in ----------------------------------------------------------------------------------------

USER = f'authorization {{ user: "lift", password: "{SECRET}" }}'
TOKEN = f'authorization {{ token: "{SECRET}" }}'


@pytest.mark.parametrize(
    "config, login, credentials",
    [
        (USER, "", NatsCredentials(user="lift", password=SECRET)),
        (TOKEN, "", NatsCredentials(token=SECRET)),
        (USER, f"lift:{SECRET_IN_URL}@", NatsCredentials()),
        (TOKEN, f"{SECRET_IN_URL}@", NatsCredentials()),
        (USER, "other:wrong@", NatsCredentials(user="lift", password=SECRET)),
        (TOKEN, "other:wrong@", NatsCredentials(token=SECRET)),
        ("", f"lift:{SECRET_IN_URL}@", NatsCredentials()),
    ],
    ids=[
        "user",
        "token",
        "user-in-url",
        "token-in-url",
        "user-before-url",
        "token-before-url",
        "not-asked-for",
    ],
)
@each_bridge
async def test_connection_succeeds_with_each_kind_of_login(tmp_path, log, config, login, credentials):
    with start(tmp_path, config) as nats:
        async with connected(nats.url.replace("//", f"//{login}"), credentials=credentials) as connection:
            await check_works(connection)
            await log.wait(f"connected to NATS .* at {nats.url}$")
    assert "s3cr3t" not in log.text


@pytest.mark.parametrize(
    "config, login, credentials",
    [
        (USER, "", NatsCredentials(user="lift", password="s3cr3t")),
        (TOKEN, "", NatsCredentials(token="s3cr3t")),
        (USER, "lift:s3cr3t@", NatsCredentials()),
        (TOKEN, "s3cr3t@", NatsCredentials()),
        (USER, "", NatsCredentials()),
    ],
    ids=["user", "token", "user-in-url", "token-in-url", "nothing"],
)
async def test_refused_login_is_logged_and_retried(tmp_path, log, config, login, credentials):
    with start(tmp_path, config) as nats:
        async with running(nats.url.replace("//", f"//{login}"), credentials=credentials) as connection:
            pauses = await log.wait(rf"again in ([\d.]+) s: {nats.url}: .*Authorization Violation", times=3)
            assert not connection.connected
            assert nats.url in connection.last_error
    assert pauses[:3] == ["0.05", "0.10", "0.20"]
    assert "s3cr3t" not in log.text
    assert "s3cr3t" not in repr(credentials)


@each_bridge
async def test_replaced_credentials_file_is_read_at_the_next_attempt(tmp_path, log, monkeypatch):
    monkeypatch.setattr(outage, "FIRST_LOG_INTERVAL", 0.01)
    monkeypatch.setattr(module, "MAX_RECONNECT_DELAY", 0.1)
    config, user = decentralised()
    file = tmp_path / "user.creds"
    file.write_text("this is no credentials file\n")
    with start(tmp_path, config) as nats:
        async with running(nats.url, credentials=NatsCredentials(credentials=str(file))) as connection:
            await log.wait(f"no NATS yet.*{nats.url}: ")
            file.write_text(decentralised()[1].credentials())
            await log.wait(f"no NATS yet.*{nats.url}: .*Authorization Violation")
            file.unlink()
            await log.wait(f"no NATS yet.*{nats.url}: .*user.creds cannot be read: No such file")
            file.write_text(user.credentials())
            with trio.fail_after(SECONDS):
                await connection.wait_connected()
            await check_works(connection)
    assert user.seed.decode() not in log.text


@pytest.mark.parametrize(
    "url, shown",
    [
        ("nats://u:p@h:4222", "nats://h:4222"),
        ("nats://t@h", "nats://h"),
        ("tls://u:p:@//@h:1", "tls://h:1"),
        ("u:p@h:1", "h:1"),
        ("nats://h:1", "nats://h:1"),
        ("h:1", "h:1"),
    ],
)
def test_url_is_logged_without_password(url, shown):
    assert without_secrets(url) == shown


# -- TLS -----------------------------------------------------------------------------------------------


class Authority:
    """A certificate authority, a nats-server's TLS settings, and contexts as the configuration makes them."""

    def __init__(self, directory):
        self.directory = directory
        directory.mkdir()
        self.ca = trustme.CA()
        self.ca_file = directory / "ca.pem"
        self.ca.cert_pem.write_to_path(self.ca_file)
        self.server = self.pair("server", "127.0.0.1", "localhost")

    def pair(self, name, *identities):
        issued = self.ca.issue_cert(*identities)
        cert, key = self.directory / f"{name}.crt", self.directory / f"{name}.key"
        issued.cert_chain_pems[0].write_to_path(cert)
        issued.private_key_pem.write_to_path(key)
        return cert, key

    def config(self, more=""):
        cert, key = self.server
        return f'tls {{ cert_file: "{cert}", key_file: "{key}", ca_file: "{self.ca_file}", {more} }}'

    def credentials(self, pair=(None, None)):
        config = NatsConfig(tls_ca=self.ca_file, tls_cert=pair[0], tls_key=pair[1])
        return NatsCredentials(tls=nats_ssl_context(config))


@pytest.fixture
def authority(tmp_path):
    return Authority(tmp_path / "authority")


@each_bridge
async def test_connection_over_tls_needs_only_a_ca(tmp_path, authority):
    with start(tmp_path, authority.config()) as nats:
        async with connected(nats.url, credentials=authority.credentials()) as connection:
            await check_works(connection)
            for number in range(20):
                await connection.send(publish("many", b"%d" % number))
            await connection.flush()
            assert connection.reconnects == 0


async def test_optional_tls_is_used(tmp_path, authority):
    with start(tmp_path, authority.config() + "\nallow_non_tls: true") as nats:
        async with connected(nats.url, credentials=authority.credentials()) as connection:
            assert connection.links.current.opened.stream.session is not None
            await check_works(connection)


@each_bridge
async def test_tls_first_handshake_works(tmp_path, authority):
    with start(tmp_path, authority.config("handshake_first: true")) as nats:
        credentials = replace(authority.credentials(), tls_first=True)
        async with connected(nats.url, credentials=credentials) as connection:
            await check_works(connection)


async def test_server_that_verifies_clients_requires_a_certificate(tmp_path, log, authority):
    with start(tmp_path, authority.config("verify: true")) as nats:
        credentials = authority.credentials(authority.pair("client", "client@example.org"))
        async with connected(nats.url, credentials=credentials) as connection:
            await check_works(connection)
        async with running(nats.url, credentials=authority.credentials()) as connection:
            await log.wait(rf"again in .*{nats.url}: .*certificate", times=2)
            assert not connection.connected


@pytest.mark.parametrize("scheme", ["nats", "tls"])
@each_bridge
async def test_server_certificate_of_an_unknown_ca_is_refused(tmp_path, log, authority, scheme):
    anonymous = Authority(tmp_path / "stranger")
    credentials = anonymous.credentials() if scheme == "nats" else NatsCredentials()
    with start(tmp_path, authority.config()) as nats:
        url = nats.url.replace("nats", scheme)
        async with running(url, credentials=credentials) as connection:
            await log.wait(rf"again in .*{url}: TLS fails: .*certificate verify failed", times=2)
            assert not connection.connected


class FalseTlsServer(Peer):
    """Sends more than its INFO line without TLS, then speaks TLS as usual."""

    def __init__(self, authority):
        super().__init__()
        self.context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        self.context.load_cert_chain(*authority.server)

    async def _talk(self, stream):
        self.connections += 1
        await stream.send_all(b'INFO {"tls_required": true}\r\n' + b"MSG a 1 8\r\ninjected\r\n")
        secured = trio.SSLStream(stream, self.context, server_side=True)
        try:
            await secured.do_handshake()
            async for data in secured:
                self.heard += data
                await secured.send_all(b"PONG\r\n" * data.count(b"PING"))
        except trio.BrokenResourceError:
            pass


@each_bridge
async def test_plaintext_before_tls_is_rejected(log, authority, nursery):
    peer = FalseTlsServer(authority)
    await nursery.start(peer.run)
    credentials = NatsCredentials(user="lift", password=SECRET, tls=authority.credentials().tls)
    connection = NatsConnection([peer.url], name="n", purpose="p", credentials=credentials)
    inbox = Inbox()
    await connection.subscriptions.subscribe("a", inbox.sink)
    async with running(connection=connection):
        await log.wait(rf"{peer.url}: the server sent more than its greeting before TLS began: .*injected", 2)
        assert not connection.connected
    assert inbox.values == []
    assert peer.heard == b""


async def test_password_is_not_sent_without_tls(tmp_path, log, authority, nursery):
    # Whoever sits on the wire may have removed the offer of TLS; the password must not be theirs.
    peer = Peer(b'INFO {"auth_required": true, "max_payload": 1048576}\r\n', close=False)
    await nursery.start(peer.run)
    credentials = NatsCredentials(user="lift", password=SECRET, tls=authority.credentials().tls)
    async with running(peer.url, credentials=credentials):
        await log.wait(f"{peer.url}: .*offers no TLS", times=2)
    assert peer.heard == b""
    async with running(peer.url.replace("nats", "tls"), credentials=NatsCredentials(token=SECRET)):
        await log.wait("tls://.*offers no TLS", times=2)
    assert peer.heard == b""


# -- servers that come, go and misbehave ---------------------------------------------------------------


async def test_subscriptions_are_restored_after_a_restart(tmp_path, log):
    with start(tmp_path) as nats:
        async with connected(nats.url) as connection:
            inbox, grouped = Inbox(), Inbox()
            await connection.subscriptions.subscribe("a.*", inbox.sink)
            ended = await connection.subscriptions.subscribe("a.*", Inbox().sink)
            await connection.subscriptions.subscribe("a.b", grouped.sink, queue="g")
            nats.stop()
            await log.wait("lost the connection to NATS")
            assert not connection.connected
            with pytest.raises(NatsUnavailableError):
                await connection.send(publish("a.b", b"lost"))
            assert not connection.enqueue(publish("a.b", b"lost"))
            assert connection.refused_sends == 1
            with pytest.raises(NatsUnavailableError):
                await connection.flush()
            await connection.drain()
            connection.subscriptions.unsubscribe(ended)
            late = Inbox()
            await connection.subscriptions.subscribe("late", late.sink)
            await log.wait("trying again in 0.10 s")
            await trio.to_thread.run_sync(nats.start)
            with trio.fail_after(SECONDS):
                await connection.wait_connected()
            await connection.send(publish("a.b", b"kept") + publish("late", b"kept"))
            assert await late.wait(1) == [b"kept"]
            assert await inbox.wait(1) == [b"kept"]
            assert await grouped.wait(1) == [b"kept"]
            assert connection.reconnects == 1
            assert connection.links.parser.unknown_subscription == 0


async def test_lost_connection_ends_waits(tmp_path, mock_clock):
    """The clock stands still, so no timeout can end them."""
    with start(tmp_path) as nats:
        async with connected(nats.url) as connection:
            freeze(nats.process.pid)
            errors = []

            async def flush():
                try:
                    await connection.flush()
                except NatsUnavailableError as error:
                    errors.append(error)

            async with trio.open_nursery() as waiting:
                waiting.start_soon(flush)
                waiting.start_soon(connection.drain)
                await trio.testing.wait_all_tasks_blocked()
                nats.stop()
            assert len(errors) == 1


REFUSED = "Connection refused"


class Resolver(trio.abc.HostnameResolver):
    """Knows one host, which has two addresses."""

    async def getaddrinfo(self, host, port, *_):
        if host != b"two.test":
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.1", port))] * 2

    async def getnameinfo(self, sockaddr, flags):
        raise NotImplementedError


@pytest.mark.parametrize(
    "host, cause",
    [("127.0.0.1", REFUSED), ("two.test", REFUSED), ("no.test", "unknown host: Name or service not known")],
)
@each_bridge
async def test_cause_of_a_missing_connection_is_logged(log, host, cause):
    trio.socket.set_custom_hostname_resolver(Resolver())
    with refusing() as address:
        url = f"nats://{address.replace('127.0.0.1', host)}"
        async with running(url) as connection:
            await log.wait(f"^no NATS yet, trying again: {url}: {cause}$")
            assert connection.last_error == f"{url}: {cause}"


@each_bridge
async def test_silent_and_full_servers_are_reported(tmp_path, log, nursery, monkeypatch):
    monkeypatch.setattr(dialer, "CONNECT_TIMEOUT", 0.1)
    peer = Peer(close=False)
    await nursery.start(peer.run)
    async with running(peer.url):
        await log.wait(f"{peer.url}: no answer within 0.1 s$", times=2)
    monkeypatch.undo()
    with start(tmp_path, "max_connections: 1") as nats:
        async with connected(nats.url), running(nats.url):
            await log.wait(f"{nats.url}: maximum connections exceeded$", times=2)


@each_bridge
async def test_silent_server_does_not_delay_the_next_one(tmp_path, nursery, monkeypatch):
    monkeypatch.setattr(dialer, "CONNECT_TIMEOUT", 1000)
    peer = Peer(close=False)
    await nursery.start(peer.run)
    with start(tmp_path) as nats:
        async with connected(peer.url, nats.url) as connection:
            await check_works(connection)
            assert peer.connections == 1


async def test_outage_is_logged_once_for_all_connections(tmp_path, log, monkeypatch):
    monkeypatch.setattr(module, "MAX_RECONNECT_DELAY", 0.4)
    with start(tmp_path, USER) as nats:
        nats.stop()
        async with running(nats.url) as one, running(nats.url) as other:
            other.outage = one.outage
            await log.wait(rf"trying again in 0.40 s: {nats.url}: {REFUSED}", times=2)
            assert len(await log.wait("^no NATS yet")) == 1
            await trio.to_thread.run_sync(nats.start)
            await log.wait(f"^no NATS yet, trying again: {nats.url}: Authorization Violation; check the user")
            await log.wait("trying again in 0.40 s: .*Authorization", times=4)
            assert len(await log.wait("^no NATS yet")) == 2


async def test_next_server_is_used_after_a_failure(tmp_path, log, monkeypatch):
    monkeypatch.setattr(transport, "NEXT_SERVER_DELAY", SECONDS)  # a slow first server is still the first
    with start(tmp_path, name="a") as first, start(tmp_path, name="b") as second:
        async with connected(first.url, second.url) as connection:
            await log.wait(f"connected to NATS .* at {first.url}$")
            first.stop()
            await log.wait(f"connected to NATS .* at {second.url}$")
            await check_works(connection)
            await trio.to_thread.run_sync(first.start)
            second.stop()
            await log.wait(f"connected to NATS .* at {first.url}$", times=2)
            await check_works(connection)


async def test_servers_of_the_cluster_are_discovered(tmp_path, log):
    login = "authorization { user: u, password: s3cr3t }\n"
    cluster = login + "cluster { name: c, listen: 127.0.0.1:-1, %s }"
    with start(tmp_path, cluster % "", "a") as first:
        (ports,) = (tmp_path / "a" / "ports").iterdir()
        (route,) = json.loads(ports.read_text())["cluster"]
        async with connected(first.url.replace("//", "//u:s3cr3t@")) as connection:
            assert len(connection.dialer.servers) == 1
            with start(tmp_path, cluster % f"routes: [{route}]", "b") as second:
                with trio.fail_after(SECONDS):
                    while second.url not in map(str, connection.dialer.servers):
                        await trio.sleep(0.01)
                first.stop()
                await log.wait(f"connected to NATS .* at {second.url}$")
                await check_works(connection)
    assert "s3cr3t" not in log.text


async def test_known_servers_are_discovered_over_tls(tmp_path, authority):
    cluster = authority.config() + "\ncluster { name: c, listen: 127.0.0.1:-1, %s }"
    with start(tmp_path, cluster % "", "a") as first:
        (ports,) = (tmp_path / "a" / "ports").iterdir()
        (route,) = json.loads(ports.read_text())["cluster"]
        with start(tmp_path, cluster % f"routes: [{route}]", "b") as second:
            async with connected(first.url, credentials=authority.credentials()) as connection:
                with trio.fail_after(SECONDS):
                    while second.url not in map(str, connection.dialer.servers):
                        await trio.sleep(0.01)
            async with connected(first.url, credentials=authority.credentials()) as connection:
                with trio.fail_after(SECONDS):
                    while second.url not in map(str, connection.dialer.servers):
                        await trio.sleep(0.01)


async def test_denied_subjects_raise_permission_errors(tmp_path, log):
    denied = '{ deny: ["secret.>"] }'
    user = f"{{ user: u, password: p, permissions: {{ subscribe: {denied}, publish: {denied} }} }}"
    config = f"authorization {{ users: [{user}] }}"
    with start(tmp_path, config) as nats:
        async with connected(nats.url, credentials=NatsCredentials(user="u", password="p")) as connection:
            outcomes = {}

            async def subscribe(subject, queue):
                try:
                    outcomes[subject, queue] = await connection.subscriptions.subscribe(
                        subject, Inbox().sink, queue
                    )
                except NatsPermissionError as error:
                    outcomes[subject, queue] = str(error)

            async with trio.open_nursery() as together:
                for subject in ("secret.a", "open.a", "secret.b", "open.b"):
                    together.start_soon(subscribe, subject, "")
                    together.start_soon(subscribe, subject, "group")
            for (subject, _), outcome in outcomes.items():
                if subject.startswith("open"):
                    assert isinstance(outcome, int)
                else:
                    assert f"refuses the subscription to '{subject}'" in outcome
            assert connection.subscriptions.refusals == 4
            # A publish is not answered: it is told in the log, and not a thousand times.
            lines = len(log.lines)
            await connection.send(publish("secret.a", b"1") * 1000)
            await connection.flush()
            assert connection.refused_publishes.count == 1000
            await log.wait("NATS says: Permissions Violation for Publish to")
            assert len(log.lines) - lines < 20
            await check_works(connection)
            assert connection.reconnects == 0


async def test_queue_group_members_share_messages(tmp_path):
    with start(tmp_path) as nats:
        async with connected(nats.url) as one, connected(nats.url) as other:
            shares = [Inbox(), Inbox()]
            everything = Inbox()
            await one.subscriptions.subscribe("work", shares[0].sink, queue="workers")
            await other.subscriptions.subscribe("work", shares[1].sink, queue="workers")
            await other.subscriptions.subscribe("work", everything.sink)
            await one.send(b"".join(publish("work", b"%d" % number) for number in range(200)))
            assert await everything.wait(200) == [b"%d" % number for number in range(200)]
            # The group's messages were sent in front of these answers.
            await one.flush()
            await other.flush()
            assert sorted(map(int, shares[0].values + shares[1].values)) == list(range(200))
            assert shares[0].values
            assert shares[1].values


HELLO = b'INFO {"version": "2.10.0", "max_payload": 1048576}\r\n'


@pytest.mark.parametrize(
    ("version", "warnings"), [("2.9.30", 1), ("2.14.2", 1), ("2.14.3", 0), ("2.15.0-RC.1", 0), ("dev", 0)]
)
async def test_outdated_server_is_reported_once(log, caplog, nursery, version, warnings):
    peer = Peer(HELLO.replace(b"2.10.0", version.encode()), b"PONG\r\n", b"garbage\r\n", close=False)
    await nursery.start(peer.run)
    async with running(peer.url) as connection:
        connection.warns_if_outdated = True
        await log.wait("lost the connection to NATS", times=3)
    assert caplog.text.count("upgrade it to 2.14.3 or later") == warnings


@pytest.mark.parametrize(
    "lines",
    [
        (b"HTTP/1.1 400 Bad Request\r\n\r\n",),
        (b"INFO\r\n",),
        (b"INFO {\r\n",),
        (b"INFO 17\r\n",),
        (b"INFO " + b"[" * 60000 + b"\r\n",),
        (b'INFO {"connect_urls": 3}\r\n', b"PONG\r\n"),
        (b"\xff\x00\xfe\r\n",),
        (b"",),
        (b"x" * (2 << 20),),
        (HELLO, b"-ERR 'maximum connections exceeded'\r\n"),
        (HELLO, b"-ERR\r\n"),
        (HELLO, b"what?\r\n"),
    ],
)
@each_bridge
async def test_peer_that_is_not_a_nats_server_is_reported(log, nursery, lines):
    peer = Peer(*lines)
    await nursery.start(peer.run)
    async with running(peer.url):
        await log.wait(rf"(again in .*{peer.url}: .|lost the connection to NATS)", times=2)
        assert peer.connections >= 2


@pytest.mark.parametrize(
    "garbage",
    [
        b"garbage\r\n",
        b"MSG a b c d e f g\r\n",
        b"MSG a 1 99999999999\r\n",
        b"MSG a 1 1\r\nxyz\r\n",
        b"\n",
        b"x" * 70000,
    ],
)
async def test_garbage_ends_only_the_connection(log, nursery, garbage):
    peer = Peer(HELLO, b"PONG\r\n", garbage, close=False)
    await nursery.start(peer.run)
    async with running(peer.url) as connection:
        await log.wait("not the NATS protocol")
        # A server that fails right after the handshake is not retried without a pause.
        await log.wait(
            r"lost the connection to NATS \(not the NATS protocol.*reconnecting in 0.20 s", times=1
        )
        assert peer.connections >= 3
        assert connection.reconnects >= 3


@pytest.mark.parametrize(
    "info", [b"INFO []\r\n", b"INFO {\r\n", b"INFO " + b"[" * 60000 + b"\r\n", b"INFO \xff\r\n"]
)
async def test_invalid_later_info_is_ignored(tmp_path, nursery, info):
    mark = b"MSG works 1 2\r\nok\r\n"
    peer = Peer(HELLO, b"PONG\r\n", info + mark, close=False)
    await nursery.start(peer.run)
    inbox = Inbox()
    connection = NatsConnection([peer.url], name="n", purpose="p", credentials=NatsCredentials())
    await connection.subscriptions.subscribe("works", inbox.sink)
    async with asyncio_bridge.BRIDGE.opened(), trio.open_nursery() as tasks:
        tasks.start_soon(connection.run)
        assert await inbox.wait(1) == [b"ok"]
        assert connection.connected
        tasks.cancel_scope.cancel()


async def test_silent_server_is_detected(tmp_path, log, mock_clock):
    with start(tmp_path) as nats:
        async with connected(nats.url) as connection:
            await check_works(connection)
            freeze(nats.process.pid)
            warning = "lost the connection to NATS (NATS was silent for"
            await advance_until(mock_clock, lambda: warning in log.text, 1)
            os.kill(nats.process.pid, signal.SIGCONT)
            mock_clock.jump(module.MAX_RECONNECT_DELAY)
            await spin_until(lambda: connection.connected)
            await check_works(connection)


async def test_responsive_server_keeps_its_connection(tmp_path, mock_clock):
    with start(tmp_path) as nats:
        paced = trio.Event()

        async def pace(_):
            if not paced.is_set():
                paced.set()
                # Far beyond the timeout for silent servers, which does not apply while reading is paused.
                for _ in range(2 * link.LOST_PINGS):
                    mock_clock.jump(0.02)
                    await trio.testing.wait_all_tasks_blocked()

        async with connected(nats.url, ping_interval=0.02, pace=pace) as connection:
            await check_works(connection)
            assert paced.is_set()
            assert connection.reconnects == 0


async def test_flush_waits_for_unread_messages(tmp_path, mock_clock):
    with start(tmp_path) as nats:
        held = trio.Event()

        async def pace(_):
            if inbox.values and not held.is_set():
                held.set()
                await trio.testing.wait_all_tasks_blocked()
                for _ in range(3 * link.SILENT_PINGS):
                    mock_clock.jump(module.PING_INTERVAL)
                    await trio.testing.wait_all_tasks_blocked()

        inbox = Inbox()
        async with connected(nats.url, pace=pace) as connection:
            sid = await connection.subscriptions.subscribe("a", inbox.sink)
            await connection.send(publish("a", b"1"))
            await held.wait()
            await connection.send(publish("a", b"2"))
            await connection.subscriptions.finish([sid])
            assert inbox.values == [b"1", b"2"]


async def test_slow_server_delays_senders(tmp_path):
    piece = publish("slow", b"x" * 1000000)
    with start(tmp_path) as nats:
        async with connected(nats.url) as receiver, connected(nats.url) as connection:
            inbox = Inbox()
            await receiver.subscriptions.subscribe("slow", inbox.sink)
            freeze(nats.process.pid)
            sent = 0

            async def send():
                nonlocal sent
                for _ in range(60):
                    await connection.send(piece)
                    sent += 1

            async with trio.open_nursery() as sending:
                sending.start_soon(send)
                with trio.fail_after(SECONDS):
                    while connection.pending_bytes < MAX_PENDING:
                        await trio.sleep(0.01)
                await trio.testing.wait_all_tasks_blocked()
                assert sent < 60
                assert connection.pending_bytes < MAX_PENDING + len(piece)
                assert not connection.enqueue(b"PING\r\n")
                assert connection.refused_sends == 1
                sending.start_soon(connection.wait_room)
                os.kill(nats.process.pid, signal.SIGCONT)
            await connection.flush()
            await trio.testing.wait_all_tasks_blocked()  # the answer may overtake the sender
            assert connection.pending_bytes == 0
            assert len(await inbox.wait(60)) == 60


async def test_lost_connection_ends_waiting_senders(tmp_path):
    piece = publish("slow", b"x" * 1000000)
    with start(tmp_path) as nats:
        async with connected(nats.url) as connection:
            freeze(nats.process.pid)
            ended = []

            async def send():
                with pytest.raises(NatsUnavailableError):
                    while True:
                        await connection.send(piece)
                ended.append(True)

            async with trio.open_nursery() as sending:
                sending.start_soon(send)
                with trio.fail_after(SECONDS):
                    while connection.pending_bytes < MAX_PENDING:
                        await trio.sleep(0.01)
                sending.start_soon(connection.wait_room)
                nats.stop()
            assert ended
            assert connection.pending_bytes == 0


async def test_maximum_payload_comes_from_the_server(tmp_path):
    with start(tmp_path, "max_payload: 4096") as nats:
        async with connected(nats.url) as connection:
            assert connection.max_payload == 4096
            nats.stop()


async def test_changed_maximum_payload_is_noticed(tmp_path, log):
    with start(tmp_path, "max_payload: 4096") as nats:
        async with connected(nats.url) as connection, trio.open_nursery() as watch:
            watch.start_soon(connection.payload_limit.run)
            for limit in (8192, 1024):
                nats.reload(f"max_payload: {limit}")
                with trio.fail_after(SECONDS):
                    while connection.max_payload != limit:
                        connection.payload_limit._polled_at = -math.inf
                        await connection.payload_limit.refresh()
            await log.wait("the maximum payload of NATS is now 1024 bytes, no longer 8192")
            assert connection.reconnects == 0
            watch.cancel_scope.cancel()


# -- cancellation --------------------------------------------------------------------------------------


class StepCounter(trio.abc.Instrument):
    """Cancels a scope before the step of number `at`; steps are those of any task while it watches."""

    def __init__(self, scope, at):
        self.scope = scope
        self.left = at

    def before_task_step(self, task):
        self.left -= 1
        if self.left == 0:
            self.scope.cancel()


@pytest.mark.soak
@each_bridge
async def test_cancellation_at_any_moment_leaves_no_connection(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "FIRST_RECONNECT_DELAY", 0.001)

    async def life(nats, at):
        """Connect, subscribe, publish; the number of steps that were left when it was over."""
        async with asyncio_bridge.BRIDGE.opened() as loop:
            with trio.CancelScope() as scope:
                counter = StepCounter(scope, at)
                connection = NatsConnection(
                    [f"nats://{nobody}", nats.url],
                    name="n",
                    purpose="p",
                    credentials=NatsCredentials(user="u", password="p"),
                )
                inbox = Inbox()
                trio.lowlevel.add_instrument(counter)
                try:
                    async with trio.open_nursery() as nursery:
                        nursery.start_soon(connection.run)
                        await connection.wait_connected()
                        await connection.subscriptions.subscribe("s", inbox.sink)
                        await connection.send(publish("s", b"v"))
                        await inbox.wait(1)
                        nursery.cancel_scope.cancel()
                finally:
                    trio.lowlevel.remove_instrument(counter)
            assert not connection.connected
            assert loop is None or not asyncio.all_tasks(loop)
        return counter.left

    def descriptors():
        gc.collect()
        return len(os.listdir("/dev/fd"))

    with refusing() as nobody, start(tmp_path, "authorization { user: u, password: p }") as nats:
        await life(nats, 1 << 30)
        gc.collect()
        gc.freeze()  # so that each collection looks at one life, and not at all that the tests have imported
        before = descriptors()
        at = 0
        while True:
            at += soak(5, 2)
            if await life(nats, at) > 0:
                break
            assert descriptors() == before, f"cancelled at step {at}"
        gc.unfreeze()
        assert at > 50
