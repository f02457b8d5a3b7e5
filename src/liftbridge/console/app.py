"""The HTTP requests of the console, and which module answers them.

The page asks for JSON below `/api/`. It names streams in parameters and never in paths, because a name may be
`..`. Everything else is a file of `static`.
"""

from __future__ import annotations

import base64
import logging
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any, cast

import anyio
import anyio.to_thread
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import BaseRoute, Mount, Route
from starlette.staticfiles import StaticFiles

import liftbridge
from liftbridge import client as lc
from liftbridge.cli.common.values import start_position
from liftbridge.client import StartPosition, Timestamp
from liftbridge.client.values import nanoseconds_of
from liftbridge.console import login as logins
from liftbridge.console.actions import ACTIONS, Action
from liftbridge.console.answers import RefusedError, answer, document_of, refuse, text_of, whole_of
from liftbridge.console.arguments import Arguments
from liftbridge.console.descriptors import decoded, types_in
from liftbridge.console.events import page
from liftbridge.console.export import MAX_MESSAGES, Export
from liftbridge.console.export_formats import FORMATS
from liftbridge.console.groups import Groups
from liftbridge.console.guard import Guard, secrets_of
from liftbridge.console.messages import MAX_PARTITIONS, Wanted, browse, one
from liftbridge.console.overview import health_document, overview_document, servers_of
from liftbridge.console.queues import MOST_DEAD_JOBS, Queues, dead_jobs_document
from liftbridge.console.readers import readers_document
from liftbridge.console.shown import Filter, message_document, place_of
from liftbridge.console.streams import (
    Oldest,
    form_documents,
    list_document,
    partition_documents,
    row_document,
    settings_documents,
)
from liftbridge.console.tail import Feed, LiveViews, Tail
from liftbridge.console.watch import Watch
from liftbridge.util.printable import printable
from liftbridge.util.quantities import INT64_MAX

STATIC = Path(__file__).with_name("static")
MOST_ROWS = 200
_LOGGED = 300  # characters of a command line

_logger = logging.getLogger("liftbridge.console")


@dataclass(frozen=True)
class Settings:
    """How the console was started.

    Attributes:
        allow_changes: whether it may change anything.
        connection: the flags that name the cluster, for the command lines that it shows.
        host_names: by which browsers reach it, beside `localhost` and IP addresses.
        login: checks names and passwords; None for none.
        user_header: the header in which a reverse proxy names the user; empty for none.
        secure: browsers reach it over HTTPS.
    """

    allow_changes: bool = False
    connection: tuple[str, ...] = ()
    host_names: Sequence[str] = ()
    login: logins.Login | None = None
    user_header: str = ""
    secure: bool = False


def make_app(
    watch: Watch, settings: Settings, renew: Callable[[], Coroutine[Any, Any, None]] | None = None
) -> Guard:
    """Make the ASGI application. While it runs, it looks at the cluster, and `renew` at its certificate."""

    @asynccontextmanager
    async def lifespan(app: Starlette) -> AsyncIterator[None]:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(watch.run)
            tasks.start_soon(queues.run)
            if renew is not None:
                tasks.start_soon(renew)
            async with live.running():
                yield
            tasks.cancel_scope.cancel()

    live, queues = LiveViews(), Queues(watch)
    pages = Pages(watch, settings, live, queues)
    inner = Starlette(
        routes=[*pages.routes(), Mount("/", StaticFiles(directory=STATIC, html=True))],
        lifespan=lifespan,
        exception_handlers={RefusedError: refuse, lc.LiftbridgeError: refuse},
    )
    files = frozenset(f"/{each.relative_to(STATIC).as_posix()}" for each in STATIC.rglob("*")) | {"/"}
    return Guard(inner, settings.host_names, settings.login, settings.user_header, files)


class Pages:
    """The answers to all requests for data."""

    def __init__(self, watch: Watch, settings: Settings, live: LiveViews, queues: Queues) -> None:
        self._watch = watch
        self._live = live
        self._settings = settings
        self._groups = Groups(watch)
        self._queues = queues
        self._oldest = Oldest(watch)

    def routes(self) -> list[BaseRoute]:
        """The paths, and the methods below that answer them."""
        return [
            Route("/api/session", self.session),
            Route("/api/login", self.login, methods=["POST"]),
            Route("/api/logout", self.logout, methods=["POST"]),
            Route("/api/health", self.health),
            Route("/api/overview", self.overview),
            Route("/api/streams", self.streams),
            Route("/api/stream", self.stream),
            Route("/api/readers", self.readers),
            Route("/api/export", self.export),
            Route("/api/messages", self.messages),
            Route("/api/message", self.message),
            Route("/api/tail", self.tail),
            Route("/api/news", self.news),
            Route("/api/types", self.types, methods=["POST"]),
            Route("/api/decode", self.decode, methods=["POST"]),
            Route("/api/groups", self.groups),
            Route("/api/group", self.group),
            Route("/api/queues", self.queues),
            Route("/api/queue", self.queue),
            Route("/api/dead-jobs", self.dead_jobs),
            Route("/api/events", self.events),
            Route("/api/preview/{action}", self.preview, methods=["POST"]),
            Route("/api/do/{action}", self.do, methods=["POST"]),
        ]

    # -- who asks --------------------------------------------------------------------------------------

    async def session(self, request: Request) -> Response:
        """Who is logged in, what the console may do, and which settings it asks for."""
        user: str | None = request.scope["user"]
        known: dict[str, Any] = {"login": self._settings.login is not None, "user": user}
        if user is not None:
            known |= {
                "version": liftbridge.__version__,
                "changes": self._settings.allow_changes,
                "servers": list(self._watch.target.servers),
                "settings": form_documents(),
            }
        return answer(known)

    async def login(self, request: Request) -> Response:
        if self._settings.login is None:
            raise RefusedError(404, "this console has no login")
        document = await document_of(request)
        name, password = str(document.get("name", "")), str(document.get("password", ""))
        secret = await self._settings.login.login(name, password)
        return self._with_cookie(request, self._settings.login, secret)

    async def logout(self, request: Request) -> Response:
        login = self._settings.login
        if login is None:
            return answer({})
        for secret in secrets_of(request.headers.getlist("cookie"), login.cookie):
            login.logout(secret)
        return self._with_cookie(request, login, "")

    def _with_cookie(self, request: Request, login: logins.Login, secret: str) -> Response:
        response = answer({})
        # A proxy may end TLS. The browser knows what it has opened.
        secure = self._settings.secure or request.headers.get("origin", "").startswith("https://")
        response.headers["set-cookie"] = logins.cookie(login.cookie, secret, secure=secure)
        return response

    # -- what is there ---------------------------------------------------------------------------------

    async def health(self, request: Request) -> Response:
        """Whether all is well, for the mark on every page."""
        await self._watch.latest(partial=True)
        return answer(health_document(self._watch, self._settings.connection))

    async def overview(self, request: Request) -> Response:
        snapshot = await self._watch.latest(partial=True)
        notes = await self._queues.notes()
        return answer(overview_document(self._watch, snapshot, self._settings.connection, notes))

    async def streams(self, request: Request) -> Response:
        snapshot = await self._watch.latest()
        found = list_document(
            snapshot,
            search=text_of(request, "search", ""),
            order=text_of(request, "order", "name"),
            down=whole_of(request, "down", 0, most=1) == 1,
            internal=whole_of(request, "internal", 0, most=1) == 1,
            **_rows(request),
        )
        await self._oldest.add(snapshot, found["rows"])
        return answer(found)

    async def stream(self, request: Request) -> Response:
        """One stream with some of its partitions."""
        snapshot = await self._watch.latest()
        name = text_of(request, "name")
        if name not in snapshot.streams:
            await self._watch.refresh()  # it may be younger than the last look
            snapshot = await self._watch.latest()
        row = snapshot.streams.get(name)
        if row is None:
            raise RefusedError(404, f"there is no stream {name!r}", "It may have been deleted.")
        shown = row_document(row) | {"created": row.created / 1e6}
        await self._oldest.add(snapshot, [shown])
        return answer(
            {
                "stream": shown,
                "settings": settings_documents(row.settings),
                "partitions": partition_documents(
                    snapshot,
                    name,
                    troubled=whole_of(request, "troubled", 0, most=1) == 1,
                    **_rows(request),
                ),
                "traffic": self._watch.streams.document(name),
                "servers": [server["id"] for server in servers_of(snapshot)],
            }
        )

    async def readers(self, request: Request) -> Response:
        return answer(await readers_document(self._watch.client, text_of(request, "name"), **_rows(request)))

    # -- messages --------------------------------------------------------------------------------------

    async def messages(self, request: Request) -> Response:
        return answer(await browse(self._watch.client, await self._search_of(request, 50, MOST_ROWS)))

    async def export(self, request: Request) -> Response:
        """All that a search finds, as the pieces of a file."""
        name = text_of(request, "format")
        if name not in FORMATS:
            raise RefusedError(400, f"there is no format {name[:40]!r}; there are {', '.join(FORMATS)}")
        wanted = await self._search_of(request, MAX_MESSAGES, MAX_MESSAGES)
        wanted.check_partitions()
        return cast(
            "Response", Export(self._watch.client, wanted, FORMATS[name](), request.scope["still_allowed"])
        )

    async def _search_of(self, request: Request, count: int, most: int) -> Wanted:
        stream, partitions = await self._partitions_of(request)
        behind, start = text_of(request, "behind", ""), text_of(request, "start", "latest")
        return Wanted(
            stream,
            partitions,
            backward=whole_of(request, "back", 0, most=1) == 1,
            start=_start_of(start),
            behind=place_of(behind) if behind else None,
            count=whole_of(request, "count", count, 1, most),
            filter=_filter_of(request),
        )

    async def _partitions_of(self, request: Request) -> tuple[str, list[int]]:
        """The stream and the partitions that a request names; all of them without `partition`."""
        name = text_of(request, "stream")
        known = (await self._watch.client.stream(name)).partitions
        if not text_of(request, "partition", ""):
            return name, sorted(known)
        number = whole_of(request, "partition")
        if number not in known:
            raise RefusedError(404, f"stream {name!r} has no partition {number}")
        return name, [number]

    async def message(self, request: Request) -> Response:
        """One whole message, or the next one if it is gone."""
        stream, partition = text_of(request, "stream"), whole_of(request, "partition")
        found = await one(self._watch.client, stream, partition, whole_of(request, "offset"))
        return answer(message_document(found))

    async def tail(self, request: Request) -> Response:
        """New messages as they come, in an answer that has no end."""
        feed = await self._feed_of(request)
        return cast("Response", Tail(feed, request.scope["still_allowed"]))

    async def news(self, request: Request) -> Response:
        """The messages since the page has asked before. It makes up the name of its live view."""
        name = (request.scope["user"], text_of(request, "view"), request.url.query)
        return answer(await self._live.news(name, lambda: self._feed_of(request)))

    async def _feed_of(self, request: Request) -> Feed:
        stream, partitions = await self._partitions_of(request)
        if len(partitions) > MAX_PARTITIONS:
            text = f"{len(partitions):,} partitions are too many to follow; {MAX_PARTITIONS} are the most"
            raise RefusedError(400, text, "Choose one partition.")
        return Feed(self._watch.client, stream, partitions, _filter_of(request))

    async def types(self, request: Request) -> Response:
        """The messages in Protobuf descriptors."""
        document = await document_of(request)
        return answer({"types": await anyio.to_thread.run_sync(types_in, _base64(document, "descriptors"))})

    async def decode(self, request: Request) -> Response:
        """A value as JSON, decoded with Protobuf descriptors."""
        document = await document_of(request)
        descriptors, value = _base64(document, "descriptors"), _base64(document, "value")
        name = str(document.get("type", ""))
        return answer({"value": await anyio.to_thread.run_sync(decoded, descriptors, name, value)})

    # -- groups and events -----------------------------------------------------------------------------

    async def groups(self, request: Request) -> Response:
        return answer(await self._groups.list_document(text_of(request, "search", ""), **_rows(request)))

    async def group(self, request: Request) -> Response:
        return answer(await self._groups.document(text_of(request, "id"), **_rows(request)))

    async def queues(self, request: Request) -> Response:
        return answer(await self._queues.list_document(text_of(request, "search", ""), **_rows(request)))

    async def queue(self, request: Request) -> Response:
        stream, group = text_of(request, "stream"), text_of(request, "group")
        return answer(await self._queues.document(stream, group, **_rows(request)))

    async def dead_jobs(self, request: Request) -> Response:
        stream, group = text_of(request, "stream"), text_of(request, "group")
        count = whole_of(request, "count", 50, 1, MOST_DEAD_JOBS)
        return answer(await dead_jobs_document(self._watch.client, stream, group, count))

    async def events(self, request: Request) -> Response:
        before = text_of(request, "before", "")
        return answer(
            await page(
                self._watch.client,
                self._watch.changes.all,
                kind=text_of(request, "kind", ""),
                search=text_of(request, "search", ""),
                before=whole_of(request, "before") if before else None,
                count=whole_of(request, "count", 50, 1, MOST_ROWS),
            )
        )

    # -- changes ---------------------------------------------------------------------------------------

    async def preview(self, request: Request) -> Response:
        """The command line of a change, and what it would do if the cluster can tell."""
        action, given = await _action_of(request)
        found: dict[str, Any] = {"command": action.command(given).line(self._settings.connection)}
        if action.plan is not None:
            found["plan"] = await action.plan(self._watch.client, given)
        return answer(found)

    async def do(self, request: Request) -> Response:
        if not self._settings.allow_changes:
            text = "this console may not change anything"
            raise RefusedError(403, text, "Run the command line, or start the console with --allow-changes.")
        action, given = await _action_of(request)
        line = action.command(given).line()
        user = request.scope["user"] or "somebody on this machine"
        _logger.info("%s: %s", printable(user), line if len(line) < _LOGGED else f"{line[:_LOGGED]} ...")
        done = await action.run(self._watch.client, given)
        self._groups.forget()
        self._queues.forget()
        if action.shows:
            await self._watch.refresh()
        return answer(done)


async def _action_of(request: Request) -> tuple[Action, Arguments]:
    action = ACTIONS.get(request.path_params["action"])
    if action is None:
        raise RefusedError(
            404, "the console cannot do that", "Reload the page: it may be of another version."
        )
    return action, Arguments(await document_of(request))


def _rows(request: Request) -> dict[str, int]:
    """Which rows of a list the page wants."""
    return {"first": whole_of(request, "first", 0), "count": whole_of(request, "count", 50, 1, MOST_ROWS)}


def _filter_of(request: Request) -> Filter:
    text, key, subject, header = (text_of(request, name, "") for name in ("text", "key", "subject", "header"))
    return Filter(text, key, subject, header, exact=whole_of(request, "exact", 0, most=1) == 1)


def _start_of(text: str) -> StartPosition:
    try:
        found = start_position(text)
    except ValueError as error:
        raise RefusedError(400, str(error)) from None
    if not isinstance(found, datetime):
        return found
    time = nanoseconds_of(found)
    if not 0 <= time <= INT64_MAX:
        raise RefusedError(400, f"{text[:60]!r} is no time at which a message was stored")
    return Timestamp(time)


def _base64(document: dict[str, Any], name: str) -> bytes:
    try:
        return base64.b64decode(document.get(name, ""), validate=True)
    except (TypeError, ValueError):
        raise RefusedError(400, f"{name} is not base64") from None
