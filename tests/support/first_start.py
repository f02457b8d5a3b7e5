"""Finds the lines in the log of a new cluster that would alarm its operator."""

import re

# The warnings of other loggers say that something was slow, which depends on the load of the test's machine.
_ALARMING = re.compile(
    r"^\S+ (?:ERROR|FATAL|WARN +liftbridge(?:\.(?:nats\.server|audit|http))?:).*|^.*rollback.*", re.MULTILINE
)
_SLOW_NATS = re.compile("Readloop processing time|TLS handshake timeout|i/o timeout")


def alarming_lines(log: str) -> list[str]:
    return [line for line in _ALARMING.findall(log) if not _SLOW_NATS.search(line)]
