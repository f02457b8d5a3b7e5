"""The console's HTTP routes and their handlers.

The page requests JSON below `/api/`, and every other path is a file in `static`. Stream names are passed as
query parameters and never in paths, because a name may be `..`.
"""

from __future__ import annotations

import base64
import logging
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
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
from liftbridge.admin.streams.removal import PlanOutdatedError
from liftbridge.admin.values import read_position
from liftbridge.client import StartPosition, Timestamp
from liftbridge.client.values import nanoseconds_of
from liftbridge.console import login as logins
from liftbridge.console.action_warnings import collected_warnings
from liftbridge.console.actions import ACTIONS, ConsoleAction
from liftbridge.console.arguments import ActionArguments
from liftbridge.console.descriptors import decoded, types_in
from liftbridge.console.events import events_document
from liftbridge.console.export import MAX_MESSAGES, ExportResponse
from liftbridge.console.export_formats import FORMATS
from liftbridge.console.groups import ConsumerGroupCache
from liftbridge.console.guard import AccessControlMiddleware, cookie_values
from liftbridge.console.message_model import MessageFilter, message_document, parse_position
from liftbridge.console.messages import MAX_PARTITIONS, MessageQuery, browse, read_message
from liftbridge.console.overview import health_document, overview_document, servers_of, staleness
from liftbridge.console.plans import ShownPlans
from liftbridge.console.poller import ClusterPoller
from liftbridge.console.queues import MAX_DEAD_JOBS, WorkQueueCache, dead_jobs_document
from liftbridge.console.responses import (
    ApiError,
    error_response,
    int_param,
    json_body,
    json_response,
    text_param,
)
from liftbridge.console.streams import (
    OldestMessageTimeCache,
    form_documents,
    list_document,
    partition_documents,
    readers_document,
    row_document,
    settings_documents,
)
from liftbridge.console.tail import LiveMessageFeed, LiveTailHttpResponse, LiveTailSessionRegistry
from liftbridge.util.printable import printable
from liftbridge.util.quantities import INT64_MAX

STATIC = Path(__file__).with_name("static")
MAX_ROWS = 200
_MAX_LOGGED_CHARACTERS = 300  # an action's command line is truncated to this length in the log

_logger = logging.getLogger("liftbridge.console")


@dataclass(frozen=True)
class ConsoleSettings:
    """The settings of the console's web application.

    Attributes:
        connection: returns the flags with which the displayed command lines reach the cluster at an address.
        host_names: accepted host names, in addition to `localhost` and IP addresses.
        login: the password authenticator, or None if there is no password login.
        token: the secret that the console's URL contains, or empty if it needs none.
        user_header: the header in which a reverse proxy passes the user name, or empty.
        secure: whether the console itself serves HTTPS.
    """

    allow_changes: bool = False
    connection: Callable[[str], Sequence[str]] | None = None
    host_names: Sequence[str] = ()
    login: logins.PasswordAuthenticator | None = None
    user_header: str = ""
    secure: bool = False
    token: str = field(default="", repr=False)


def make_app(
    poller: ClusterPoller,
    settings: ConsoleSettings,
    renew: Callable[[], Coroutine[Any, Any, None]] | None = None,
) -> AccessControlMiddleware:
    """Create the ASGI application. Its lifespan runs the poller and the certificate reloader `renew`."""

    @asynccontextmanager
    async def lifespan(app: Starlette) -> AsyncIterator[None]:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(poller.run)
            tasks.start_soon(queues.run)
            if renew is not None:
                tasks.start_soon(renew)
            async with live.running():
                yield
            tasks.cancel_scope.cancel()

    live = LiveTailSessionRegistry()
    queues = WorkQueueCache(poller)
    pages = ApiHandlers(poller, settings, live, queues)
    inner = Starlette(
        routes=[*pages.routes(), Mount("/", StaticFiles(directory=STATIC, html=True))],
        lifespan=lifespan,
        exception_handlers={
            ApiError: error_response,
            lc.LiftbridgeError: error_response,
            PlanOutdatedError: _outdated_response,
        },
    )
    files = frozenset(f"/{each.relative_to(STATIC).as_posix()}" for each in STATIC.rglob("*")) | {"/"}
    return AccessControlMiddleware(
        inner, settings.host_names, settings.login, settings.user_header, files, settings.token
    )


class ApiHandlers:
    """The handlers of all `/api/` requests."""

    def __init__(
        self,
        poller: ClusterPoller,
        settings: ConsoleSettings,
        live: LiveTailSessionRegistry,
        queues: WorkQueueCache,
    ) -> None:
        self._poller = poller
        self._live = live
        self._settings = settings
        self._groups = ConsumerGroupCache(poller)
        self._queues = queues
        self._plans = ShownPlans()
        self._oldest = OldestMessageTimeCache(poller)

    @property
    def _connection(self) -> Sequence[str]:
        """The flags that take a command to a server that answers."""
        flags = self._settings.connection
        return () if flags is None else flags(self._poller.address)

    def routes(self) -> list[BaseRoute]:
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

    # -- sessions --------------------------------------------------------------------------------------

    async def session(self, request: Request) -> Response:
        """Return the logged-in user, whether changes are allowed, and the fields of the settings form."""
        user: str | None = request.scope["user"]
        known: dict[str, Any] = {
            "login": self._settings.login is not None,
            "token": bool(self._settings.token),
            "user": user,
        }
        if user is not None:
            known |= {
                "version": liftbridge.__version__,
                "changes": self._settings.allow_changes,
                "servers": list(self._poller.target.servers),
                "settings": form_documents(),
            }
        return json_response(known)

    async def login(self, request: Request) -> Response:
        if self._settings.login is None:
            raise ApiError(404, "this console has no login")
        document = await json_body(request)
        name = str(document.get("name", ""))
        password = str(document.get("password", ""))
        secret = await self._settings.login.login(name, password)
        return self._with_cookie(request, self._settings.login, secret)

    async def logout(self, request: Request) -> Response:
        login = self._settings.login
        if login is None:
            return json_response({})
        for secret in cookie_values(request.headers.getlist("cookie"), login.cookie):
            login.logout(secret)
        return self._with_cookie(request, login, "")

    def _with_cookie(self, request: Request, login: logins.PasswordAuthenticator, secret: str) -> Response:
        response = json_response({})
        # A proxy may terminate TLS, so also check the scheme that the browser used.
        secure = self._settings.secure or request.headers.get("origin", "").startswith("https://")
        response.headers["set-cookie"] = logins.cookie(login.cookie, secret, secure=secure)
        return response

    # -- cluster state ---------------------------------------------------------------------------------

    async def health(self, request: Request) -> Response:
        """Return the cluster's health, for the indicator on every page."""
        await self._poller.latest(partial=True)
        return json_response(health_document(self._poller, self._connection))

    async def overview(self, request: Request) -> Response:
        snapshot = await self._poller.latest(partial=True)
        notes = await self._queues.notes()
        return json_response(overview_document(self._poller, snapshot, self._connection, notes))

    async def streams(self, request: Request) -> Response:
        snapshot = await self._poller.latest()
        found = list_document(
            snapshot,
            search=text_param(request, "search", ""),
            order=text_param(request, "order", "name"),
            down=int_param(request, "down", 0, maximum=1) == 1,
            internal=int_param(request, "internal", 0, maximum=1) == 1,
            troubled=int_param(request, "troubled", 0, maximum=1) == 1,
            **_page_range(request),
        )
        await self._oldest.add(snapshot, found["rows"])
        return json_response(found | staleness(self._poller, snapshot))

    async def stream(self, request: Request) -> Response:
        """Return one stream with a page of its partitions."""
        snapshot = await self._poller.latest()
        name = text_param(request, "name")
        if name not in snapshot.streams:
            await self._poller.refresh()  # the stream may have been created since the last poll
            snapshot = await self._poller.latest()
        row = snapshot.streams.get(name)
        if row is None and (fault := self._poller.late) is not None:
            raise ApiError(503, f"{fault.title}, so stream {name!r} cannot be looked up", fault.advice)
        if row is None:
            raise ApiError(404, f"there is no stream {name!r}", "It may have been deleted.")
        shown = row_document(row) | {"created": row.created / 1e6}
        await self._oldest.add(snapshot, [shown])
        return json_response(
            {
                "stream": shown,
                "settings": settings_documents(row.settings),
                "partitions": partition_documents(
                    snapshot,
                    name,
                    troubled=int_param(request, "troubled", 0, maximum=1) == 1,
                    **_page_range(request),
                ),
                "traffic": self._poller.streams.document(name),
                "servers": [server["id"] for server in servers_of(snapshot)],
                **staleness(self._poller, snapshot),
            }
        )

    async def readers(self, request: Request) -> Response:
        return json_response(
            await readers_document(self._poller.client, text_param(request, "name"), **_page_range(request))
        )

    # -- messages --------------------------------------------------------------------------------------

    async def messages(self, request: Request) -> Response:
        return json_response(await browse(self._poller.client, await self._search_of(request, 50, MAX_ROWS)))

    async def export(self, request: Request) -> Response:
        """Stream all messages that match a search, as chunks of a downloadable file."""
        name = text_param(request, "format")
        if name not in FORMATS:
            raise ApiError(400, f"there is no format {name[:40]!r}; there are {', '.join(FORMATS)}")
        search = await self._search_of(request, MAX_MESSAGES, MAX_MESSAGES)
        search.check_partitions()
        return cast(
            "Response",
            ExportResponse(self._poller.client, search, FORMATS[name](), request.scope["still_allowed"]),
        )

    async def _search_of(self, request: Request, count: int, maximum: int) -> MessageQuery:
        info, partitions = await self._partitions_of(request)
        after = text_param(request, "behind", "")
        start = text_param(request, "start", "latest")
        return MessageQuery(
            info.name,
            partitions,
            leaderless={each.id for each in info.partitions.values() if not (each.leader or each.paused)},
            backward=int_param(request, "back", 0, maximum=1) == 1,
            start=_start_of(start),
            after=parse_position(after) if after else None,
            count=int_param(request, "count", count, 1, maximum),
            filter=_filter_of(request),
        )

    async def _partitions_of(self, request: Request) -> tuple[lc.StreamInfo, list[int]]:
        """Return the requested stream and partition, or else all partitions that can match the filter."""
        name = text_param(request, "stream")
        info = await self._poller.client.stream(name)
        if not text_param(request, "partition", ""):
            return info, info.partitions_with(_filter_of(request).in_server().get("keys", ()))
        number = int_param(request, "partition")
        if number not in info.partitions:
            raise ApiError(404, f"stream {name!r} has no partition {number}")
        return info, [number]

    async def message(self, request: Request) -> Response:
        """Return the untruncated message at an offset, or the next message if that one was removed."""
        stream = text_param(request, "stream")
        partition = int_param(request, "partition")
        found = await read_message(self._poller.client, stream, partition, int_param(request, "offset"))
        return json_response(message_document(found))

    async def tail(self, request: Request) -> Response:
        """Stream new messages in a response that never ends."""
        feed = await self._feed_of(request)
        return cast("Response", LiveTailHttpResponse(feed, request.scope["still_allowed"]))

    async def news(self, request: Request) -> Response:
        """Return the messages that arrived since the browser last polled this live view."""
        name = (request.scope["user"], text_param(request, "view"), request.url.query)
        return json_response(await self._live.news(name, lambda: self._feed_of(request)))

    async def _feed_of(self, request: Request) -> LiveMessageFeed:
        info, partitions = await self._partitions_of(request)
        if len(partitions) > MAX_PARTITIONS:
            text = f"{len(partitions):,} partitions are too many to follow; the limit is {MAX_PARTITIONS}"
            raise ApiError(400, text, "Choose one partition.")
        return LiveMessageFeed(self._poller.client, info.name, partitions, _filter_of(request))

    async def types(self, request: Request) -> Response:
        """Return the message types in a Protobuf descriptor set."""
        document = await json_body(request)
        return json_response(
            {"types": await anyio.to_thread.run_sync(types_in, _base64(document, "descriptors"))}
        )

    async def decode(self, request: Request) -> Response:
        """Decode a value to JSON with a Protobuf descriptor set."""
        document = await json_body(request)
        descriptors = _base64(document, "descriptors")
        value = _base64(document, "value")
        name = str(document.get("type", ""))
        return json_response({"value": await anyio.to_thread.run_sync(decoded, descriptors, name, value)})

    # -- groups and events -----------------------------------------------------------------------------

    async def groups(self, request: Request) -> Response:
        return json_response(
            await self._groups.list_document(text_param(request, "search", ""), **_page_range(request))
        )

    async def group(self, request: Request) -> Response:
        return json_response(await self._groups.document(text_param(request, "id"), **_page_range(request)))

    async def queues(self, request: Request) -> Response:
        return json_response(
            await self._queues.list_document(text_param(request, "search", ""), **_page_range(request))
        )

    async def queue(self, request: Request) -> Response:
        stream = text_param(request, "stream")
        group = text_param(request, "group")
        return json_response(await self._queues.document(stream, group, **_page_range(request)))

    async def dead_jobs(self, request: Request) -> Response:
        stream = text_param(request, "stream")
        group = text_param(request, "group")
        count = int_param(request, "count", 50, 1, MAX_DEAD_JOBS)
        return json_response(await dead_jobs_document(self._poller.client, stream, group, count))

    async def events(self, request: Request) -> Response:
        before = text_param(request, "before", "")
        return json_response(
            await events_document(
                self._poller.client,
                self._poller.changes.all,
                kind=text_param(request, "kind", ""),
                search=text_param(request, "search", ""),
                before=int_param(request, "before") if before else None,
                count=int_param(request, "count", 50, 1, MAX_ROWS),
            )
        )

    # -- changes ---------------------------------------------------------------------------------------

    async def preview(self, request: Request) -> Response:
        """Return an action's equivalent command line, and its plan if it has one."""
        action, given = await _action_of(request)
        found: dict[str, Any] = {"command": action.command(given).line(self._connection)}
        if action.plan is not None:
            plan = await action.plan(self._poller.client, given)
            found["plan"] = plan.document
            if self._settings.allow_changes:
                found["plan_id"] = self._plans.add(_planned_for(request, given), plan)
        return json_response(found)

    async def do(self, request: Request) -> Response:
        if not self._settings.allow_changes:
            text = "this console is read-only and may not change anything"
            raise ApiError(403, text, "Run the command line, or start the console with --allow-changes.")
        action, given = await _action_of(request)
        line = action.command(given).line()
        if action.run is None:
            run = self._plans.take(_planned_for(request, given), text_param(request, "plan", "")).carry_out
        else:
            run = partial(action.run, self._poller.client, given)
        user = request.scope["user"] or "somebody on this machine"
        _logger.info(
            "%s: %s",
            printable(user),
            line if len(line) < _MAX_LOGGED_CHARACTERS else f"{line[:_MAX_LOGGED_CHARACTERS]} ...",
        )
        with collected_warnings() as warnings:
            done = await run()
        self._groups.invalidate()
        self._queues.invalidate()
        if action.refreshes:
            await self._poller.refresh()
        warnings += cast("list[str]", done.get("warnings", []))
        return json_response({**done, "warnings": warnings} if warnings else done)


async def _action_of(request: Request) -> tuple[ConsoleAction, ActionArguments]:
    action = ACTIONS.get(request.path_params["action"])
    if action is None:
        raise ApiError(
            404, "the console has no such action", "Reload the page: it may belong to another version."
        )
    return action, ActionArguments(await json_body(request))


def _planned_for(request: Request, given: ActionArguments) -> object:
    return request.scope["user"], request.path_params["action"], given.values


def _outdated_response(request: Request, error: Exception) -> Response:
    assert isinstance(error, PlanOutdatedError), error
    return json_response({"error": error.cause, "advice": "Check the new plan, and confirm it."}, 409)


def _page_range(request: Request) -> dict[str, int]:
    """Return the range of list rows that the page requests."""
    return {"first": int_param(request, "first", 0), "count": int_param(request, "count", 50, 1, MAX_ROWS)}


def _filter_of(request: Request) -> MessageFilter:
    text, key, subject, header = (
        text_param(request, name, "") for name in ("text", "key", "subject", "header")
    )
    return MessageFilter(text, key, subject, header, exact=int_param(request, "exact", 0, maximum=1) == 1)


def _start_of(text: str) -> StartPosition:
    try:
        found = read_position(text)
    except ValueError as error:
        raise ApiError(400, str(error)) from None
    if not isinstance(found, datetime):
        return found
    time = nanoseconds_of(found)
    if not 0 <= time <= INT64_MAX:
        raise ApiError(400, f"{text[:60]!r} is outside the range of message timestamps")
    return Timestamp(time)


def _base64(document: dict[str, Any], name: str) -> bytes:
    try:
        return base64.b64decode(document.get(name, ""), validate=True)
    except (TypeError, ValueError):
        raise ApiError(400, f"{name} is not base64") from None
