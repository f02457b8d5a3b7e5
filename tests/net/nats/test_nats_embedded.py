"""The embedded NATS server: start, supervision, restart and stop."""

import json
import logging
import os
import re
import signal
import socket
import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from urllib.parse import urlsplit

import pytest
import trio
import trio.testing
import trustme
from forked_programs import program
from nats_connections import check_works, connected, running
from ports import free_port
from waiting import until_async

from liftbridge.net.nats import embedded
from liftbridge.net.nats.embedded import EmbeddedNats, EmbeddedNatsError, find_nats_server
from liftbridge.net.nats.transport import NatsCredentials

LOG = logging.getLogger("test.nats.server")


def make(runtime_dir: Path, **options: object) -> EmbeddedNats:
    """An embedded server on a free port of 127.0.0.1, unless the options say otherwise."""
    if "config_file" not in options:
        options = {"host": "127.0.0.1", "port": 0} | options
    return EmbeddedNats(log_to=LOG, runtime_dir=runtime_dir, **options)  # type: ignore[arg-type]


def alive(pid: int) -> bool:
    """Whether the process runs; one that has ended but was not reaped by its new parent does not."""
    state = subprocess.run(
        ["ps", "-o", "stat=", "-p", str(pid)], capture_output=True, text=True
    ).stdout.strip()
    return bool(state) and not state.startswith("Z")


def address(url: str) -> tuple[str, int]:
    parts = urlsplit(url)
    assert parts.hostname and parts.port
    return parts.hostname, parts.port


def free(host: str, port: int) -> bool:
    """Whether a server could bind the address, as a restarted nats-server will."""
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
            probe.listen()
        except OSError:
            return False
        return True


def accepts(url: str) -> bool:
    """Whether something listens there."""
    with socket.socket() as probe:
        return probe.connect_ex(address(url)) == 0


def guards(runtime_dir: Path) -> list[str]:
    """The processes that mention this runtime directory: nats-server and its guard."""
    lines = subprocess.run(
        ["ps", "-ww", "-eo", "pid=,stat=,args="], capture_output=True, text=True, check=True
    ).stdout
    return [line for line in lines.splitlines() if str(runtime_dir) in line and line.split()[1][0] != "Z"]


class Client:
    """A NATS client of a few lines, with everything visible."""

    def __init__(self, stream: trio.abc.Stream) -> None:
        self._stream = stream
        self._buffer = b""

    async def line(self) -> bytes:
        while b"\r\n" not in self._buffer:
            chunk = await self._stream.receive_some(65536)
            assert chunk, "the server closed the connection"
            self._buffer += chunk
        line, self._buffer = self._buffer.split(b"\r\n", 1)
        if line == b"PING":  # from a server that measures the round trip
            await self.send(b"PONG\r\n")
            return await self.line()
        return line

    async def send(self, data: bytes) -> None:
        await self._stream.send_all(data)

    async def connect(self) -> dict[str, object]:
        info = await self.line()
        await self.send(b'CONNECT {"verbose":false}\r\nPING\r\n')
        assert await self.line() == b"PONG"
        return json.loads(info.removeprefix(b"INFO "))


@asynccontextmanager
async def open_client(url: str) -> AsyncIterator[Client]:
    async with await trio.open_tcp_stream(*address(url)) as stream:
        yield Client(stream)


@pytest.fixture(autouse=True)
def _quiet(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    caplog.set_level(logging.DEBUG, logger=LOG.name)
    yield


async def test_embedded_server_passes_messages_and_stops_with_its_owner(
    nursery: trio.Nursery, tmp_path: Path
) -> None:
    nats = make(tmp_path / "run", port=free_port())  # no other test takes it when it is released
    url = await nursery.start(nats.run)
    async with open_client(url) as client:
        info = await client.connect()
        assert "jetstream" not in info
        await client.send(b"SUB a 1\r\nPUB a 5\r\nhello\r\n")
        assert (await client.line(), await client.line()) == (b"MSG a 1 5", b"hello")
    assert len(guards(tmp_path)) == 2
    pid = nats.pid
    assert pid is not None and alive(pid)
    nursery.cancel_scope.cancel()
    with trio.CancelScope(shield=True):
        await until_async(lambda: not alive(pid) and free(*address(url)))
        await until_async(lambda: guards(tmp_path) == [])
    assert nats.restarts == 0


async def test_embedded_server_leaves_no_process(tmp_path: Path) -> None:
    nats = make(tmp_path / "run")
    async with trio.open_nursery() as nursery:
        await nursery.start(nats.run)
        pid = nats.pid
        nursery.cancel_scope.cancel()
    assert pid is not None and not alive(pid)
    assert nats.pid is None


async def test_cancelled_start_leaves_no_process(tmp_path: Path) -> None:
    for checkpoints in range(0, 40, 4):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(make(tmp_path / "run").run)
            for _ in range(checkpoints):
                await trio.lowlevel.checkpoint()
            nursery.cancel_scope.cancel()
        await until_async(lambda: guards(tmp_path) == [])


async def test_dead_embedded_server_is_restarted_on_the_same_port(
    nursery: trio.Nursery, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    # The kernel could give a port of its own choice to another test while the server is down.
    nats = make(tmp_path / "run", port=free_port())
    url = await nursery.start(nats.run)
    for count in (1, 2):
        first = nats.pid
        assert first is not None
        os.kill(first, signal.SIGKILL)
        await until_async(
            lambda count=count, first=first: nats.restarts == count and nats.pid not in (None, first)
        )
        await until_async(lambda: accepts(url))
        async with open_client(url) as client:
            await client.connect()
    deaths = [record for record in caplog.records if "was killed by SIGKILL" in record.getMessage()]
    assert len(deaths) == 2 and all(record.levelno == logging.ERROR for record in deaths)
    assert [re.findall(r"[\d.]+ s$", record.getMessage()) for record in deaths] == [["0.1 s"], ["0.2 s"]]
    await until_async(lambda: len(guards(tmp_path)) == 2)


OWNER = """
import logging, sys, trio
from pathlib import Path
from liftbridge.net.nats.embedded import EmbeddedNats

async def main():
    nats = EmbeddedNats(
        host="127.0.0.1", port=int(sys.argv[2]), log_to=logging.getLogger("x"), runtime_dir=Path(sys.argv[1])
    )
    async with trio.open_nursery() as nursery:
        url = await nursery.start(nats.run)
        print(url, nats.pid, flush=True)

trio.run(main)
"""


async def test_embedded_server_ends_with_a_killed_owner(tmp_path: Path) -> None:
    port = free_port()
    for _ in range(2):  # the second owner takes over the port of the first
        with program("-c", OWNER, tmp_path, port) as owner:
            url, pid = (await trio.to_thread.run_sync(owner.stdout.readline)).split()
            host, port = address(url)
            assert alive(int(pid)) and not free(host, port)
            owner.process.kill()
            await until_async(lambda pid=pid, host=host, port=port: free(host, port) and not alive(int(pid)))
        await until_async(lambda: guards(tmp_path) == [])


async def test_start_waits_for_the_previous_server_to_free_the_port(nursery, tmp_path, caplog, monkeypatch):
    monkeypatch.setattr(embedded, "_STOP_SECONDS", 60)
    caplog.set_level(logging.INFO)
    port = free_port()
    with program("-c", OWNER, tmp_path, port) as owner:
        url, _ = (await trio.to_thread.run_sync(owner.stdout.readline)).split()

        async def kill_owner():
            await until_async(lambda: "waiting for the previous" in caplog.text)
            owner.process.kill()

        nursery.start_soon(kill_owner)
        assert await nursery.start(make(tmp_path, port=port).run) == url


async def test_previous_server_on_another_port_does_not_prevent_the_start(
    nursery, tmp_path, caplog, monkeypatch
):
    monkeypatch.setattr(embedded, "_STOP_SECONDS", 0.05)
    urls = {await nursery.start(make(tmp_path).run) for _ in range(2)}
    assert len(urls) == 2 and all(map(accepts, urls))
    assert f"started earlier still runs in {tmp_path}" in caplog.text


async def test_embedded_server_ignores_ctrl_c(nursery: trio.Nursery, tmp_path: Path) -> None:
    nats = make(tmp_path)
    await nursery.start(nats.run)
    assert nats.pid is not None
    assert os.getpgid(nats.pid) != os.getpgid(0)


async def fails(nats: EmbeddedNats) -> str:
    """Run a server that cannot start, and return the error text."""
    with pytest.raises(EmbeddedNatsError) as error:
        await nats.run()
    return str(error.value)


async def test_used_port_is_reported(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        message = await fails(make(tmp_path, port=taken.getsockname()[1]))
    assert "does not start: it ended with status 1" in message
    assert "address already in use" in message and "--nats-servers" in message


async def test_invalid_configuration_file_is_reported(tmp_path: Path) -> None:
    config = tmp_path / "nats.conf"
    config.write_text("port: -1\nfoo: bar\n")
    assert 'unknown field "foo"' in await fails(make(tmp_path / "run", config_file=config))
    assert "no such file" in await fails(make(tmp_path / "run", config_file=tmp_path / "none.conf"))


async def test_unwritable_runtime_directory_is_reported(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    assert "Not a directory" in await fails(make(tmp_path / "file" / "run"))


async def test_invalid_program_is_reported(tmp_path: Path) -> None:
    assert "not an executable file" in await fails(make(tmp_path, program=tmp_path / "no-such-program"))


async def test_server_that_never_listens_is_stopped(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    program = tmp_path / "sleeper"
    program.write_text("#!/bin/sh\necho '[1] [INF] thinking' >&2\nexec sleep 1000\n")
    program.chmod(0o755)
    message = await fails(make(tmp_path / "run", program=program))
    assert "does not start: it did not accept clients within 10 s" in message
    await until_async(lambda: guards(tmp_path) == [])  # the guard ends by itself, a moment later


async def test_a_server_that_ignores_sigterm_is_killed(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    program = tmp_path / "stubborn"
    program.write_text("#!/bin/sh\ntrap '' TERM\nwhile :; do sleep 1; done\n")
    program.chmod(0o755)
    assert "within 10 s" in await fails(make(tmp_path / "run", program=program))
    await until_async(lambda: guards(tmp_path) == [])  # the guard ends by itself, a moment later


async def test_configuration_file_replaces_all_settings(nursery: trio.Nursery, tmp_path: Path) -> None:
    config = tmp_path / "nats.conf"
    store, log_file = tmp_path / "js", tmp_path / "nats.log"
    config.write_text(
        f"host: 127.0.0.1\nport: -1\nmax_payload: 4321\n"
        f'log_file: "{log_file}"\njetstream {{ store_dir: "{store}" }}\n'
    )
    text = config.read_text()
    url = await nursery.start(make(tmp_path / "run", config_file=config).run)
    async with open_client(url) as client:
        info = await client.connect()
    assert info["max_payload"] == 4321 and info["jetstream"] is True
    assert config.read_text() == text and "Server is ready" in log_file.read_text()


async def test_file_without_a_host_opens_its_ports_on_loopback(nursery, tmp_path):
    config = tmp_path / "nats.conf"
    config.write_text("port: -1\nhttp_port: -1\n")
    nats = make(tmp_path / "run", config_file=config)
    assert await nursery.start(nats.run) == nats.bound_url
    (ports,) = (tmp_path / "run" / "ports").iterdir()
    hosts = {kind: [address(url)[0] for url in urls] for kind, urls in json.loads(ports.read_text()).items()}
    assert hosts == {"nats": ["127.0.0.1"], "monitoring": ["127.0.0.1"]}


async def test_route_port_without_an_address_is_refused(tmp_path):
    config = tmp_path / "nats.conf"
    config.write_text("listen: 127.0.0.1:-1\ncluster { name: c, port: -1 }\n")
    assert "`cluster` has a port but no address" in await fails(make(tmp_path / "run", config_file=config))


async def test_configuration_file_can_enable_tls(nursery: trio.Nursery, tmp_path: Path) -> None:
    pair = trustme.CA().issue_cert("localhost")
    pair.private_key_pem.write_to_path(str(tmp_path / "key"))
    pair.cert_chain_pems[0].write_to_path(str(tmp_path / "cert"))
    for first in ("false", "true"):
        config = tmp_path / f"{first}.conf"
        config.write_text(
            f"host: 127.0.0.1\nport: -1\n"
            f'tls {{ cert_file: "{tmp_path}/cert", key_file: "{tmp_path}/key", handshake_first: {first} }}\n'
        )
        url = await nursery.start(make(tmp_path / f"run-{first}", config_file=config).run)
        assert url.startswith("tls://127.0.0.1:")


async def test_server_on_all_interfaces_is_reached_through_loopback(
    nursery: trio.Nursery, tmp_path: Path
) -> None:
    nats = make(tmp_path, host="")
    url = await nursery.start(nats.run)
    assert address(url)[0] == "127.0.0.1"
    assert address(nats.bound_url) == ("0.0.0.0", address(url)[1])


def test_default_is_the_usual_port_on_loopback(tmp_path: Path) -> None:
    nats = EmbeddedNats(log_to=LOG, runtime_dir=tmp_path)
    text = nats._write_config().read_text()
    assert 'host: "127.0.0.1"\nport: 4222\n' in text
    assert "http" not in text and "jetstream" not in text


@pytest.mark.parametrize(
    "login",
    [
        {"user": "lift", "password": "secret-17"},
        {"user": "ä b", "password": '1234"\\$x # ; }\t'},
        {"user": "lift", "password": "123456"},
        {"token": "t{0}ken"},
    ],
)
async def test_clients_need_the_login(nursery: trio.Nursery, tmp_path: Path, login: dict[str, str]) -> None:
    url = await nursery.start(make(tmp_path, **login).run)
    async with connected(url, credentials=NatsCredentials(**login)) as connection:
        await check_works(connection)
    async with running(url) as stranger:
        with trio.fail_after(20):
            while "authorization violation" not in stranger.last_error.lower():
                await trio.sleep(0.01)
    assert (tmp_path / "nats-server.conf").stat().st_mode & 0o777 == 0o600


async def test_subscriber_can_lag_by_a_burst(nursery: trio.Nursery, tmp_path: Path) -> None:
    """By default, nats-server disconnects subscribers that are 64 MiB behind."""
    url = await nursery.start(make(tmp_path).run)
    async with open_client(url) as reader, open_client(url) as writer:
        await reader.connect()
        await writer.connect()
        await reader.send(b"SUB burst 1\r\nPING\r\n")
        assert await reader.line() == b"PONG"
        message = b"PUB burst 1000000\r\n" + b"x" * 1_000_000 + b"\r\n"
        for _ in range(90):
            await writer.send(message)
        await writer.send(b"PING\r\n")
        assert await writer.line() == b"PONG"
        await reader.send(b"PING\r\n")
        wanted = 90 * (len(b"MSG burst 1 1000000\r\n") + 1_000_000 + 2) + len(b"PONG\r\n")
        with trio.fail_after(60):
            received = len(reader._buffer)
            protocol = reader._buffer.translate(None, b"x")
            while b"PONG\r\n" not in protocol:
                chunk = await reader._stream.receive_some(1 << 20)
                assert chunk, f"cut off after {received} bytes"
                received += len(chunk)
                protocol += chunk.translate(None, b"x")
        # The server sends a PING of its own about two seconds after a client connects.
        assert received - protocol.count(b"PING\r\n") * len(b"PING\r\n") == wanted


async def test_log_lines_of_the_embedded_server_keep_their_levels(
    nursery: trio.Nursery, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    config = tmp_path / "nats.conf"
    config.write_text("host: 127.0.0.1\nport: -1\ndebug: true\n")
    url = await nursery.start(make(tmp_path / "run", config_file=config).run)
    async with open_client(url) as client:
        await client.line()
        await client.send(b"nonsense\r\n")
        while await client.line() != b"-ERR 'Unknown Protocol Operation'":
            pass

    def seen(level: int, part: str) -> bool:
        return any(record.levelno == level and part in record.getMessage() for record in caplog.records)

    await until_async(lambda: seen(logging.INFO, "Server is ready"))
    await until_async(lambda: seen(logging.DEBUG, "Client connection created"))
    await until_async(lambda: seen(logging.ERROR, "parse") or seen(logging.ERROR, "parser"))
    assert all(record.getMessage() == record.getMessage().strip() for record in caplog.records)


@pytest.mark.parametrize(
    ("line", "level", "message"),
    [
        (b"[1] 2026/01/02 03:04:05.678901 [INF] text [x]", logging.INFO, "text [x]"),
        (b"[1] 2026/01/02 03:04:05.678901 +0200 [INF] text", logging.INFO, "text"),
        (b"[1] [INF]   Version:  2", logging.INFO, "Version:  2"),
        (b"[1] [TRC] t", logging.DEBUG, "t"),
        (b"[1] [DBG] d", logging.DEBUG, "d"),
        (b"[1] [WRN] w", logging.WARNING, "w"),
        (b"[1] [ERR] e", logging.ERROR, "e"),
        (b"[1] [FTL] f", logging.CRITICAL, "f"),
        (
            b"[1] [INF] 127.0.0.1 - Slow Consumer Detected: x",
            logging.WARNING,
            "127.0.0.1 - Slow Consumer Detected: x",
        ),
        (b"panic: something", logging.WARNING, "panic: something"),
        (b"\xff\xfe", logging.WARNING, "\ufffd\ufffd"),
        (b"%s [1] %d", logging.WARNING, "%s [1] %d"),
    ],
)
def test_log_line_is_split_into_level_and_message(
    line: bytes, level: int, message: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    make(tmp_path)._forward_line(line)
    assert [(record.levelno, record.getMessage()) for record in caplog.records] == [(level, message)]


async def test_endless_log_line_takes_no_memory(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    program = tmp_path / "babbler"
    program.write_text("#!/bin/sh\nhead -c 3000000 /dev/zero | tr '\\0' x >&2\n")
    program.chmod(0o755)
    assert "ended with status 0" in await fails(make(tmp_path / "run", program=program))
    assert max(len(record.getMessage()) for record in caplog.records) <= embedded._LINE_MAX_BYTES


def test_program_of_the_wheel_takes_precedence() -> None:
    found = find_nats_server()
    assert found.name == "nats-server"
    output = subprocess.run([found, "--version"], capture_output=True, text=True, check=True).stdout
    assert output.startswith("nats-server: v2.")
