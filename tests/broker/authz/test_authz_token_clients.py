"""Identification of clients by token: expiry, revocation and the cost of checks."""

import threading
import time
from dataclasses import replace
from unittest import mock

import pytest
import trio
import trio.testing

from liftbridge.broker.authz import TokenAuthenticator, token_clients
from liftbridge.core.metadata.access import AccessTable, ChangeAccessOperation, StoredToken
from liftbridge.net.rpc import AdmissionPendingException, CallContext, RpcFailedError, StatusCode
from liftbridge.protocol import token_file as tokens
from liftbridge.protocol.token_file import NEVER, TokenEntry, TokenFileError

PASSWORD = "correct horse battery"


def call(text: str | None, peer: str = "ipv4:10.0.0.1:1") -> CallContext:
    metadata = (("user-agent", "x"),) if text is None else (("user-agent", "x"), ("authorization", text))
    return CallContext("/proto.API/Publish", peer, metadata=metadata)


@pytest.fixture(name="path")
def _path(tmp_path):
    (tmp_path / "tokens").touch()
    return tmp_path / "tokens"


def cheap_password():
    """Return an entry and credentials for "ann". At the real cost, each check takes a quarter of a second."""
    cost = 1 << 10, 8, 1
    with mock.patch.object(tokens, "_SCRYPT_COST", cost):
        entry, credentials = tokens.with_password("ann", NEVER, PASSWORD)
    return replace(entry, cost=cost), credentials


def put(path, *entries):
    path.write_text("".join(entry.line() for entry in entries))


async def identified(clients, context) -> str | None:
    """Identify a caller as the gRPC server does."""
    while True:
        try:
            return clients.identify(context)
        except AdmissionPendingException as undecided:
            wait = undecided.wait
        await wait()


async def refused(clients, text, code=StatusCode.UNAUTHENTICATED):
    with pytest.raises(RpcFailedError) as error:
        await identified(clients, call(text))
    assert error.value.status.status_code is code
    return error.value.status.status_message


async def test_token_identifies_its_client(path):
    (one, first), (two, second) = (tokens.with_token(name, NEVER) for name in ("one", "two"))
    put(path, one, two)
    clients = TokenAuthenticator(path)
    assert clients.identify(call(f"Bearer {first}")) == "one"
    assert clients.identify(call(f"bearer  {second}")) == "two"
    assert clients.identify(call(None)) is None
    for wrong in (f"Bearer {first}x", f"Bearer {first[:-1]}", "Bearer ", "Bearer", f"Basic {first}", first):
        text = await refused(clients, wrong)
        assert first not in text
    await refused(clients, "Bearer " + "x" * 2000)


async def test_a_known_token_is_hashed_once(path, monkeypatch):
    entry, token = tokens.with_token("one", NEVER)
    put(path, entry)
    clients, hashed = TokenAuthenticator(path), []
    monkeypatch.setattr(
        token_clients, "digest_of", lambda text: hashed.append(text) or tokens.digest_of(text)
    )
    for _ in range(3):
        assert clients.identify(call(f"Bearer {token}")) == "one"
        await refused(clients, "Bearer wrong")
    assert hashed == [token, "wrong"]


async def test_password_is_checked_once_and_in_a_thread(path, monkeypatch):
    entry, credentials = cheap_password()
    put(path, entry)
    clients, threads = TokenAuthenticator(path), []
    check = TokenEntry.has_password

    def slowly(self, password):
        threads.append(threading.current_thread())
        return check(self, password)

    monkeypatch.setattr(TokenEntry, "has_password", slowly)
    found = []

    async def one():
        found.append(await identified(clients, call(f"Bearer {credentials}")))

    async with trio.open_nursery() as nursery:
        for _ in range(50):
            nursery.start_soon(one)
    assert found == ["ann"] * 50
    assert len(threads) == 1 and threads[0] is not threading.main_thread()
    for wrong in ("ann:another password", "bob:correct horse battery"):
        for _ in range(3):
            assert await refused(clients, f"Bearer {wrong}") == token_clients.WRONG
    assert len(threads) == 3, "an unknown name costs as much as a wrong password, once"


async def test_checks_of_wrong_passwords_are_limited(path, monkeypatch):
    put(path, cheap_password()[0])
    clients, gate = TokenAuthenticator(path), threading.Event()
    running, most = [], []

    def wait(self, password):
        running.append(password)
        most.append(len(running))
        gate.wait(30)
        running.pop()
        return False

    monkeypatch.setattr(TokenEntry, "has_password", wait)
    results = []

    async def one(number, address):
        try:
            await identified(clients, call(f"Bearer ann:wrong {number}", f"ipv4:{address}:1"))
        except RpcFailedError as error:
            results.append(error.status.status_code)

    async with trio.open_nursery() as nursery:
        for number in range(100):
            nursery.start_soon(one, number, "10.0.0.1")
        await trio.testing.wait_all_tasks_blocked()
        assert results == [StatusCode.RESOURCE_EXHAUSTED] * 96
        for number in range(100, 200):
            nursery.start_soon(one, number, f"10.0.1.{number}")
        await trio.testing.wait_all_tasks_blocked()
        assert results == [StatusCode.RESOURCE_EXHAUSTED] * (200 - 32)
        gate.set()
    assert results[200 - 32 :] == [StatusCode.UNAUTHENTICATED] * 32
    assert max(most) == 1
    assert not clients._checks and not clients._checks_of


async def test_token_is_valid_until_expiry_or_removal(path, monkeypatch):
    now = time.time()
    monkeypatch.setattr(token_clients.time, "time", lambda: now)
    (short, first), (long, second) = (tokens.with_token("x", float(int(now) + each)) for each in (10, 100))
    password, third = cheap_password()
    put(path, short, long, password)
    clients = TokenAuthenticator(path)
    contexts = [call(f"Bearer {text}") for text in (first, second, third)]
    assert [await identified(clients, each) for each in contexts] == ["x", "x", "ann"]
    assert not clients.pass_expiry()
    now += 11
    assert clients.pass_expiry() and not clients.pass_expiry()
    assert [clients.name_of(each) for each in contexts] == ["", "x", "ann"]
    await refused(clients, f"Bearer {first}")
    put(path, password)
    await clients.reload()
    assert [clients.name_of(each) for each in contexts] == ["", "", "ann"], "nor is a password checked again"
    await refused(clients, f"Bearer {second}")
    path.write_text("x")
    with pytest.raises(TokenFileError, match="line 1"):
        await clients.reload()
    assert clients.name_of(contexts[2]) == "ann"
    put(path, long)
    await clients.reload()
    assert await identified(clients, contexts[1]) == "x", "what was wrong before is tried anew"


async def test_cache_of_wrong_tokens_is_bounded(path, monkeypatch):
    monkeypatch.setattr(token_clients, "_REMEMBERED", 3)
    made = [tokens.with_token(f"c{number}", NEVER) for number in range(5)]
    put(path, *(entry for entry, _ in made))
    clients = TokenAuthenticator(path)
    for entry, token in made * 2:
        for spelled in ("Bearer", "bearer", "BEARER  "):
            assert clients.identify(call(f"{spelled} {token}")) == entry.name
        await refused(clients, f"Bearer {token}x")
    assert (len(clients._known), len(clients._wrong)) == (5, 3)


async def test_revocation_of_a_stored_token_indexes_no_other(path):
    made = [*(tokens.with_token(f"client{number}", NEVER) for number in range(50)), cheap_password()]
    table = AccessTable(tokens=[StoredToken(entry) for entry, _ in made])
    clients = TokenAuthenticator(path)
    clients.use_stored(table)
    for entry, secret in made[0], made[-1]:
        assert await identified(clients, call(f"Bearer {secret}")) == entry.name
        revocation = ChangeAccessOperation(tokens=(StoredToken(entry.ending_by(tokens.REVOKED)),))
        table.apply(revocation)
        with mock.patch.object(token_clients, "_secret_of", wraps=token_clients._secret_of) as indexed:
            clients.use_stored(table, revocation.tokens)
        assert indexed.call_count < 10
        await refused(clients, f"Bearer {secret}")
    assert clients.identify(call(f"Bearer {made[1][1]}")) == "client1"
