"""Asks NATS who would receive a message on a subject.

Since 2.11, nats-server delivers a message with the headers `Nats-Trace-Dest` and `Nats-Trace-Only` to nobody,
and each server on its way reports what it would have done with it. An older server would deliver such a
probe, and so never gets one.

MQTT subscribers are the exception: they get the probe, and no report lists them. Each round of probes
therefore begins with one that shows whether the account has ever had an MQTT client, and ends there if so.

Invariant: a result lists all receivers, or is None. That covers whatever this module does not understand.

Tests: tests/net/nats/test_nats_traces.py, tests/system/server/test_server_interest.py.
"""

from __future__ import annotations

import itertools
import json
import logging
import math
from collections.abc import Collection
from typing import Any

import trio

from liftbridge.native._wire import MessageCollectingSink
from liftbridge.net.nats.connection import NatsConnection
from liftbridge.protocol.subjects import NATS_MQTT_CHECK

FIRST_VERSION = (2, 11, 0)
TRACE_TIMEOUT = 0.5
# NATS logs each refusal, so a forbidden probe is repeated only after this many seconds.
FORBIDDEN_DELAY = 600.0

_CLIENT = 0
_ROUTE = 1
_MQTT_CHECK = NATS_MQTT_CHECK.encode()

Receivers = dict[bytes, set[str] | None]
"""For each subject, the queue groups that would get a message, or None if anybody else might. Clients that
subscribe without a group count as the group ""."""

logger = logging.getLogger("liftbridge.nats.publishes")


class Trace:
    """The reports about one probe, which may arrive in any order.

    Only routes are followed. Whatever crosses a leaf node or a gateway counts as received.
    """

    __slots__ = ("_expected", "_groups", "_is_unknown", "_reported")

    def __init__(self) -> None:
        self._groups: set[str] = set()
        self._expected = {""}  # the hops
        self._reported: set[str] = set()
        self._is_unknown = False

    @property
    def is_finished(self) -> bool:
        return self._is_unknown or self._reported == self._expected

    @property
    def groups(self) -> set[str] | None:
        return self._groups if self.is_finished and not self._is_unknown else None

    def add(self, report: bytes) -> None:
        try:
            self._is_unknown |= not self._understands(json.loads(report))
        except (ValueError, LookupError, TypeError, AttributeError, RecursionError):
            self._is_unknown = True

    def _understands(self, report: Any) -> bool:
        (hop,) = report["request"]["header"].get("Nats-Trace-Hop", ("",))
        self._reported.add(hop)
        ingress, *events = report["events"]
        routes = 0
        for event in events:
            if event["type"] != "eg" or "error" in event or "acc" in event:
                return False
            if event["kind"] == _CLIENT:
                self._groups.add(event.get("queue", ""))
            elif event["kind"] == _ROUTE and event.get("hop"):
                self._expected.add(event["hop"])
                routes += 1
            else:
                return False
        # A route forwards only what has a subscriber, so a server that lists nobody has a hidden one.
        is_plausible = routes == report.get("hops", 0) and bool(events or not hop)
        return is_plausible and ingress["type"] == "in" and "error" not in ingress


class _Round:
    """Probes that were sent together."""

    def __init__(self, count: int) -> None:
        self.unfinished = count
        self.finished = trio.Event()


class SubjectTracer:
    """Sends probes on a connection, whose reports come to the subjects below `prefix`."""

    def __init__(self, connection: NatsConnection, prefix: str) -> None:
        self._connection = connection
        self._prefix = prefix
        self._sink = MessageCollectingSink(self)
        self._numbers = itertools.count(1)
        self._unfinished: dict[bytes, tuple[Trace, _Round]] = {}  # by the subject of their reports
        self._forbidden_until = -math.inf

    async def start(self) -> None:
        """Subscribe to the reports. Raises NatsPermissionError."""
        await self._connection.subscriptions.subscribe(f"{self._prefix}.*", self._sink)

    async def find_receivers(self, subjects: Collection[bytes]) -> Receivers:
        """Return who would get a message that is published after this call has begun."""
        now = trio.current_time()
        deadline = now + TRACE_TIMEOUT
        if now < self._forbidden_until or await self._may_have_mqtt_clients(deadline):
            return dict.fromkeys(subjects)
        return await self._trace(subjects, deadline)

    async def _may_have_mqtt_clients(self, deadline: float) -> bool:
        receivers = await self._trace([_MQTT_CHECK], deadline)
        return receivers[_MQTT_CHECK] != set()

    async def _trace(self, subjects: Collection[bytes], deadline: float) -> Receivers:
        this_round = _Round(len(subjects))
        traces = {subject: Trace() for subject in subjects}
        inboxes = [f"{self._prefix}.{next(self._numbers)}".encode() for _ in traces]
        for inbox, trace in zip(inboxes, traces.values(), strict=True):
            self._unfinished[inbox] = trace, this_round
        try:
            with trio.move_on_at(deadline):
                probes = b"".join(map(_probe, traces, inboxes))
                if await self._connection.send_if_supported(probes, FIRST_VERSION):
                    await this_round.finished.wait()
        finally:
            for inbox in inboxes:
                self._unfinished.pop(inbox, None)
        return {subject: trace.groups for subject, trace in traces.items()}

    def on_messages(self) -> None:
        """Handle the reports that have arrived. The connection calls this."""
        for inbox, _, report in self._sink.take():
            if (waiting := self._unfinished.get(inbox)) is None:
                continue
            trace, its_round = waiting
            trace.add(report)
            if trace.is_finished:
                del self._unfinished[inbox]
                its_round.unfinished -= 1
                if not its_round.unfinished:
                    its_round.finished.set()

    def on_refused(self, subject: str) -> bool:
        """Return whether only traces need a subject that NATS has refused, and suspend them if so."""
        if subject != NATS_MQTT_CHECK and not subject.startswith(f"{self._prefix}."):
            return False
        if self._forbidden_until == -math.inf:
            logger.info(
                "copies are sent even if nobody listens, because NATS does not let this server publish to "
                "%s; `liftbridge nats-permissions` prints what it needs, and the server tries again "
                "every ten minutes",
                subject,
            )
        self._forbidden_until = trio.current_time() + FORBIDDEN_DELAY
        return True


def _probe(subject: bytes, inbox: bytes) -> bytes:
    headers = b"NATS/1.0\r\nNats-Trace-Dest: %s\r\nNats-Trace-Only: true\r\n\r\n" % inbox
    return b"HPUB %s %d %d\r\n%s\r\n" % (subject, len(headers), len(headers), headers)
