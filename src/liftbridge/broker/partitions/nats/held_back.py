"""Describes the streams that a slow NATS subscriber holds back (`net/nats/pacing.py`), for the status.

Tests: tests/virtual/test_virtual_slow_subscribers.py.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence

from liftbridge.broker.services import ServerProblem
from liftbridge.core.metadata.validation import RESERVED_NAMES, shown
from liftbridge.net.nats.backlog import Backlog, Traffic
from liftbridge.protocol.conditions import StatusCondition

MAX_LISTED_STREAMS = 10


def held_back_problems(backlogs: Sequence[Backlog]) -> Iterator[ServerProblem]:
    """Yield one problem for each kind of traffic that is held back."""
    for traffic in Traffic:
        if held := [backlog for backlog in backlogs if backlog.traffic is traffic]:
            names = sorted(backlog.stream for backlog in held)
            if traffic is Traffic.ACKS:
                yield _about_acks(names, are_dropped=any(backlog.refused for backlog in held))
            else:
                yield _about_messages(names, are_copies=traffic is Traffic.COPIES)


def _about_acks(names: Sequence[str], *, are_dropped: bool) -> ServerProblem:
    fate = "are late, and some were dropped" if are_dropped else "are late"
    reason = (
        f"the acks for NATS publishers to {_listed(names)} {fate}, because a publisher or another "
        "subscriber of the reply subjects does not keep up, or the link to NATS is full"
    )
    return ServerProblem(StatusCondition.NATS_SLOW_SUBSCRIBER, reason)


def _about_messages(names: Sequence[str], *, are_copies: bool) -> ServerProblem:
    reason = (
        f"publishing to {_listed(names)} is held back, because a NATS subscriber of these messages does not "
        "keep up, or the link to NATS is full"
    )
    editable = [name for name in names if name not in RESERVED_NAMES]
    if not (are_copies and editable):
        return ServerProblem(StatusCondition.NATS_SLOW_SUBSCRIBER, reason)
    name = shlex.quote(editable[0]) if len(editable) == 1 else "NAME"
    command = f"liftbridge stream edit {name} --no-nats-copies"
    cause = StatusCondition.NATS_SLOW_SUBSCRIBER
    advice = f"{cause.remedy}. If nobody needs these messages on NATS, run `{command}`"
    return ServerProblem(cause, reason, advice)


def _listed(names: Sequence[str]) -> str:
    streams = [shown(name) for name in names if name]
    parts = []
    if streams:
        more = len(streams[MAX_LISTED_STREAMS:])
        listed = ", ".join(streams[:MAX_LISTED_STREAMS]) + (f" and {more} more" if more else "")
        parts.append(f"{'stream' if len(streams) == 1 else 'streams'} {listed}")
    if len(streams) < len(names):
        parts.append("subjects that no stream records")
    return " and to ".join(parts)
