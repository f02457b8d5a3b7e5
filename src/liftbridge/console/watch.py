"""Looks at the cluster again and again, for all browsers together.

The console shall cost the servers next to nothing. So it looks every two seconds while somebody watches, and
every half minute otherwise. Whoever comes back ends that pause. With many partitions a look takes longer, and
the pauses grow with it, up to ten seconds: the servers answer the console for a small share of the time.

The first look has two steps, because it can take seconds. The servers and what is wrong with them come first,
then all streams.

A server that hangs holds up a look for as long as the time-outs allow. So a look that takes far longer than
the one before is told like a fault, before it ends (`late`).

What is wrong gets the time when it was first seen, unless a server knows since when. What has changed between
two looks becomes an event, because servers and leaders that fail write nothing into the activity stream.
"""

from __future__ import annotations

import logging
import time
from dataclasses import dataclass, replace

import anyio

from liftbridge import client as lc
from liftbridge.cli.common.session import Target
from liftbridge.console.answers import RefusedError, explained
from liftbridge.console.changes import Change, Changes
from liftbridge.console.findings import Finding, findings_of
from liftbridge.console.history import ManySeries, Series
from liftbridge.console.snapshot import Snapshot, glance, look

INTERVAL, LONGEST_INTERVAL = 2.0, 10.0
IDLE_INTERVAL = 30.0
SHARE = 10
"""A look may take this part of the time between two looks."""
WATCHED_SECONDS = 15.0
"""For so long after a request somebody is taken to watch."""
RECONNECT_SECONDS = 1.0
LATE_SECONDS = 3.0
"""So much longer than usual a look may take before that is told."""
FIRST_SECONDS = 15.0
"""So long a request waits for the first look."""

_logger = logging.getLogger("liftbridge.console")


@dataclass(frozen=True)
class Fault:
    """Why the cluster cannot be asked, and since when."""

    text: str
    advice: str
    since: float
    title: str = "The cluster does not answer"
    level: str = "bad"


class Watch:
    """The connection to the cluster, and what was seen last. Call `run`."""

    def __init__(self, target: Target) -> None:
        self.target = target
        self.snapshot: Snapshot | None = None
        self.findings: tuple[Finding, ...] = ()
        self.fault: Fault | None = None
        self.traffic = Series(("in", "out"))
        self.streams = ManySeries(("in", "out"))
        self.changes = Changes()
        self._client: lc.Client | None = None
        self._since: dict[str, float] = {}
        self._begun = self._ended = 0  # numbers of looks
        self._begun_at, self._begun_clock = time.time(), time.monotonic()
        self._news = anyio.Event()
        self._wanted = anyio.Event()
        self._watched = 0.0
        self._rests = False
        """Whether the pause is the long one, because nobody watches."""
        self._took = 0.0  # by a look that had nothing to wait for

    # -- for requests ----------------------------------------------------------------------------------

    @property
    def client(self) -> lc.Client:
        """The client of the cluster. Raises RefusedError while there is no connection."""
        if self._client is None:
            fault = self.fault
            text = "the console is connecting to the cluster" if fault is None else fault.text
            raise RefusedError(503, text, "" if fault is None else fault.advice)
        return self._client

    @property
    def interval(self) -> float:
        """Seconds between two looks while somebody watches."""
        return min(max(INTERVAL, SHARE * self._took), LONGEST_INTERVAL)

    @property
    def late(self) -> Fault | None:
        """Why nobody knows how the cluster is now: the last look has failed, or this one takes too long."""
        if self.fault is not None or self._begun == self._ended or self.snapshot is None:
            return self.fault
        waited = time.monotonic() - self._begun_clock
        if waited < LATE_SECONDS + 2 * self._took:
            return None
        text = f"No complete answer for {waited:.0f} seconds."
        advice = "This ends by itself if the servers are only busy. Otherwise look whether all of them run."
        return Fault(text, advice, self._begun_at, "The cluster answers late", "warn")

    async def latest(self, *, partial: bool = False) -> Snapshot:
        """What was seen last; a new look after a time in which nobody has watched.

        Args:
            partial: the servers are enough; the streams may be missing yet.

        Raises:
            RefusedError: nothing has been seen yet.
        """
        self._watched = time.monotonic()
        if self._rests:
            if self.snapshot is not None and time.time() - self.snapshot.time > 2 * self.interval:
                await self.refresh(2.0)
            else:
                self._wanted.set()
        with anyio.move_on_after(FIRST_SECONDS):
            while self.fault is None and self._seen(partial) is None:
                await self._news.wait()
        found = self._seen(partial)
        if found is None:
            self.client  # noqa: B018  # raises the reason
            raise RefusedError(503, "the console has not seen the cluster yet", "Wait a moment.")
        return found

    def _seen(self, partial: bool) -> Snapshot | None:
        return None if self.snapshot is None or (self.snapshot.partial and not partial) else self.snapshot

    async def refresh(self, seconds: float = 5.0) -> None:
        """Wait for a look that begins after this call, so that it has what a change has done."""
        wanted = self._begun + 1
        self._wanted.set()
        with anyio.move_on_after(seconds):
            while self._ended < wanted:
                await self._news.wait()

    # -- the task --------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Connect and look, until cancelled. After a fault it connects again."""
        target = self.target
        options = lc.Options(timeout=target.timeout, ack_timeout=target.timeout)
        options = replace(options, connect_timeout=min(options.connect_timeout, target.timeout))
        while True:
            try:
                async with lc.connect(
                    *target.servers, tls=target.tls, token=target.token, options=options, fail_fast=True
                ) as client:
                    self._client = client
                    await self._watch(client)
            except lc.LiftbridgeError as error:
                self._fail(error)
            finally:
                self._client = None
            await anyio.sleep(RECONNECT_SECONDS)

    async def _watch(self, client: lc.Client) -> None:
        while True:
            self._begun += 1
            self._begun_at, self._begun_clock = time.time(), time.monotonic()
            self._wanted = anyio.Event()
            try:
                if self.snapshot is None and (first := await glance(client)) is not None:
                    self.take(first)
                    self._announce()
                self.take(await look(client, self.snapshot))
            except lc.LiftbridgeError as error:  # the client connects again by itself
                self._fail(error)
            self._ended = self._begun
            self._announce()
            self._rests = time.monotonic() - self._watched >= WATCHED_SECONDS
            with anyio.move_on_after(max(IDLE_INTERVAL, self.interval) if self._rests else self.interval):
                await self._wanted.wait()
            self._rests = False

    def _announce(self) -> None:
        self._news.set()
        self._news = anyio.Event()

    def _fail(self, error: lc.LiftbridgeError) -> None:
        known = explained(error)
        since = self._begun_at if self.fault is None else self.fault.since
        if self.fault is None:
            _logger.warning("the cluster does not answer: %s", known)
            self.changes.add(Change("cluster-lost", f"The cluster does not answer: {known}", "bad"))
        self.fault = Fault(str(known), known.advice, since)
        self._announce()

    def take(self, snapshot: Snapshot) -> None:
        """Keep what was seen, and compare it with what was seen before."""
        if self.fault is not None:
            _logger.warning("the cluster answers again")
            self.changes.add(Change("cluster-back", "The cluster answers again", "good"))
            self.fault = None
        before, self.snapshot = self.snapshot, snapshot
        found = findings_of(snapshot)
        keys = {each.key for each in found}
        self._since = {key: since for key, since in self._since.items() if key in keys}
        for key in keys:
            self._since.setdefault(key, snapshot.time)
        dated = (each if each.since else replace(each, since=self._since[each.key]) for each in found)
        earlier, self.findings = self.findings, tuple(dated)
        if before is not None and not before.partial:
            # The first look finds cold caches, and says nothing about the next ones.
            self._took = snapshot.took
            self.changes.compare(before, snapshot)
            self.changes.compare_findings(earlier, self.findings)
        if not snapshot.partial:
            self._add_points(snapshot)

    def _add_points(self, snapshot: Snapshot) -> None:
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
