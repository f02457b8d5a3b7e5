"""Logging: standard library only, one line per record, to standard error.

In the format `text`, a line has the time (UTC), level, logger and message. Unprintable characters are escaped
(`liftbridge.util.printable`), so that untrusted input cannot forge a line or reverse its text direction. The
lines of a traceback are joined with " | ". In the format `json`, a line is an ASCII-only JSON object.

Lines for the journal of systemd begin with their priority, such as `<4>`. The journal removes it, and
`journalctl -p warning` shows warnings and errors.

The loggers below "liftbridge" follow the configured level. Three of them are noisy and have their own
switches; when switched off, they still log warnings and errors. Libraries log from warnings upwards.
"""

from __future__ import annotations

import json
import logging
import os
import time
from typing import TYPE_CHECKING, TextIO

from liftbridge.broker.obs.log_output import STANDARD_ERROR, LogOutput
from liftbridge.util.printable import printable

ROOT = "liftbridge"
RAFT = "liftbridge.raft"
NATS_SERVER = "liftbridge.nats.server"
RECOVERY = "liftbridge.recovery"

_LEVELS = {
    "debug": logging.DEBUG,
    "info": logging.INFO,
    "warn": logging.WARNING,
    "error": logging.ERROR,
}
_LEVEL_NAMES = {
    logging.DEBUG: "DEBUG",
    logging.INFO: "INFO ",
    logging.WARNING: "WARN ",
    logging.ERROR: "ERROR",
    logging.CRITICAL: "FATAL",
}
# From syslog: debug, informational, warning, error, critical.
_PRIORITIES = {
    logging.DEBUG: 7,
    logging.INFO: 6,
    logging.WARNING: 4,
    logging.ERROR: 3,
    logging.CRITICAL: 2,
}


class LineFormatter(logging.Formatter):
    """Formats a record as exactly one line, without the line break at its end."""

    def format(self, record: logging.LogRecord) -> str:
        level = _LEVEL_NAMES.get(record.levelno, record.levelname)
        line = f"{_time(record)} {level} {record.name}: {printable(record.getMessage())}"
        if record.exc_info:
            line += " | " + _joined(self.formatException(record.exc_info))
        if record.stack_info:
            line += " | " + _joined(self.formatStack(record.stack_info))
        return line


class JsonFormatter(logging.Formatter):
    """Formats a record as a JSON object on one line. Messages and tracebacks are kept verbatim."""

    def format(self, record: logging.LogRecord) -> str:
        entry = {
            "time": _time(record),
            "level": _LEVEL_NAMES.get(record.levelno, record.levelname).strip().lower(),
            "logger": record.name,
            "message": record.getMessage(),
        }
        if record.exc_info:
            entry["exception"] = self.formatException(record.exc_info)
        if record.stack_info:
            entry["stack"] = self.formatStack(record.stack_info)
        return json.dumps(entry)


def _time(record: logging.LogRecord) -> str:
    seconds = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created))
    return f"{seconds}.{int(record.created % 1 * 1_000_000):06d}Z"


def _joined(text: str) -> str:
    return " | ".join(printable(line.strip()) for line in text.splitlines() if line.strip())


if TYPE_CHECKING:
    _Handler = logging.StreamHandler[TextIO | LogOutput]
else:  # StreamHandler is not subscriptable at run time in Python 3.10
    _Handler = logging.StreamHandler


class _ServerLogHandler(_Handler):
    """The handler that `setup` installs. A distinct type lets a second call find and replace it."""

    def __init__(self, stream: TextIO | LogOutput) -> None:
        super().__init__(stream)
        self._prioritized = is_journal(stream)

    def format(self, record: logging.LogRecord) -> str:
        line = super().format(record)
        return journal_prefix(record.levelno) + line if self._prioritized else line


def journal_prefix(level: int) -> str:
    """Return the line prefix that maps a logging level to its priority in the systemd journal."""
    return f"<{_PRIORITIES.get(level, 6)}>"


def is_journal(stream: TextIO | LogOutput) -> bool:
    """Whether a stream is connected to the systemd journal, whose device and inode are in JOURNAL_STREAM."""
    journal_stream = os.environ.get("JOURNAL_STREAM")
    if not journal_stream:
        return False
    try:
        status = os.fstat(stream.fileno())
    except (OSError, ValueError):  # not backed by a file descriptor
        return False
    return journal_stream == f"{status.st_dev}:{status.st_ino}"


def setup(
    level: str,
    *,
    form: str = "text",
    raft: bool = False,
    nats: bool = False,
    recovery: bool = False,
    stream: TextIO | None = None,
) -> None:
    """Configure logging for the process. A later call replaces earlier settings.

    Args:
        level: "debug", "info", "warn" or "error".
        form: "text" or "json" (`logging.format`).
        raft, nats, recovery: whether to log more than warnings and errors from Raft, from the embedded NATS
            server, and from the replay of state at startup.
        stream: where to write; standard error by default.
    """
    threshold = _LEVELS[level]
    handler = _ServerLogHandler(stream if stream is not None else STANDARD_ERROR)
    handler.setFormatter(JsonFormatter() if form == "json" else LineFormatter())
    logging.captureWarnings(form == "json")
    root = logging.getLogger()
    for old in [old for old in root.handlers if isinstance(old, _ServerLogHandler)]:
        root.removeHandler(old)
    root.addHandler(handler)
    root.setLevel(max(threshold, logging.WARNING))
    logging.getLogger(ROOT).setLevel(threshold)
    for name, enabled in ((RAFT, raft), (NATS_SERVER, nats), (RECOVERY, recovery)):
        quiet = max(threshold, logging.WARNING)
        logging.getLogger(name).setLevel(threshold if enabled else quiet)


def is_json() -> bool:
    """Whether every line of the log has to be a JSON object."""
    ours = [handler for handler in logging.getLogger().handlers if isinstance(handler, _ServerLogHandler)]
    return any(isinstance(handler.formatter, JsonFormatter) for handler in ours)
