"""The audit log: which client was allowed or denied which action, and from which address.

A denied call is logged as a warning, and an allowed one at the configured level. A client with many denied
calls must neither fill the disk nor hide the denials of other clients, so the lines per second are limited,
per client and in total.
Suppressed lines are counted and summarized by client at the end of the second.

Example: `denied: client 'joe', action Publish, resource 'orders', peer ipv4:10.0.0.1:51234`. Values that a
client has chosen are quoted and shortened.

Tests: tests/broker/authz/test_authz_rpcs.py, tests/system/server/test_server_authz.py.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterable

import trio

from liftbridge.core.metadata.validation import shown

logger = logging.getLogger("liftbridge.audit")

PERIOD_SECONDS = 1.0
PER_CLIENT = 10
# Log lines that the rate limit suppresses are counted per client, for at most MAX_COUNTED clients. The
# summary line names at most MAX_NAMED of them.
MAX_COUNTED = 1000
MAX_NAMED = 5


class AuditLog:
    """The rate-limited log of authorization decisions.

    Allowed calls are logged at `allowed_level`. At most `max_rate` lines per second are logged
    about denied calls.
    """

    def __init__(self, allowed_level: int, max_rate: int) -> None:
        self._allowed_level = allowed_level
        self._max_rate = max_rate
        self._lines = 0  # the lines logged in the current rate-limit period
        self._lines_of: Counter[str] = Counter()
        self._left_out: Counter[str] = Counter()
        self._begun = trio.Event()
        self.calls_denied = 0
        """The number of denied calls since the start. For PublishAsync, the number of denied streams."""

    @property
    def logs_allowed(self) -> bool:
        return logger.isEnabledFor(self._allowed_level)

    def allowed(self, client: str, action: str, resource: str, peer: str) -> None:
        if self.logs_allowed:
            logger.log(self._allowed_level, "%s", _line("allowed", client, action, resource, peer))

    def denied(self, client: str, action: str, resource: str, peer: str, reason: str = "") -> None:
        """Log a denied call. `reason` is given if the cause is something other than the policy."""
        self.calls_denied += 1
        line = _line("denied", client, action, resource, peer)
        self._write(client, f"{line}: {reason}" if reason else line)

    def denied_messages(self, client: str, count: int, peer: str) -> None:
        """Log the number of denied messages at the end of a PublishAsync call."""
        if count:
            self._write(client, f"denied: client {shown(client)}, {count} messages of a call, peer {peer}")

    def _write(self, client: str, line: str) -> None:
        self._begun.set()
        if self._lines >= self._max_rate or self._lines_of[client] >= PER_CLIENT:
            known = client in self._left_out or len(self._left_out) < MAX_COUNTED
            self._left_out[client if known else ""] += 1
            return
        self._lines += 1
        self._lines_of[client] += 1
        logger.warning("%s", line)

    async def run(self) -> None:
        """Reset the rate limits and summarize suppressed lines each second, until cancelled."""
        while True:
            await self._begun.wait()
            await trio.sleep(PERIOD_SECONDS)
            self._begun = trio.Event()
            self._end_period()

    def _end_period(self) -> None:
        left_out = self._left_out
        self._left_out = Counter()
        self._lines = 0
        self._lines_of.clear()
        if left_out:
            listed = ", ".join(
                f"{count} of {shown(client)}" for client, count in left_out.most_common(MAX_NAMED)
            )
            more = f" and {len(left_out) - MAX_NAMED} more clients" if len(left_out) > MAX_NAMED else ""
            logger.warning("denied: %d more in a second, not listed: %s%s", left_out.total(), listed, more)


def log_erasure(
    client: str, stream: str, partition: int, offsets: Iterable[int], peer: str, *, certain: bool = True
) -> None:
    """Log who erased which messages. This is always logged, even without authorization."""
    who = f"client {shown(client)}" if client else "a client without a name"
    listed = " ".join(map(str, offsets))
    what = f"stream {shown(stream)}, partition {partition}, "
    what += f"offsets {listed}" if listed else "a key without messages"
    logger.warning("%s: %s, %s, peer %s", "erased" if certain else "perhaps erased", who, what, peer)


def _line(what: str, client: str, action: str, resource: str, peer: str) -> str:
    return f"{what}: client {shown(client)}, action {action}, resource {shown(resource)}, peer {peer}"
