"""`liftbridge publish --nats`: what NATS refuses is an error."""

import pytest
from cli_support import cli
from harness import Nats

USERS = """
max_payload: 1000
authorization { users: [ { user: reader, password: p, permissions: { publish: { deny: "orders" } } } ] }
"""


@pytest.fixture(scope="module")
def nats(tmp_path_factory):
    with Nats(tmp_path_factory.mktemp("nats"), USERS) as server:
        yield server


@pytest.fixture
def login(tmp_path):
    file = tmp_path / "login"
    file.write_text("reader:p\n")
    return "--nats-creds", str(file)


@pytest.mark.parametrize("lines", [b"one\n", b"one\ntwo\n" * 2000])
def test_denied_subject_is_an_error(nats, login, lines):
    done = cli(None, "publish", "orders", "--nats", nats.url, *login, stdin=lines, status=6)
    assert 'permissions violation for publish to "orders"' in done.err
    assert "let its user publish there" in done.err
    assert cli(None, "publish", "others", "x", "--nats", nats.url, *login).err == ""


def test_message_above_the_limit_of_nats_is_an_error(nats, login):
    done = cli(None, "publish", "others", "x" * 1001, "--nats", nats.url, *login, status=1)
    assert "1001 bytes, and this NATS server accepts 1000; raise its max_payload" in done.err
