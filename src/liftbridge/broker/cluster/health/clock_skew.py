"""Compares the clock of this server with those of the others.

A message gets the time of its leader's clock. Retention, time to live and the delays of jobs use that time on
whichever server leads later, so a clock that is far off makes them act too early or too late.

It is unknown which clock is right. A server reports a problem if its clock differs from the clocks of more
than half of the servers that responded. With three or more servers only the outlier reports a problem; with
two, both do. Retention allows for the slowest clock, because any server may have written the timestamps.

Invariant: a slow response cannot cause a report. Only the part of a difference that the round trip does not
explain counts.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from statistics import median_low

import trio

from liftbridge.broker.datadir.clock import boot_clock
from liftbridge.broker.request_coalescing import CoalescedCall
from liftbridge.broker.requests import NOTHING, Codec, NoResponse, PeerRequest, RequestRouter
from liftbridge.broker.services import ServerProblem
from liftbridge.protocol.conditions import StatusCondition
from liftbridge.util.quantities import SECOND

CLOCK = PeerRequest(
    "server.clock",
    NOTHING,
    Codec[int](
        lambda ns: ns.to_bytes(8, "big", signed=True), partial(int.from_bytes, byteorder="big", signed=True)
    ),
)
CHECK_INTERVAL = 5.0
REQUEST_TIMEOUT = 2.0
MAX_SKEW_NS = 5 * SECOND

logger = logging.getLogger("liftbridge.clock")


class ClockSkewMonitor:
    """Periodically checks this server's clock against those of the other servers. Call `run`.

    Arguments:
        clock: returns ns since the epoch.

    Attributes:
        problem: the result of the last check. None if the clocks agree or no server responded.
        lead_ns: how far this clock was ahead of the slowest one at that check.
        compared: the servers of that check, including this one. Empty before the first check.
    """

    def __init__(self, requests: RequestRouter, clock: Callable[[], int] = time.time_ns) -> None:
        self._requests = requests
        self._clock = clock
        self.problem: ServerProblem | None = None
        self.lead_ns = 0
        self.compared: set[str] = set()
        self._slowest_offset: int | None = None  # from the time since boot
        self._shared_check = CoalescedCall(self.check)
        requests.serve(CLOCK, self._answer)

    def slowest_other(self) -> int:
        """Return the time by the slowest of the other servers that responded last, or 0 if none ever has.

        Jumps of this server's clock do not affect it. Any thread may call this.
        """
        return 0 if self._slowest_offset is None else boot_clock() + self._slowest_offset

    async def _answer(self, _: None) -> int:
        return self._clock()

    async def run(self) -> None:
        """Compare the clocks until cancelled."""
        while True:
            await trio.sleep(CHECK_INTERVAL)
            await self.check()

    async def wait_checked(self) -> None:
        """Wait for a check that begins after this call, before acting on the time."""
        await self._shared_check.ask()

    async def check(self) -> None:
        """Compare the clocks once."""
        ahead: dict[str, int] = {}
        offsets: list[int] = []

        async def measure(server: str) -> None:
            sent = self._clock()
            since_boot = boot_clock()
            other = await self._requests.ask(server, CLOCK, None, REQUEST_TIMEOUT)
            if not isinstance(other, NoResponse):
                ahead[server] = min(max(other, sent), self._clock()) - other
                offsets.append(other - since_boot)
                if self._slowest_offset is None:  # a silent server must not delay the first result
                    self._slowest_offset = offsets[0]

        async with trio.open_nursery() as nursery:
            for server in self._requests.linked():
                nursery.start_soon(measure, server)
        self.lead_ns = max([0, *ahead.values()])
        self.compared = {self._requests.own, *ahead}
        self._slowest_offset = min(offsets, default=self._slowest_offset)
        before = self.problem
        self.problem = _problem(ahead)
        if self.problem is not None and before is None:
            logger.warning("this server has a problem: %s", self.problem)
        elif self.problem is None and before is not None and ahead:
            logger.info("the clock of this server agrees with the others again")


def _problem(ahead: dict[str, int]) -> ServerProblem | None:
    """Return the problem, if any. `ahead` says how many ns this clock is ahead of each server's."""
    differing = {server: ns for server, ns in ahead.items() if abs(ns) > MAX_SKEW_NS}
    if 2 * len(differing) <= len(ahead):
        return None
    skew = median_low(differing.values())
    return ServerProblem(
        StatusCondition.CLOCK_SKEW,
        f"its clock is {timedelta(seconds=round(abs(skew) / SECOND))} {'ahead of' if skew > 0 else 'behind'} "
        f"that of {', '.join(sorted(differing))}, which makes the times of messages, retention and delays "
        "wrong",
    )
