"""Requests of other sites, and of names that lead here by DNS rebinding, are refused."""

import pytest
from console_support import OURS
from starlette.responses import PlainTextResponse
from starlette.testclient import TestClient

from liftbridge.console.guard import AccessControlMiddleware, cookie_values, host_name, strip_proxy_prefix


@pytest.fixture
def http():
    """A guard in front of an application that answers everything."""
    guard = AccessControlMiddleware(PlainTextResponse("data"), ["Console.Example.org"])
    return TestClient(guard, base_url="http://127.0.0.1:8292")


@pytest.mark.parametrize(
    ("host", "status"),
    [
        ("127.0.0.1:8292", 200),
        ("localhost:9000", 200),
        ("[::1]:8292", 200),
        ("console.example.org", 200),
        ("evil.example.org:8292", 421),
        ("127.0.0.1.evil.example.org", 421),
        ("localhost.evil.example.org", 421),
        ("", 421),
    ],
)
def test_only_known_names_are_answered(http, host, status):
    for path in ("/", "/api/overview"):
        assert http.get(path, headers={**OURS, "host": host}).status_code == status


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        (OURS, 200),
        ({}, 403),
        ({**OURS, "origin": "http://127.0.0.1:8292", "sec-fetch-site": "same-origin"}, 200),
        ({**OURS, "origin": "http://evil.example.org"}, 403),
        ({**OURS, "origin": "null"}, 403),
        ({**OURS, "sec-fetch-site": "cross-site"}, 403),
        ({**OURS, "sec-fetch-site": "same-site"}, 403),
    ],
)
def test_other_sites_get_no_data(http, headers, status):
    assert http.get("/api/overview", headers=headers).status_code == status
    assert http.post("/api/do/delete-stream", headers=headers).status_code == status


# What nginx sends with `proxy_pass http://127.0.0.1:8292` and nothing else.
@pytest.mark.parametrize(
    ("origin", "site", "status"),
    [
        ("https://console.example.org", "same-origin", 200),
        ("http://console.example.org", None, 200),
        ("https://other.example.org", "same-origin", 403),
    ],
)
def test_a_proxy_that_replaces_the_host_name(http, origin, site, status):
    headers = {**OURS, "host": "127.0.0.1:8292", "origin": origin}
    response = http.post("/api/login", headers=headers | ({"sec-fetch-site": site} if site else {}))
    assert response.status_code == status
    if status == 403:
        assert "--host-name other.example.org" in response.json()["advice"]


def test_behind_a_proxy_with_users_any_name_will_do_that_the_browser_takes_for_this_site():
    guard = AccessControlMiddleware(PlainTextResponse("data"), user_header="X-User")
    http = TestClient(guard, base_url="http://127.0.0.1", headers={**OURS, "x-user": "ann"})
    headers = {"origin": "https://logs.example.org"}
    assert http.post("/api/do/x", headers=headers | {"sec-fetch-site": "same-origin"}).status_code == 200
    assert http.post("/api/do/x", headers=headers | {"sec-fetch-site": "cross-site"}).status_code == 403
    assert http.post("/api/do/x", headers=headers).status_code == 403


@pytest.mark.parametrize(
    ("path", "place"),
    [
        ("/logs", "./logs/"),
        ("/a/b%20c", "./b%20c/"),
        ("/javascript:x", "./javascript%3Ax/"),
        ("/", None),
        ("/logs/", None),
        ("/logs/app.js", None),
        ("/logs/missing.js", None),
        ("/api/overview", None),
    ],
)
def test_the_path_of_a_proxy_without_its_last_slash_is_completed(path, place):
    """The parts of the page are beside it."""
    guard = AccessControlMiddleware(PlainTextResponse("page"), files=frozenset(("/", "/app.js")))
    http = TestClient(guard, base_url="http://127.0.0.1:8292", headers=OURS, follow_redirects=False)
    found = http.get(path)
    assert (found.status_code, found.headers.get("location")) == (307 if place else 200, place)


@pytest.mark.parametrize(
    ("path", "own"),
    [
        ("/", "/"),
        ("/api/health", "/api/health"),
        ("/logs/api/health", "/api/health"),
        ("/a/b/", "/"),
        ("/logs/vendor/preact.js", "/vendor/preact.js"),
        ("/logs/app.py", "/logs/app.py"),
        ("", ""),
    ],
)
def test_the_path_of_a_proxy_is_removed(path, own):
    assert strip_proxy_prefix(path, frozenset(("/", "/app.js", "/vendor/preact.js"))) == own


@pytest.mark.parametrize(
    "cookies",
    [
        ["a=1; mine=secret"],
        ['broken[x]={"a": "b,c"}; =; ;; mine=secret; d'],
        ["other=1", "mine=secret"],
        ['mine="secret"'],
    ],
)
def test_the_cookies_of_others_do_not_matter(cookies):
    assert cookie_values(cookies, "mine") == ["secret"]


def test_every_answer_has_the_headers_that_protect_the_page(http):
    for response in (http.get("/"), http.get("/api/overview"), http.get("/", headers={"host": "evil"})):
        policy = response.headers["content-security-policy"]
        assert "default-src 'none'" in policy
        assert "unsafe" not in policy
        assert response.headers["x-content-type-options"] == "nosniff"
        assert "access-control-allow-origin" not in response.headers


def test_the_user_of_a_reverse_proxy():
    http = TestClient(
        AccessControlMiddleware(PlainTextResponse("data"), user_header="X-User"),
        base_url="http://127.0.0.1",
        headers=OURS,
    )
    assert http.get("/api/overview").status_code == 401
    assert http.get("/api/overview", headers={"x-user": "ann"}).status_code == 200
    assert http.get("/api/overview", headers=[("x-user", "ann"), ("x-user", "eve")]).status_code == 401


@pytest.mark.parametrize(
    ("given", "name"), [("Host:80", "host"), ("host.", "host"), ("[::1]:80", "::1"), ("10.0.0.1", "10.0.0.1")]
)
def test_host_name(given, name):
    assert host_name(given) == name
