"""Rejects requests with an unknown host name, from another site, or without a required login.

A foreign web page can make a browser send requests to the console. Three checks prevent that:
- **Host.** With DNS rebinding, a foreign name resolves to the console's address, and the browser treats both
  as one site. The console therefore accepts only IP addresses, `localhost` and its configured names.
- **A custom header.** Another site cannot add it without a CORS preflight, which the console never approves.
- **Origin and Sec-Fetch-Site.** The browser must report that the request comes from this site. Reverse
  proxies often rewrite the Host header, so a configured name is accepted as the origin too. If a login is
  required, any origin that the browser reports as same-origin is accepted, because a page that uses DNS
  rebinding does not have the session cookie.

Other users of the machine can send any headers. A console that holds credentials and has no login therefore
requires the token in the URL that it has printed. The page sends it in a header, and not in a cookie, which
a browser would also give to every other port of the machine.

A reverse proxy may serve the console below a path prefix, which is stripped here. The static files contain no
secrets and are served to everyone; only the API needs a login.
"""

from __future__ import annotations

import hmac
import ipaddress
from collections.abc import Iterable
from functools import partial
from urllib.parse import quote, urlsplit

from starlette.datastructures import Headers
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from liftbridge.admin.command_line import quoted
from liftbridge.console.login import PasswordAuthenticator
from liftbridge.console.responses import ApiError, json_response

CSRF_HEADER = "x-liftbridge-console"
TOKEN_HEADER = "x-liftbridge-token"  # noqa: S105
API_PREFIX = "/api/"
PUBLIC_PATHS = frozenset({"/api/login", "/api/session"})
"""The API paths that need no login."""

SECURITY_HEADERS = (
    (
        b"content-security-policy",
        b"default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; "
        b"font-src 'self'; manifest-src 'self'; base-uri 'none'; form-action 'self'; frame-ancestors 'none'; "
        b"require-trusted-types-for 'script'; trusted-types 'none'",
    ),
    (b"x-content-type-options", b"nosniff"),
    (b"x-frame-options", b"DENY"),
    (b"referrer-policy", b"no-referrer"),
    (b"cross-origin-opener-policy", b"same-origin"),
    (b"cross-origin-resource-policy", b"same-origin"),
)


class AccessControlMiddleware:
    """ASGI middleware that enforces access control and adds security headers.

    Args:
        names: accepted host names, in addition to `localhost` and IP addresses.
        login: the password authenticator, or None if there is no password login.
        user_header: the header in which a reverse proxy passes the user name, or empty.
        files: the paths of the static files.
        token: the secret that requests must have, or empty.
    """

    def __init__(
        self,
        app: ASGIApp,
        names: Iterable[str] = (),
        login: PasswordAuthenticator | None = None,
        user_header: str = "",
        files: frozenset[str] = frozenset(),
        token: str = "",
    ) -> None:
        self._token = token.encode()
        self._app = app
        self._files = files
        self._names = frozenset(name.lower().rstrip(".") for name in names) | {"localhost"}
        self._login = login
        self._user_header = user_header.lower()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan":
            await self._app(scope, receive, send)
            return
        if scope["type"] != "http":
            return  # a WebSocket; returning without accepting it rejects the connection

        async def protected(message: Message) -> None:
            if message["type"] == "http.response.start":
                headers = [*message.get("headers", ()), *SECURITY_HEADERS]
                if all(name != b"cache-control" for name, _ in headers):
                    # Make browsers revalidate, so that they do not use stale static files after an upgrade.
                    headers.append((b"cache-control", b"no-cache"))
                message["headers"] = headers
            await send(message)

        scope["path"] = strip_proxy_prefix(scope["path"], self._files)
        try:
            headers = Headers(scope=scope)
            self._check_host(headers)
            if scope["path"].startswith(API_PREFIX):
                self._check_site(headers)
                scope["user"] = self._user(headers)
                scope["still_allowed"] = partial(self._is_still_allowed, scope["user"], headers)
                if scope["user"] is None and scope["path"] not in PUBLIC_PATHS:
                    raise self._login_required()
        except ApiError as error:
            response = json_response({"error": str(error), "advice": error.advice or None}, error.status)
            await response(scope, receive, protected)
            return
        if scope["method"] in ("GET", "HEAD") and (folder := self._slash_redirect(scope["path"])):
            response = Response(status_code=307, headers={"location": folder})
            await response(scope, receive, protected)
            return
        await self._app(scope, receive, protected)

    def _slash_redirect(self, path: str) -> str:
        """Return the redirect target if `path` is a proxy prefix without its trailing slash, or else "".

        Without the slash, the browser would resolve the page's relative URLs against the wrong directory.
        """
        last = path.rpartition("/")[2]
        if not self._files or path in self._files or path.startswith(API_PREFIX) or not last or "." in last:
            return ""
        return f"./{quote(last)}/"

    def _check_host(self, headers: Headers) -> None:
        given = headers.getlist("host")
        name = host_name(given[0]) if len(given) == 1 else ""
        if not self._knows(name):
            raise ApiError(
                421,
                f"this console does not answer to the name {name[:100]!r}",
                "Open it by its IP address, or start it with --host-name NAME.",
            )

    def _knows(self, name: str) -> bool:
        return name in self._names or name.endswith(".localhost") or is_address(name)

    def _check_site(self, headers: Headers) -> None:
        if CSRF_HEADER not in headers:
            raise ApiError(403, "this request does not come from the page of the console", "Reload the page.")
        site = headers.get("sec-fetch-site", "")
        origin = headers.get("origin", "")
        if site not in ("", "same-origin", "none") or (origin and not self._is_own(origin, site, headers)):
            name = host_name(urlsplit(origin).netloc) or "another site"
            raise ApiError(
                403,
                f"this request comes from a page of {name[:100]!r}, and this console does not know that name",
                f"Start the console with --host-name {quoted(name[:100])}, or let the reverse proxy pass the "
                "host name on (in nginx: proxy_set_header Host $host).",
            )

    def _is_own(self, origin: str, site: str, headers: Headers) -> bool:
        """Return whether `origin` is this console, ignoring scheme and port, which a proxy may change."""
        name = host_name(urlsplit(origin).netloc)
        if name == host_name(headers["host"]) or name in self._names:
            return True
        return site == "same-origin" and bool(self._login or self._user_header)

    def _is_still_allowed(self, user: str | None, headers: Headers) -> bool:
        """Return whether a request's user is still logged in. Streaming responses check this periodically."""
        return self._user(headers) == user

    def _user(self, headers: Headers) -> str | None:
        """Return the user name, "" if no login is configured, or None if the user has not logged in."""
        if self._user_header:
            named = headers.getlist(self._user_header)
            return named[0] if len(named) == 1 and named[0].strip() else None
        if self._token and not hmac.compare_digest(headers.get(TOKEN_HEADER, "").encode(), self._token):
            return None
        if self._login is None:
            return ""
        found = (
            self._login.user(secret)
            for secret in cookie_values(headers.getlist("cookie"), self._login.cookie)
        )
        return next((user for user in found if user is not None), None)

    def _login_required(self) -> ApiError:
        if self._user_header:
            text = f"the reverse proxy has not named a user in the header {self._user_header}"
            return ApiError(401, text, "Open the console through the proxy, and log in there.")
        if self._token:
            text = "this request lacks the token of the console"
            return ApiError(401, text, "Open the URL that the console printed when it started.")
        return ApiError(401, "nobody is logged in", "Log in.")


def cookie_values(cookies: Iterable[str], name: str) -> list[str]:
    """Return the values of all cookies called `name`, tolerating malformed cookies of other applications."""
    pairs = (each.partition("=") for header in cookies for each in header.split(";"))
    return [value.strip().strip('"') for key, _, value in pairs if key.strip() == name]


def strip_proxy_prefix(path: str, files: frozenset[str] = frozenset()) -> str:
    """Strip a reverse proxy's path prefix, so that `/logs/api/health` becomes `/api/health`.

    `files` are the paths of the static files.
    """
    _, api, rest = path.rpartition(API_PREFIX)
    if api:
        return f"{api}{rest}"
    return max(filter(path.endswith, files), key=len, default=path)


def host_name(netloc: str) -> str:
    """Return the lower-case host in `NAME:PORT` or `[ADDRESS]:PORT`."""
    if netloc.startswith("["):
        return netloc[1:].partition("]")[0].lower()
    return netloc.partition(":")[0].lower().rstrip(".")


def is_address(name: str) -> bool:
    """Return whether `name` is an IP address, and therefore immune to DNS rebinding."""
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True
