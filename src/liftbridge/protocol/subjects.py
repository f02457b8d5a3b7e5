"""Matches NATS subjects against patterns with wildcards, and encodes the subjects of a stream.

Subjects and patterns are passed as lists of tokens (`subject.split(".")`), so that a caller with many
patterns splits each of them only once. `*` matches one token, and a final `>` matches one or more.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from liftbridge.proto import api_pb2

# Every NATS server that has connections of the sender's account responds to a request on this subject.
NATS_ACCOUNT_STATISTICS = "$SYS.REQ.ACCOUNT.PING.STATZ"
# A JetStream stream records this subject in every account that has had an MQTT client.
NATS_MQTT_CHECK = "$MQTT.msgs.liftbridge.trace"


def has_wildcards(tokens: Sequence[str]) -> bool:
    return "*" in tokens or ">" in tokens


def matches(pattern: Sequence[str], tokens: Sequence[str]) -> bool:
    """Return whether NATS delivers a message on the subject `tokens` to a subscription to `pattern`."""
    if pattern[-1] == ">":
        if len(tokens) < len(pattern):
            return False
        pattern = pattern[:-1]
    elif len(tokens) != len(pattern):
        return False
    return all(expected in ("*", token) for expected, token in zip(pattern, tokens, strict=False))


def covers(pattern: Sequence[str], other: Sequence[str]) -> bool:
    """Return whether `pattern` matches every subject that the pattern `other` matches."""
    return matches(pattern, other) and (other[-1] != ">" or pattern[-1] == ">")


def put_subjects(request: api_pb2.CreateStreamRequest, subjects: Sequence[str]) -> None:
    """Replace the subjects of a request.

    The original Liftbridge server ignores the field `moreSubjects`. Several subjects are therefore all
    put there, and `subject` stays empty, which makes that server reject the request.
    """
    one = len(subjects) == 1
    request.subject = subjects[0] if one else ""
    request.moreSubjects[:] = () if one else subjects
