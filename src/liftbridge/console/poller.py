"""Polls the cluster on behalf of all browsers.

The console should put almost no load on the servers. It polls every two seconds while a page is open and
every 30 seconds otherwise, and a browser request during the 30-second wait triggers a poll at once. With many
partitions a poll takes longer, so the interval grows with the duration of a poll, up to ten seconds.

The first poll can take seconds, so it has two steps: first the servers and their problems, then all streams.
A hung server can block a poll until the timeouts expire, so a poll that takes much longer than the previous
one is reported as a failure while it is still running (`late`).

A problem's start time is the time of the first poll that saw it, unless a server reports when it began.
Differences between two polls are recorded as events, because server failures and leader changes do not appear
in the activity stream.
"""

from __future__ import annotations

import logging
import time
from dataclasses import dataclass, replace

import anyio

from liftbridge import client as lc
from liftbridge.admin.connection import ConnectionTarget
from liftbridge.admin.health import HealthFinding
from liftbridge.console.changes import ClusterChangeEvent, ClusterChangeLog
from liftbridge.console.findings import shown_findings
from liftbridge.console.history import KeyedTimeSeries, TimeSeries
from liftbridge.console.responses import ApiError, to_api_error
from liftbridge.console.snapshot import ClusterSnapshot, take_partial_snapshot, take_snapshot

INTERVAL = 2.0
MAX_INTERVAL = 10.0
IDLE_INTERVAL = 30.0
INTERVAL_FACTOR = 10
"""The polling interval is this multiple of a poll's duration, between INTERVAL and MAX_INTERVAL."""
VIEWER_TIMEOUT = 15.0
"""Seconds after the last request during which a user is assumed to be watching."""
RECONNECT_DELAY = 1.0
SLOW_POLL_MARGIN = 3.0
"""Seconds by which a poll may exceed twice its usual duration before it is reported as late."""
FIRST_POLL_TIMEOUT = 15.0
"""Seconds for which a request waits for the first poll."""

_logger = logging.getLogger("liftbridge.console")


@dataclass(frozen=True)
class PollFailure:
    """The reason why the cluster cannot be polled, and when the failure began."""

    text: str
    advice: str
    since: float
    title: str = "The cluster does not answer"
    level: str = "bad"


class ClusterPoller:
    """The connection to the cluster and its latest snapshot. `run` keeps both up to date."""

    def __init__(self, target: ConnectionTarget) -> None:
        self.target = target
        self.address = next(iter(target.servers), "")
        """The address that answered the last poll."""
        self.snapshot: ClusterSnapshot | None = None
        self.findings: tuple[HealthFinding, ...] = ()
        self.fault: PollFailure | None = None
        self.traffic = TimeSeries(("in", "out"))
        self.streams = KeyedTimeSeries(("in", "out"))
        self.changes = ClusterChangeLog()
        self._client: lc.Client | None = None
        self._since: dict[str, float] = {}
        self._begun = self._ended = 0  # counts of started and finished polls
        self._begun_at, self._begun_clock = time.time(), time.monotonic()
        self._updated = anyio.Event()
        self._poll_requested = anyio.Event()
        self._watched = 0.0
        self._idle = False
        """Whether the poller is sleeping for IDLE_INTERVAL because no page is open."""
        self._took = 0.0  # duration of the last successful poll, excluding the first

    # -- for requests ----------------------------------------------------------------------------------

    @property
    def client(self) -> lc.Client:
        """The cluster's client. Raises ApiError while there is no connection."""
        if self._client is None:
            fault = self.fault
            text = "the console is connecting to the cluster" if fault is None else fault.text
            raise ApiError(503, text, "" if fault is None else fault.advice)
        return self._client

    @property
    def interval(self) -> float:
        """The number of seconds between polls while a page is open."""
        return min(max(INTERVAL, INTERVAL_FACTOR * self._took), MAX_INTERVAL)

    @property
    def late(self) -> PollFailure | None:
        """The reason why the snapshot is stale, if the last poll failed or the current one is overdue."""
        if self.fault is not None or self._begun == self._ended or self.snapshot is None:
            return self.fault
        waited = time.monotonic() - self._begun_clock
        if waited < SLOW_POLL_MARGIN + 2 * self._took:
            return None
        text = f"No complete answer for {waited:.0f} seconds."
        advice = (
            "This resolves itself if the servers are only busy. Otherwise, check that all of them are "
            "running."
        )
        return PollFailure(text, advice, self._begun_at, "The cluster answers late", "warn")

    async def latest(self, *, partial: bool = False) -> ClusterSnapshot:
        """Return the latest snapshot, polling first if it became stale while no page was open.

        With `partial`, a snapshot that covers only the servers is sufficient. Raises ApiError if there is
        no snapshot yet.
        """
        self._watched = time.monotonic()
        if self._idle:
            if self.snapshot is not None and time.time() - self.snapshot.time > 2 * self.interval:
                await self.refresh(2.0)
            else:
                self._poll_requested.set()
        with anyio.move_on_after(FIRST_POLL_TIMEOUT):
            while self.fault is None and self._seen(partial) is None:
                await self._updated.wait()
        found = self._seen(partial)
        if found is None:
            self.client  # noqa: B018  # raises the connection error, if any
            raise ApiError(
                503, "the console has not finished its first poll of the cluster", "Wait a moment."
            )
        return found

    def _seen(self, partial: bool) -> ClusterSnapshot | None:
        return None if self.snapshot is None or (self.snapshot.partial and not partial) else self.snapshot

    async def refresh(self, seconds: float = 5.0) -> None:
        """Wait for a poll that starts after this call, and therefore reflects any change made before it."""
        next_poll = self._begun + 1
        self._poll_requested.set()
        with anyio.move_on_after(seconds):
            while self._ended < next_poll:
                await self._updated.wait()

    # -- the task --------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Connect and poll until cancelled, reconnecting after failures."""
        while True:
            try:
                async with self.target.connect() as client:
                    self._client = client
                    await self._poll_forever(client)
            except lc.LiftbridgeError as error:
                self._fail(error)
            finally:
                self._client = None
            await anyio.sleep(RECONNECT_DELAY)

    async def _poll_forever(self, client: lc.Client) -> None:
        while True:
            self._begun += 1
            self._begun_at, self._begun_clock = time.time(), time.monotonic()
            self._poll_requested = anyio.Event()
            try:
                if self.snapshot is None and (first := await take_partial_snapshot(client)) is not None:
                    self.take(first)
                    self._announce()
                self.take(await take_snapshot(client, self.snapshot))
            except lc.LiftbridgeError as error:  # the client reconnects by itself
                self._fail(error)
            self._ended = self._begun
            self._announce()
            self._idle = time.monotonic() - self._watched >= VIEWER_TIMEOUT
            with anyio.move_on_after(max(IDLE_INTERVAL, self.interval) if self._idle else self.interval):
                await self._poll_requested.wait()
            self._idle = False

    def _announce(self) -> None:
        self._updated.set()
        self._updated = anyio.Event()

    def _fail(self, error: lc.LiftbridgeError) -> None:
        known = to_api_error(error)
        since = self._begun_at if self.fault is None else self.fault.since
        if self.fault is None:
            _logger.warning("the cluster does not answer: %s", known)
            self.changes.add(
                ClusterChangeEvent("cluster-lost", f"The cluster does not answer: {known}", "bad")
            )
        self.fault = PollFailure(str(known), known.advice, since)
        self._announce()

    def take(self, snapshot: ClusterSnapshot) -> None:
        """Store a new snapshot, and record how it differs from the previous one."""
        if self.fault is not None:
            _logger.warning("the cluster answers again")
            self.changes.add(ClusterChangeEvent("cluster-back", "The cluster answers again", "good"))
            self.fault = None
        before = self.snapshot
        self.snapshot = snapshot
        self.address = snapshot.address or self.address
        found = shown_findings(snapshot)
        keys = {each.key for each in found}
        self._since = {key: since for key, since in self._since.items() if key in keys}
        for key in keys:
            self._since.setdefault(key, snapshot.time)
        dated = (each if each.since else replace(each, since=self._since[each.key]) for each in found)
        earlier = self.findings
        self.findings = tuple(dated)
        if before is not None and not before.partial:
            # The first poll runs against cold caches, so its duration is not representative.
            self._took = snapshot.took
            self.changes.compare(before, snapshot)
            self.changes.compare_findings(earlier, self.findings)
        if not snapshot.partial:
            self._add_points(snapshot)

    def _add_points(self, snapshot: ClusterSnapshot) -> None:
        rows = snapshot.users_streams
        ins = [row.rate_in for row in rows if row.known_rate_in is not None]
        outs = [row.rate_out for row in rows if row.rate_out is not None]
        sums = {
            name: sum(known) if known or not rows else None for name, known in (("in", ins), ("out", outs))
        }
        self.traffic.add(snapshot.time, **sums)
        points: dict[object, dict[str, float | None]] = {
            row.name: {"in": row.known_rate_in, "out": row.rate_out} for row in snapshot.streams.values()
        }
        self.streams.add(snapshot.time, points)
