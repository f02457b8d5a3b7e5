"""When two servers have the same id, the second one stops."""

from __future__ import annotations

import re
import uuid
from contextlib import asynccontextmanager

import pytest
import trio
from harness import Nats
from waiting import TIMEOUT, until_async

from liftbridge.broker.cluster.safeguards import duplicate_ids as module
from liftbridge.broker.cluster.safeguards.duplicate_ids import DuplicateIdDetector, DuplicateIdError
from liftbridge.broker.peers import ClusterSecrets
from liftbridge.native._wire import MessageCollectingSink
from liftbridge.net.nats.asyncio_bridge import BRIDGE
from liftbridge.net.nats.connection import NatsConnection
from liftbridge.net.nats.transport import NatsCredentials

SECRET = b"of the cluster"
LOW, HIGH = uuid.UUID(int=1), uuid.UUID(int=2)
ORDERS = [(LOW, HIGH), (HIGH, LOW)]


class Runs:
    """Runs of the server `one`; `reached` are those that answer at their address."""

    def __init__(self, url: str, nursery: trio.Nursery) -> None:
        self.url = url
        self.nursery = nursery
        self.reached: set[uuid.UUID] = set()
        self.ended: dict[uuid.UUID, str] = {}

    async def connection(self) -> NatsConnection:
        connection = NatsConnection([self.url], name="test", purpose="test", credentials=NatsCredentials())
        self.nursery.start_soon(connection.run)
        await connection.wait_connected()
        return connection

    async def make(self, incarnation: uuid.UUID, secret: bytes = b"") -> DuplicateIdDetector:
        async def who_is(server_id: str, address: tuple[str, int]) -> uuid.UUID | None:
            found = uuid.UUID(int=address[1])
            return found if server_id == "one" and found in self.reached else None

        address = ("127.0.0.1", incarnation.int)
        connection = await self.connection()
        return DuplicateIdDetector(
            connection, "test", "one", incarnation, address, ClusterSecrets(secret), who_is
        )

    async def run(self, run: DuplicateIdDetector) -> None:
        """Watch for other servers. When this ends, `ended` has the reason, and requests get no answer."""
        try:
            await run.run()
        except DuplicateIdError as error:
            self.ended[uuid.UUID(bytes=run._incarnation)] = str(error)

    async def wait_ended(self) -> None:
        while not self.ended:
            await trio.sleep(0.01)


@asynccontextmanager
async def runs(tmp_path, nats_config=""):
    with Nats(tmp_path / "nats", nats_config) as nats, trio.fail_after(60):
        async with BRIDGE.opened(), trio.open_nursery() as nursery:
            yield Runs(nats.url, nursery)
            nursery.cancel_scope.cancel()


@pytest.fixture(autouse=True)
def _slow_server_does_not_count_as_gone(monkeypatch):
    monkeypatch.setattr(module, "PROBE_TIMEOUT", TIMEOUT)


@pytest.mark.parametrize("secret", [b"", SECRET])
async def test_second_server_stops_and_names_the_first(tmp_path, secret):
    async with runs(tmp_path) as found:
        await (await found.make(LOW, secret)).claim()
        for _ in range(2):
            with pytest.raises(DuplicateIdError) as caught:
                await (await found.make(HIGH, secret)).claim()
            since = r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d UTC"
            assert re.search(f"server one runs already, at 127.0.0.1:1 since {since}", str(caught.value))


async def test_restarted_server_does_not_wait_for_itself(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "PROBE_TIMEOUT", 3600)
    async with runs(tmp_path) as found:
        outer = found.nursery
        async with trio.open_nursery() as found.nursery:
            await (await found.make(LOW)).claim()
            found.nursery.cancel_scope.cancel()  # which ends its connection, as when its process is killed
        found.nursery = outer
        while await _listened_to(found):
            pass
        await (await found.make(HIGH)).claim()


async def _listened_to(found: Runs) -> bool:
    """Whether NATS has a subscriber with the inbox of server `one`."""
    answers: list[bytes] = []

    class Owner:
        def on_messages(self) -> None:
            answers.extend(payload for _, _, payload in sink.take())

    sink = MessageCollectingSink(Owner())
    connection = await found.connection()
    await connection.subscriptions.subscribe("answer", sink)
    await connection.send(b"PUB test.servers.id.one answer 0\r\n\r\n")
    await connection.flush()
    return b"" not in answers


@pytest.mark.parametrize("order", ORDERS)
async def test_silent_server_counts_as_gone_until_it_returns(tmp_path, monkeypatch, order):
    """A suspended process keeps running when a copy has started meanwhile."""
    monkeypatch.setattr(module, "PROBE_TIMEOUT", 0.05)
    monkeypatch.setattr(module, "PROBE_INTERVAL", 0.05)
    async with runs(tmp_path) as found:
        first = await found.make(order[0])
        await first.claim()
        first._began -= 3600  # older by more than any delay of a message, which counts as uptime
        answer, first._answer = first._answer, lambda other: None
        second = await found.make(order[1])
        await second.claim()
        found.reached = set(order)
        found.nursery.start_soon(found.run, second)
        first._answer = answer
        found.nursery.start_soon(found.run, first)
        await found.wait_ended()
        assert found.ended.keys() == {order[1]}


async def test_one_of_two_simultaneous_servers_keeps_running(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "PROBE_INTERVAL", 0.05)
    async with runs(tmp_path) as found:
        found.reached = {LOW, HIGH}
        both = [await found.make(incarnation) for incarnation in (LOW, HIGH)]

        async def start(run: DuplicateIdDetector) -> None:
            try:
                await run.claim()
            except DuplicateIdError as error:
                found.ended[uuid.UUID(bytes=run._incarnation)] = str(error)
            else:
                await found.run(run)

        for run in both:
            found.nursery.start_soon(start, run)
        await found.wait_ended()
        (ended,) = found.ended
        (stays,) = {LOW, HIGH} - {ended}
        for _ in range(3):  # it has asked again, and heard what there is to hear
            await both[stays.int - 1]._ask()
            await both[stays.int - 1]._connection.flush()
        assert found.ended.keys() == {ended}


async def test_forged_message_without_secret_stops_no_server(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(module, "PROBE_TIMEOUT", 0.05)
    monkeypatch.setattr(module, "PROBE_INTERVAL", 0.05)
    async with runs(tmp_path) as found:
        first, second = await found.make(LOW), await found.make(HIGH)
        await first.claim()
        first._began -= 3600  # older by more than any delay of a message, which counts as uptime
        answer, first._answer = first._answer, lambda other: None
        await second.claim()
        first._answer = answer
        found.nursery.start_soon(found.run, second)
        while "It does not answer there" not in caplog.text:
            await trio.sleep(0.01)
        assert not found.ended
        found.reached = {LOW}
        await found.wait_ended()


async def test_server_without_secret_does_not_prevent_a_start(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(module, "PROBE_TIMEOUT", 0.2)
    async with runs(tmp_path) as found:
        await (await found.make(LOW, b"guessed")).claim()
        await (await found.make(HIGH, SECRET)).claim()
        warning = "a process without the secret of this cluster claims to be server one"
        await until_async(lambda: warning in caplog.text)


async def test_copy_without_secret_stops(tmp_path):
    async with runs(tmp_path) as found:
        await (await found.make(LOW, SECRET)).claim()
        with pytest.raises(DuplicateIdError):
            await (await found.make(HIGH)).claim()


async def test_garbage_stops_no_server(tmp_path):
    async with runs(tmp_path) as found:
        run = await found.make(LOW)
        await run.claim()
        connection = await found.connection()
        for subject in (run._subject, run._inbox(LOW.bytes)):
            for payload in (b"\xff", b"x" * 2000, b"\x0a\x02ab"):
                await connection.send(b"PUB %s %d\r\n%s\r\n" % (subject.encode(), len(payload), payload))
        await connection.flush()
        await run._connection.flush()
        assert run._other is None


async def test_server_starts_without_permission_to_publish(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(module, "PROBE_TIMEOUT", 3600)
    user = '{user: u, password: p, permissions: {publish: {deny: "*.servers.id.>"}}}'
    async with runs(tmp_path, f"authorization {{users: [{user}]}}\nno_auth_user: u") as found:
        run = await found.make(LOW)
        await run.claim()
        assert "id cannot be detected" in caplog.text
        await run.run()  # it ends: there is nothing to look for
