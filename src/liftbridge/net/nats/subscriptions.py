"""The subscriptions of one NATS connection: which of them NATS has, and why it refuses the others.

NATS can refuse a subscription. It can also end one later, when its permissions are reloaded or the connection
is replaced. It reports this in an `-ERR` line, and the connection stays open. Whoever ignores that line
appears to work and receives nothing.

The behaviour of nats-server 2.15, and its consequences:

* A refused `SUB` gets one `-ERR` before the server reads the next command. The text may lack the subject
  ("maximum subscriptions exceeded", "Invalid Subject"). So a `PING` follows every `SUB`, and an error before
  its `PONG` belongs to that `SUB`.
* A reload of the permissions ends subscriptions first, and then names each by its id.
* A second `SUB` with a known id changes nothing, so no message arrives twice. But at `max_subscriptions` the
  server refuses it although it has the first. So only missing subscriptions are requested again.
* A reload that removes the user, or moves it to another account, closes the connection. So does the end of
  lame duck mode. The next connection requests all subscriptions.

Messages that are published while NATS lacks a subscription are lost for it, because NATS delivers at most
once. NATS also accepts a wildcard subscription of which a part is denied. It then omits that part without an
error.

Invariants:
* Only `resolve` changes whether NATS has a subscription.
* `missing` has every subscription whose last answer was a refusal, until NATS accepts it or it ends.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import islice

import trio

from liftbridge.native._wire import Sink

# Maximum number of subscriptions in one log line, which counts the others.
NAMED = 5

_REVOKED = re.compile(
    r'(?P<reason>permissions violation for subscription to .*) \(sid "(?P<sid>\d+)"\)', re.IGNORECASE
)
_REFUSED = re.compile(
    r"permissions violation for subscription|maximum subscriptions|invalid subject", re.IGNORECASE
)
_ADVICE = {  # the first match applies
    "too many tokens": "raise max_sub_tokens of the NATS server, or choose a subject with fewer parts",
    "permissions violation": "let the NATS user of this server subscribe there",
    "maximum subscriptions": "raise max_subscriptions of the NATS server or account",
    "invalid subject": "choose another subject",
}


@dataclass(eq=False)
class Subscription:
    """A requested subscription.

    `refusal` is the last answer of NATS: the reason why it refuses the subscription, or "" if it has accepted
        it. It is None before the first answer.
    """

    sid: int
    subject: str
    queue: str
    sink: Sink
    on_change: Callable[[str], None] | None
    refusal: str | None = None

    @property
    def command(self) -> bytes:
        """The command that requests it from NATS."""
        return f"SUB {self.subject} {self.queue} {self.sid}\r\n".encode()


@dataclass(eq=False)
class Ping:
    """A PING without its PONG, and the subscription that was requested before it.

    `answered` is set by the PONG or by the end of the connection, which also sets `lost`.
    """

    subscription: Subscription | None = None
    refusal: str = ""
    answered: trio.Event = field(default_factory=trio.Event)
    lost: bool = False


class Subscriptions:
    """See the module. `refusals` counts refused and revoked subscriptions. Retries do not count."""

    def __init__(self, log: logging.Logger) -> None:
        self.refusals = 0
        self._log = log
        self._last_sid = 0
        self._wanted: dict[int, Subscription] = {}
        self._missing: dict[int, Subscription] = {}  # the last refused one is the last
        self._changed: list[tuple[Subscription, str]] = []  # not logged yet
        self._news = trio.Event()

    @property
    def wanted(self) -> list[Subscription]:
        """All subscriptions that have not ended."""
        return list(self._wanted.values())

    @property
    def missing(self) -> dict[str, str]:
        """The reasons for missing subscriptions, by subject."""
        return {each.subject: each.refusal or "" for each in self._missing.values()}

    def longest_missing(self, count: int) -> list[Subscription]:
        """Return the missing subscriptions whose last refusal is the oldest."""
        return list(islice(self._missing.values(), count))

    def add(
        self, subject: str, queue: str, sink: Sink, on_change: Callable[[str], None] | None
    ) -> Subscription:
        """Return a new subscription with an unused id."""
        self._last_sid += 1
        subscription = Subscription(self._last_sid, subject, queue, sink, on_change)
        self._wanted[subscription.sid] = subscription
        return subscription

    def remove(self, sid: int) -> None:
        """End a subscription, unless it has ended."""
        self._wanted.pop(sid, None)
        self._missing.pop(sid, None)

    def resolve(self, subscription: Subscription, refusal: str) -> None:
        """Record the answer of NATS: it has accepted a subscription, or refuses it with a reason."""
        sid, before = subscription.sid, subscription.refusal
        if sid not in self._wanted:
            return
        self._missing.pop(sid, None)
        if refusal:
            self._missing[sid] = subscription
        if refusal == before:
            return
        subscription.refusal = refusal
        if refusal:
            self.refusals += 1
        if refusal or before:
            self._changed.append((subscription, refusal))
            self._news.set()
        if subscription.on_change is not None:
            subscription.on_change(refusal)

    def on_error(self, text: str, asked: Ping | None) -> bool:
        """Handle an `-ERR` line. `asked` is the first unanswered PING. Returns False if the error does not
        concern a subscription."""
        revoked = _REVOKED.fullmatch(text)
        if revoked:
            subscription = self._wanted.get(int(revoked["sid"]))
            if subscription is not None:
                self.resolve(subscription, _explain(revoked["reason"]))
                if asked is not None and asked.subscription is subscription:
                    asked.refusal = subscription.refusal or ""  # accepted, and revoked before the PONG
            return True
        if asked is None or asked.subscription is None or not _REFUSED.match(text):
            return False
        asked.refusal = _explain(text)
        return True

    async def wait_news(self) -> None:
        """Wait until NATS has refused a subscription, or accepted one that it had refused."""
        await self._news.wait()

    def report(self) -> None:
        """Log the changes: a line for all refused subscriptions, and one for all that NATS accepted again."""
        self._news = trio.Event()
        changed, self._changed = self._changed, []
        changed = [(each, refusal) for each, refusal in changed if each.sid in self._wanted]
        refused = [f"{each.subject!r}: {refusal}" for each, refusal in changed if refusal]
        taken = [repr(each.subject) for each, refusal in changed if not refusal]
        if refused:
            self._log.error("NATS does not deliver %s; asking again until it does", _some(refused, "; "))
        if taken:
            self._log.info("NATS delivers again: %s", _some(taken, ", "))


def _explain(text: str) -> str:
    """Return the text of NATS with the remedy."""
    advice = next((advice for words, advice in _ADVICE.items() if words in text.lower()), "")
    return f"{text}; {advice}"


def _some(texts: list[str], separator: str) -> str:
    more = len(texts) - NAMED
    return separator.join(texts[:NAMED]) + (f"{separator}and {more} more" if more > 0 else "")
