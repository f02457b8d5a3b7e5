"""A console that holds credentials serves only those who have the token in its URL."""

import httpx2 as httpx
import pytest
import trustme
from calls import TIMEOUT
from console_support import OURS, environment, started, write_passwords
from harness import run_command

from liftbridge.admin.dev.settings import start_console_process


@pytest.fixture
def token_file(tmp_path):
    file = tmp_path / "token"
    file.write_text("a-token-of-the-cluster")
    file.chmod(0o600)
    return str(file)


def status(url, token=None):
    """Return the status of a request that does not depend on the cluster: 400 if it is let in."""
    headers = OURS if token is None else OURS | {"x-liftbridge-token": token}
    return httpx.get(f"{url.partition('?')[0]}api/message", headers=headers, timeout=TIMEOUT).status_code


def assert_needs_its_token(url):
    token = url.partition("?token=")[2]
    assert len(token) > 40
    assert [status(url, each) for each in (None, "", token[:-1], b"\xff", token)] == [401] * 4 + [400]


def test_console_with_a_token_for_the_cluster(shared, token_file):
    with started(shared.address, "--token-file", token_file) as (url, _):
        assert_needs_its_token(url)


def test_console_with_a_client_certificate(shared, tmp_path):
    pair = str(tmp_path / "client.pem")
    trustme.CA().issue_cert("ann").private_key_and_cert_chain_pem.write_to_path(pair)
    with started(shared.address, "--tls-cert", pair, "--tls-key", pair) as (url, _):
        assert_needs_its_token(url)


def test_console_of_dev_that_inherits_a_token(shared, monkeypatch):
    monkeypatch.setenv("LIFTBRIDGE_CLIENT_TOKEN", "a-token-of-the-cluster")
    url, process = start_console_process([shared.address], 0)
    with process:
        assert_needs_its_token(url)


def test_url_has_no_token_if_none_is_needed(shared, token_file, tmp_path):
    people = str(write_passwords(tmp_path / "people", "ann"))
    for flags, expected in (
        ((), 400),
        (("--token-file", token_file, "--trust-local-users"), 400),
        (("--token-file", token_file, "--auth-file", people), 401),
    ):
        with started(shared.address, *flags) as (url, _):
            assert (url.endswith("/"), status(url)) == (True, expected)


def test_user_header_lends_credentials_only_if_local_users_are_trusted(shared, token_file):
    proxied = ("--user-header", "X-User")
    lending = (*proxied, "--token-file", token_file)
    done = run_command(
        "console", "--server", shared.address, "--listen", "127.0.0.1:0", *lending, environment=environment()
    )
    assert done.status == 2
    assert "add --trust-local-users" in done.err
    for flags in (proxied, (*lending, "--trust-local-users")):
        with started(shared.address, *flags) as (url, _):
            named = httpx.get(f"{url}api/message", headers=OURS | {"X-User": "ann"}, timeout=TIMEOUT)
            assert (status(url), named.status_code) == (401, 400)
