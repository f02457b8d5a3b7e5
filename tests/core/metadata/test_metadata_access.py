"""The stored tokens and grants: their operation, their limits, snapshots and the recovery of a cluster."""

import uuid
from dataclasses import replace
from unittest import mock

import pytest

from liftbridge.core.metadata import access, operations
from liftbridge.core.metadata.access import AccessTable, ChangeAccessOperation, StoredToken
from liftbridge.core.metadata.recovery import recovered_state
from liftbridge.core.metadata.state import ClusterState
from liftbridge.protocol.grants import Grant
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.token_file import NEVER, REVOKED, with_hash, with_token

NOW = 1000
READS = Grant("billing", "consume", "orders.*", "billing")
WRITES = Grant("shop", "publish", "orders", subject="shop.>")


def token(name, expires=NEVER, *, of_file=False):
    return StoredToken(with_token(name, expires)[0], of_file)


def ended(stored, expires=REVOKED):
    return stored._replace(entry=stored.entry.ending_by(expires))


def change(state, **fields):
    operation = ChangeAccessOperation(time=NOW, caller="admin", peer="ipv4:127.0.0.1:1", **fields)
    assert operations.decode(operation.encode()) == operation
    return state.apply(state.applied_index + 1, operation)


def test_snapshot_and_recovery_keep_everything():
    state = ClusterState()
    password = StoredToken(with_hash("ann", 5000.0, f"scrypt:32768:8:3:{'A' * 22}:{'A' * 43}"))
    tokens = (token("shop"), password, token("admin", REVOKED, of_file=True))
    change(state, add=(WRITES, READS), tokens=tokens)
    restored = ClusterState()
    restored.restore(state.snapshot())
    assert restored.snapshot() == state.snapshot()
    for each in restored, recovered_state(state, "s1", uuid.uuid4(), 1, {}):
        assert each.access.grants() == [READS, WRITES]
        assert tuple(each.access.tokens.values()) == tokens


def test_change_replaces_only_the_grants_of_its_clients_and_returns_no_state():
    state = ClusterState()
    change(state, add=(READS, WRITES))
    before = state.access.grants_of("shop")
    assert change(state, remove=(READS,)).results == ()
    assert state.access.grants_of("shop") is before
    assert dict(state.access.by_client) == {"shop": {WRITES}}


def test_token_that_is_stored_again_stays_revoked():
    state, first = ClusterState(), token("shop")
    for stored in first, ended(first, 2000.0), ended(first), first:
        change(state, tokens=(stored,))
    assert list(state.access.tokens.values()) == [ended(first)]


def test_limit_of_grants_allows_replacing_and_removing(monkeypatch):
    monkeypatch.setattr(access, "MAX_GRANTS", 1)
    state = ClusterState()
    change(state, add=(READS,))
    with pytest.raises(MetadataError, match="at most 1 grants"):
        change(state, add=(WRITES,))
    change(state, add=(READS,))
    change(state, add=(WRITES,), remove=(READS,))
    assert state.access.grants() == [WRITES]


def test_full_table_forgets_ended_tokens_but_never_those_of_files(monkeypatch):
    monkeypatch.setattr(access, "MAX_TOKENS", 2)
    state = ClusterState()
    first, second, third, in_file = token("a"), token("b"), token("c"), token("d", REVOKED, of_file=True)
    change(state, tokens=(first, second))
    with pytest.raises(MetadataError, match="at most 2 valid tokens"):
        change(state, tokens=(third,))
    change(state, tokens=(in_file, ended(first)))
    change(state, tokens=(third,))
    assert list(state.access.tokens.values()) == [second, in_file, third]


def test_administrator_needs_the_role_and_a_way_to_log_in():
    marked, replaced, expired = (
        with_token(name, expires, is_admin=True)[0]
        for name, expires in (("marked", NEVER), ("replaced", NEVER), ("expired", NOW))
    )
    table = AccessTable(
        [Grant(name, "admin") for name in ("stored", "revoked", "certificate")],
        [token("stored"), token("revoked", REVOKED), token("shop"), ended(StoredToken(replaced, True), 2000)],
    )
    file = marked, replaced, expired
    assert table.administrators(file, NOW, has_certificates=False) == {"marked", "stored"}
    assert "certificate" in table.administrators(file, NOW, has_certificates=True)


def test_search_for_administrators_reads_only_their_tokens():
    table = AccessTable([Grant("root", "admin")], [token("root"), *(token(f"c{each}") for each in range(20))])
    promotion = ChangeAccessOperation(add=(Grant("new", "admin"),), remove=(Grant("root", "admin"),))
    later = table.after(replace(promotion, tokens=(token("new"),)))
    with mock.patch.object(StoredToken, "is_valid", autospec=True, side_effect=StoredToken.is_valid) as read:
        assert [each.administrators([], NOW, has_certificates=False) for each in (table, later)] == [
            {"root"},
            {"new"},
        ]
    assert read.call_count == 2


def test_forgotten_token_is_no_longer_one_of_its_client(monkeypatch):
    monkeypatch.setattr(access, "MAX_TOKENS", 2)
    table, new = AccessTable(tokens=[ended(token("ann")), ended(token("bob"))]), (token("ann"), token("eve"))
    table.apply(ChangeAccessOperation(tokens=new, time=NOW))
    assert [list(table.tokens_of(name).values()) for name in ("ann", "bob", "eve")] == [
        [new[0]],
        [],
        [new[1]],
    ]
