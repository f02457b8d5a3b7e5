"""Refuses requests before the console looks at them: the wrong host name, other sites, people without a
login.

A browser that shows a page of somebody else can be made to send requests to this console. Three checks
prevent that:

- **Host.** With DNS rebinding, a foreign name leads to the address of the console, and the browser takes both
  for one site. So the console answers only to IP addresses, `localhost`, and the names that it was told.
- **A header of our own.** Another site cannot add it without asking first, and the console agrees to nothing.
- **Origin and Sec-Fetch-Site.** What the browser says about the page must be this site. Reverse proxies often
  replace the host name of a request, so a name that the console was told will do as well. With a login, any
  name will do that the browser takes for the same site: after DNS rebinding, nobody is logged in.

A reverse proxy may also serve the console below a path, and pass that path on. It is removed here.

The page itself has no secrets and is sent to everybody; data needs a login, if there is one.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable
from functools import partial
from urllib.parse import quote, urlsplit

from starlette.datastructures import Headers
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from liftbridge.console.answers import RefusedError, answer
from liftbridge.console.command_line import quoted
from liftbridge.console.login import Login

OWN_HEADER = "x-liftbridge-console"
API = "/api/"
OPEN = frozenset({"/api/login", "/api/session"})
"""What can be asked without a login."""

HEADERS = (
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


class Guard:
    """The application around the application.

    Args:
        app: what answers the requests that are let through.
        names: host names of the console beside `localhost` and IP addresses.
        login: checks names and passwords; None for none.
        user_header: the header in which a reverse proxy names the user; empty for none.
        files: the paths of everything that is no data.
    """

    def __init__(
        self,
        app: ASGIApp,
        names: Iterable[str] = (),
        login: Login | None = None,
        user_header: str = "",
        files: frozenset[str] = frozenset(),
    ) -> None:
        self._app = app
        self._files = files
        self._names = frozenset(name.lower().rstrip(".") for name in names) | {"localhost"}
        self._login = login
        self._user_header = user_header.lower()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer a request, or have it answered."""
        if scope["type"] == "lifespan":
            await self._app(scope, receive, send)
            return
        if scope["type"] != "http":
            return  # a WebSocket: the server refuses what nobody accepts

        async def protected(message: Message) -> None:
            if message["type"] == "http.response.start":
                headers = [*message.get("headers", ()), *HEADERS]
                if all(name != b"cache-control" for name, _ in headers):
                    headers.append((b"cache-control", b"no-cache"))  # files of an older version do not fit
                message["headers"] = headers
            await send(message)

        scope["path"] = own_path(scope["path"], self._files)
        try:
            headers = Headers(scope=scope)
            self._check_host(headers)
            if scope["path"].startswith(API):
                self._check_site(headers)
                scope["user"] = self._user(headers)
                scope["still_allowed"] = partial(self._is_still, scope["user"], headers)
                if scope["user"] is None and scope["path"] not in OPEN:
                    raise self._nobody()
        except RefusedError as error:
            response = answer({"error": str(error), "advice": error.advice or None}, error.status)
            await response(scope, receive, protected)
            return
        if scope["method"] in ("GET", "HEAD") and (folder := self._folder(scope["path"])):
            response = Response(status_code=307, headers={"location": folder})
            await response(scope, receive, protected)
            return
        await self._app(scope, receive, protected)

    def _folder(self, path: str) -> str:
        """Where the page is if a reverse proxy has it below this path: `/logs` lacks the slash at its end,
        without which the browser looks for the parts of the page elsewhere. Empty for other paths."""
        last = path.rpartition("/")[2]
        if not self._files or path in self._files or path.startswith(API) or not last or "." in last:
            return ""
        return f"./{quote(last)}/"

    def _check_host(self, headers: Headers) -> None:
        given = headers.getlist("host")
        name = host_name(given[0]) if len(given) == 1 else ""
        if not self._knows(name):
            raise RefusedError(
                421,
                f"this console does not answer to the name {name[:100]!r}",
                "Open it by its IP address, or start it with --host-name NAME.",
            )

    def _knows(self, name: str) -> bool:
        return name in self._names or name.endswith(".localhost") or is_address(name)

    def _check_site(self, headers: Headers) -> None:
        if OWN_HEADER not in headers:
            raise RefusedError(
                403, "this request does not come from the page of the console", "Reload the page."
            )
        site = headers.get("sec-fetch-site", "")
        origin = headers.get("origin", "")
        if site not in ("", "same-origin", "none") or (origin and not self._is_own(origin, site, headers)):
            name = host_name(urlsplit(origin).netloc) or "another site"
            raise RefusedError(
                403,
                f"this request comes from a page of {name[:100]!r}, and this console does not know that name",
                f"Start the console with --host-name {quoted(name[:100])}, or let the reverse proxy pass the "
                "host name on (in nginx: proxy_set_header Host $host).",
            )

    def _is_own(self, origin: str, site: str, headers: Headers) -> bool:
        """Whether a page from there is that of this console. Behind a proxy the scheme may differ, and the
        port."""
        name = host_name(urlsplit(origin).netloc)
        if name == host_name(headers["host"]) or name in self._names:
            return True
        return site == "same-origin" and bool(self._login or self._user_header)

    def _is_still(self, user: str | None, headers: Headers) -> bool:
        """Whether the user of a request may still use the console, for answers that take long."""
        return self._user(headers) == user

    def _user(self, headers: Headers) -> str | None:
        """Who sends a request: empty where nobody has to say, None for somebody who has not."""
        if self._user_header:
            named = headers.getlist(self._user_header)
            return named[0] if len(named) == 1 and named[0].strip() else None
        if self._login is None:
            return ""
        found = (
            self._login.user(secret) for secret in secrets_of(headers.getlist("cookie"), self._login.cookie)
        )
        return next((user for user in found if user is not None), None)

    def _nobody(self) -> RefusedError:
        if self._user_header:
            text = f"the reverse proxy has not named a user in the header {self._user_header}"
            return RefusedError(401, text, "Open the console through the proxy, and log in there.")
        return RefusedError(401, "nobody is logged in", "Log in.")


def secrets_of(cookies: Iterable[str], name: str) -> list[str]:
    """The values of all cookies of this name. Those of others on the same host may have any form."""
    pairs = (each.partition("=") for header in cookies for each in header.split(";"))
    return [value.strip().strip('"') for key, _, value in pairs if key.strip() == name]


def own_path(path: str, files: frozenset[str] = frozenset()) -> str:
    """A path without what a reverse proxy has in front of it: `/logs/api/health` is `/api/health`.

    `files` are the paths of the page and its parts.
    """
    _, api, rest = path.rpartition(API)
    if api:
        return f"{api}{rest}"
    return max(filter(path.endswith, files), key=len, default=path)


def host_name(netloc: str) -> str:
    """The name in `NAME:PORT` or `[ADDRESS]:PORT`, in lower case."""
    if netloc.startswith("["):
        return netloc[1:].partition("]")[0].lower()
    return netloc.partition(":")[0].lower().rstrip(".")


def is_address(name: str) -> bool:
    """Whether a name is an IP address, which cannot be rebound."""
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True
