"""Names and passwords: who gets in, and for how long."""

import pytest
from console_support import PASSWORD, URL, write_passwords
from starlette.testclient import TestClient

from liftbridge.admin.connection import ConnectionTarget
from liftbridge.admin.token_updates import change_token_file
from liftbridge.console import login as logins
from liftbridge.console.app import ConsoleSettings, make_app
from liftbridge.console.login import PasswordAuthenticator
from liftbridge.console.poller import ClusterPoller
from liftbridge.protocol.token_file import TokenFileError


@pytest.fixture
def file(tmp_path):
    """A file with one name."""
    return write_passwords(tmp_path / "people", "ann")


@pytest.fixture
def http(file):
    """A console with a login. It does not run, so it asks no cluster."""
    settings = ConsoleSettings(login=PasswordAuthenticator(file), allow_changes=True)
    app = make_app(ClusterPoller(ConnectionTarget(("127.0.0.1:9292",), None, 1.0)), settings)
    return TestClient(app, base_url=URL, headers={"x-liftbridge-console": "1"})


def test_a_session_begins_with_the_password_and_ends_with_the_logout(http):
    assert http.get("/api/overview").status_code == 401
    assert http.get("/api/session").json() == {"login": True, "token": False, "user": None}
    assert http.post("/api/do/delete-stream", json={"name": "orders"}).status_code == 401
    response = http.post("/api/login", json={"name": "ann", "password": PASSWORD})
    assert response.status_code == 200
    for word in ("HttpOnly", "SameSite=Strict", "Path=/"):
        assert word in response.headers["set-cookie"]
    assert http.get("/api/session").json()["user"] == "ann"
    ((name, secret),) = http.cookies.items()
    http.post("/api/logout")
    assert http.get("/api/session").json()["user"] is None
    http.cookies.set(name, secret)
    assert http.get("/api/session").json()["user"] is None, "the old cookie is worth nothing"


@pytest.mark.parametrize(("name", "password"), [("ann", "wrong"), ("eve", PASSWORD), ("", ""), ("ann", None)])
def test_wrong_names_and_passwords(http, name, password):
    response = http.post("/api/login", json={"name": name, "password": password})
    assert response.status_code == 401
    assert response.json()["error"] == "name or password is wrong"


def test_a_revoked_name_is_logged_out(http, file):
    http.post("/api/login", json={"name": "ann", "password": PASSWORD})
    change_token_file(file, lambda entries: ())
    assert http.get("/api/session").json()["user"] is None


def test_nobody_is_logged_in_while_the_file_is_missing(http, file):
    login = {"name": "ann", "password": PASSWORD}
    assert http.post("/api/login", json=login).status_code == 200
    file.unlink()
    assert http.get("/api/session").json()["user"] is None
    response = http.post("/api/login", json=login)
    assert response.status_code == 500
    assert "repair the file" in response.json()["advice"]


async def test_the_oldest_session_makes_room_for_a_new_one(file, monkeypatch):
    monkeypatch.setattr(logins, "MAX_SESSIONS", 2)
    authenticator = PasswordAuthenticator(file)
    secrets = [await authenticator.login("ann", PASSWORD) for _ in range(3)]
    assert [authenticator.user(secret) for secret in secrets] == [None, "ann", "ann"]


def test_too_many_logins_at_once_are_refused(http, monkeypatch):
    monkeypatch.setattr(logins, "MAX_WAITING_LOGINS", 0)
    assert http.post("/api/login", json={"name": "ann", "password": PASSWORD}).status_code == 429


def test_files_that_cannot_be_used(tmp_path, file):
    with pytest.raises(TokenFileError, match="No such file"):
        PasswordAuthenticator(tmp_path / "missing")
    file.chmod(0o644)
    with pytest.raises(TokenFileError, match="chmod 600"):
        PasswordAuthenticator(file)
    change_token_file(file, lambda entries: ())
    file.chmod(0o600)
    with pytest.raises(TokenFileError, match="has no password"):
        PasswordAuthenticator(file)


def test_two_consoles_on_one_host_have_their_own_cookies(file):
    assert PasswordAuthenticator(file, 8292).cookie != PasswordAuthenticator(file, 8293).cookie
    assert PasswordAuthenticator(file, 8292).cookie == PasswordAuthenticator(file, 8292).cookie, (
        "a restart leaves no old cookies behind"
    )


def test_the_cookie_is_for_https_only_if_a_proxy_has_it(http):
    login = {"json": {"name": "ann", "password": PASSWORD}}
    assert "Secure" not in http.post("/api/login", **login).headers["set-cookie"]
    headers = {"origin": "https://127.0.0.1"}
    assert "Secure" in http.post("/api/login", headers=headers, **login).headers["set-cookie"]
