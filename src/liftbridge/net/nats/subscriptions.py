"""Tracks which subscriptions of a connection NATS has accepted, and why it refuses the others.

NATS can refuse a subscription. It can also revoke one later, when its permissions are reloaded or the
connection is replaced. It reports both in an `-ERR` line and keeps the connection open, so a client that
ignores the line appears to work but receives nothing.

The behaviour of nats-server 2.15, and its consequences:

* A refused `SUB` gets one `-ERR` before the server reads the next command. The text may lack the subject
  ("maximum subscriptions exceeded", "Invalid Subject"). So a `PING` follows every `SUB`, and an error before
  its `PONG` belongs to that `SUB`.
* When permissions are reloaded, NATS ends the forbidden subscriptions, and then sends an `-ERR` with the
  id of each.
* A second `SUB` with a known id changes nothing, so no message arrives twice. But at `max_subscriptions` the
  server reports an error for the second `SUB`, although the subscription is active. So only missing
  subscriptions are requested again.
* A reload that removes the user, or moves it to another account, closes the connection. So does the end of
  lame duck mode. The next connection requests all subscriptions.

NATS can limit the subscriptions of a connection. An *optional* subscription gives way when that limit keeps
out a required one, and then counts as refused.

Messages that are published while NATS lacks a subscription are lost, because NATS delivers at most once. If
part of a wildcard subscription is denied, NATS accepts the subscription and silently omits that part.

Invariants:
* Only `resolve` changes whether NATS has a subscription.
* `missing` has every subscription whose last answer was a refusal, until NATS accepts it or it ends.
"""

from __future__ import annotations

import logging
import math
import re
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import islice

import trio

from liftbridge.native._wire import SubscriptionSink
from liftbridge.util.backoff import ExponentialBackoff

# A log line names at most this many subscriptions, and gives only a count of the rest.
MAX_LOGGED_SUBJECTS = 5
# The backoff and the batch size for retrying refused subscriptions. NATS logs every refusal.
FIRST_RESUBSCRIBE_DELAY = 0.1
MAX_RESUBSCRIBE_DELAY = 3.0
RESUBSCRIBE_BATCH_SIZE = 256

_REVOKED = re.compile(
    r'(?P<reason>permissions violation for subscription to .*) \(sid "(?P<sid>\d+)"\)', re.IGNORECASE
)
_REFUSED = re.compile(
    r"permissions violation for subscription|maximum subscriptions|invalid subject", re.IGNORECASE
)
_LIMIT = "maximum subscriptions"
_ADVICE = {  # the first match applies
    "too many tokens": "raise max_sub_tokens of the NATS server, or choose a subject with fewer parts",
    "permissions violation": "let the NATS user of this server subscribe there",
    _LIMIT: "raise max_subscriptions of the NATS server or account",
    "invalid subject": "choose another subject",
}


@dataclass(eq=False)
class NatsSubscription:
    """A NATS subscription that this server wants to have.

    `refusal` is the reason why NATS last refused it, "" if NATS has accepted it, and None before
    the first response.
    """

    sid: int
    subject: str
    queue: str
    sink: SubscriptionSink
    on_change: Callable[[str], None] | None
    refusal: str | None = None
    is_optional: bool = False

    @property
    def command(self) -> bytes:
        """The SUB command for this subscription."""
        return f"SUB {self.subject} {self.queue} {self.sid}\r\n".encode()


@dataclass(eq=False)
class PendingPing:
    """An outstanding PING, and the subscription whose SUB command it confirms, if any.

    `answered` is set by the PONG or by the end of the connection, which also sets `lost`. `sent_at` and
    `answered_at` are on Trio's clock.
    """

    subscription: NatsSubscription | None = None
    refusal: str = ""
    answered: trio.Event = field(default_factory=trio.Event)
    lost: bool = False
    sent_ns: int = field(default_factory=lambda: time.time_ns())
    sent_at: float = 0.0
    answered_at: float = 0.0


class SubscriptionTable:
    """The subscriptions of one NATS connection. `refusals` counts refusals and revocations, but
    not retries."""

    def __init__(self, log: logging.Logger) -> None:
        self.refusals = 0
        self._log = log
        self._last_sid = 0
        self._by_sid: dict[int, NatsSubscription] = {}
        self._missing: dict[int, NatsSubscription] = {}  # ordered by the time of the last refusal
        self._optional: dict[int, NatsSubscription] = {}  # those that NATS has accepted
        self._changed: list[tuple[NatsSubscription, str]] = []  # not logged yet
        self._wakeup = trio.Event()

    @property
    def active(self) -> list[NatsSubscription]:
        """All subscriptions that have not ended, the required ones first."""
        return sorted(self._by_sid.values(), key=lambda each: each.is_optional)

    def get(self, sid: int) -> NatsSubscription | None:
        return self._by_sid.get(sid)

    @property
    def missing(self) -> dict[str, str]:
        """The subjects that NATS refuses, with its reasons."""
        return {each.subject: each.refusal or "" for each in self._missing.values()}

    def longest_missing(self, count: int) -> list[NatsSubscription]:
        """Return up to `count` refused subscriptions, the least recently refused first."""
        return list(islice(self._missing.values(), count))

    def add(
        self, subject: str, queue: str, sink: SubscriptionSink, on_change: Callable[[str], None] | None
    ) -> NatsSubscription:
        self._last_sid += 1
        subscription = NatsSubscription(self._last_sid, subject, queue, sink, on_change)
        self._by_sid[subscription.sid] = subscription
        return subscription

    def remove(self, sid: int) -> None:
        """Forget a subscription, if it is still registered."""
        self._by_sid.pop(sid, None)
        self._missing.pop(sid, None)
        self._optional.pop(sid, None)

    def set_optional(self, subscription: NatsSubscription, *, is_optional: bool) -> None:
        subscription.is_optional = is_optional
        self._index_optional(subscription)

    def _index_optional(self, subscription: NatsSubscription) -> None:
        if subscription.is_optional and subscription.refusal == "":
            self._optional[subscription.sid] = subscription
        else:
            self._optional.pop(subscription.sid, None)

    def displaced_by(self, subscription: NatsSubscription, refusal: str) -> NatsSubscription | None:
        """Return the optional subscription that has to give way after this refusal, if any."""
        if subscription.is_optional or subscription.sid not in self._by_sid or not is_at_limit(refusal):
            return None
        return next(reversed(self._optional.values()), None)

    def resolve(self, subscription: NatsSubscription, refusal: str) -> None:
        """Record the response to a subscription: the reason for a refusal, or "" if NATS has accepted it."""
        sid = subscription.sid
        before = subscription.refusal
        if sid not in self._by_sid:
            return
        self._missing.pop(sid, None)
        if refusal:
            self._missing[sid] = subscription
        if refusal == before:
            return
        subscription.refusal = refusal
        self._index_optional(subscription)
        if refusal:
            self.refusals += 1
        if refusal or before:
            self._changed.append((subscription, refusal))
            self._wakeup.set()
        if subscription.on_change is not None:
            subscription.on_change(refusal)

    def on_error(self, text: str, asked: PendingPing | None) -> bool:
        """Handle an `-ERR` line. `asked` is the first unanswered PING. Returns False if the error does not
        concern a subscription."""
        revoked = _REVOKED.fullmatch(text)
        if revoked:
            subscription = self._by_sid.get(int(revoked["sid"]))
            if subscription is not None:
                self.resolve(subscription, _explain(revoked["reason"]))
                if asked is not None and asked.subscription is subscription:
                    # NATS accepted the SUB, but revoked it before the PONG arrived.
                    asked.refusal = subscription.refusal or ""
            return True
        if asked is None or asked.subscription is None or not _REFUSED.match(text):
            return False
        asked.refusal = _explain(text)
        return True

    async def retry_refused(self, subscribe: Callable[[NatsSubscription], PendingPing]) -> None:
        """Request refused subscriptions again with backoff, and log the changes, until cancelled."""
        backoff = ExponentialBackoff(FIRST_RESUBSCRIBE_DELAY, MAX_RESUBSCRIBE_DELAY)
        delay = backoff.next_delay()
        while True:
            with trio.move_on_after(delay) as waiting:
                await self.wait_changed()
            if not waiting.cancelled_caught:
                backoff.reset()
                await trio.sleep(backoff.next_delay())  # wait for related refusals, to log them in one line
            self.report()
            asked = [subscribe(each) for each in self.longest_missing(RESUBSCRIBE_BATCH_SIZE)]
            for ping in asked:
                await ping.answered.wait()
            delay = backoff.next_delay() if asked else math.inf

    async def wait_changed(self) -> None:
        """Wait until NATS has refused a subscription, or accepted one that it had refused."""
        await self._wakeup.wait()

    def report(self) -> None:
        """Log the changes: a line for all refused subscriptions, and one for all that NATS accepted again."""
        self._wakeup = trio.Event()
        changed = self._changed
        self._changed = []
        changed = [(each, refusal) for each, refusal in changed if each.sid in self._by_sid]
        refused = [f"{each.subject!r}: {refusal}" for each, refusal in changed if refusal]
        taken = [repr(each.subject) for each, refusal in changed if not refusal]
        if refused:
            self._log.error(
                "NATS does not deliver %s; asking again until it does", _join_limited(refused, "; ")
            )
        if taken:
            self._log.info("NATS delivers again: %s", _join_limited(taken, ", "))


def is_at_limit(refusal: str) -> bool:
    """Return whether NATS has refused a subscription because there are too many."""
    return _LIMIT in refusal.lower()


def _explain(text: str) -> str:
    """Append advice to an error message from NATS."""
    advice = next((advice for words, advice in _ADVICE.items() if words in text.lower()), "")
    return f"{text}; {advice}"


def _join_limited(texts: list[str], separator: str) -> str:
    texts = list(dict.fromkeys(texts))  # several partitions may have the same subject
    more = len(texts) - MAX_LOGGED_SUBJECTS
    return separator.join(texts[:MAX_LOGGED_SUBJECTS]) + (f"{separator}and {more} more" if more > 0 else "")
