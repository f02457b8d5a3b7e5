"""The exit statuses of commands, and the mapping from exceptions to a status and a message.

All commands that talk to a server use these statuses, so a script can distinguish a missing stream from an
unreachable server without parsing text. A status number is never given a new meaning. An error message is one
line with the cause, the location and the next step.
"""

from __future__ import annotations

import enum
import errno
import functools
import sys

from liftbridge.admin.deferred import lc
from liftbridge.backup.reporting import BackupError
from liftbridge.protocol.reasons import Reason, without_quotations

if sys.version_info < (3, 11):
    from exceptiongroup import BaseExceptionGroup


class ExitStatus(enum.IntEnum):
    """The exit status of a command."""

    OK = 0
    FAILED = 1
    """The server refused the request, or the failure has no more specific status."""
    USAGE = 2
    """The command line, a context or an input file is invalid. No request was sent."""
    NOT_FOUND = 3
    EXISTS = 4
    UNAVAILABLE = 5
    """No server responds, or the connection was lost for too long."""
    DENIED = 6
    """The client lacks permission, or the TLS handshake failed."""
    TIMED_OUT = 7
    UNKNOWN_OUTCOME = 8
    """A message was sent, but it is unknown whether it was stored."""
    NOT_OPEN = 9
    """The partition is paused or read-only."""
    UNHEALTHY = 10
    """`cluster status` found problems, or `stream delete-message` is still pending on some replica."""
    NOT_ACCEPTED = 11
    """A server cannot start because its cluster refuses to let it rejoin."""
    INTERRUPTED = 130


class CommandError(Exception):
    """An expected failure of a command. The message gives the cause and the next step."""

    def __init__(self, text: str, status: ExitStatus = ExitStatus.FAILED) -> None:
        super().__init__(text)
        self.status = status


def unreadable_file_error(file: object, error: OSError) -> CommandError:
    """Build the error for an unreadable file that was named by a flag or a setting."""
    advice = {
        errno.EACCES: "run this as a user who may read it, or change its mode",
        errno.EISDIR: "name a file",
    }
    return CommandError(
        f"{file}: {error.strerror}; {advice.get(error.errno or 0, 'check the path')}", ExitStatus.USAGE
    )


_START_SERVER = "start a server with `liftbridge dev`, or name one with --server or a context"
_LIST_STREAMS = "`liftbridge stream list` shows the existing streams"
_STATUS = "`liftbridge cluster status` shows whether servers are missing"
_NO_CONTROLLER = (
    "a change needs a majority of the servers: start those that `liftbridge cluster status` names"
)


@functools.cache
def _error_table() -> tuple[tuple[type[lc.LiftbridgeError], ExitStatus, str], ...]:
    """Return the exit status and advice for each client error class. The first matching row applies.

    The advice is empty where the error's own message already includes it.
    """
    return (
        (lc.TlsError, ExitStatus.DENIED, "check --tls-ca, --tls-cert and --tls-key, or those of the context"),
        (
            lc.UnknownOutcomeError,
            ExitStatus.UNKNOWN_OUTCOME,
            f"read the end of the stream before sending it again; {_STATUS}",
        ),
        (lc.UnreachableServerError, ExitStatus.UNAVAILABLE, ""),
        (lc.UnavailableError, ExitStatus.UNAVAILABLE, f"try again; {_STATUS}"),
        (lc.DeadlineExceededError, ExitStatus.TIMED_OUT, f"{_STATUS}; if none is, raise --timeout"),
        (lc.StreamDeletedError, ExitStatus.NOT_FOUND, ""),
        (lc.CursorsDisabledError, ExitStatus.NOT_FOUND, ""),
        (lc.NotFoundError, ExitStatus.NOT_FOUND, _LIST_STREAMS),
        (
            lc.StreamExistsError,
            ExitStatus.EXISTS,
            "choose another name, or accept it with --if-not-exists; `liftbridge stream info` shows it",
        ),
        (
            lc.PermissionDeniedError,
            ExitStatus.DENIED,
            "ask the server's operator for a rule in its policy, or use another certificate or token",
        ),
        (lc.PartitionPausedError, ExitStatus.NOT_OPEN, "`liftbridge stream resume STREAM` resumes it"),
        (
            lc.PartitionReadonlyError,
            ExitStatus.NOT_OPEN,
            "`liftbridge stream readonly STREAM --off` makes it writable; a mirror has to be promoted",
        ),
        (lc.MessageTooLargeError, ExitStatus.FAILED, "split it, or raise that limit"),
        (
            lc.IncorrectOffsetError,
            ExitStatus.FAILED,
            "another message was published first; read the newest message before retrying",
        ),
        (lc.UnsupportedError, ExitStatus.FAILED, "this server is too old for the command"),
        (lc.UnauthenticatedError, ExitStatus.DENIED, "give a valid token with --token-file, or --tls-cert"),
        (lc.LogTruncatedError, ExitStatus.FAILED, ""),
    )


_TLS_CAUSES = (
    ("this client uses none", "connect with --tls, or with --tls-ca FILE for a private CA"),
    ("does not use TLS on this port", "connect with --no-tls"),
)
_CAUSES = (
    ("cannot connect to 127.0.0.1:9292:", _START_SERVER),
    ("has no leader", "`liftbridge cluster status` shows the affected partitions"),
    ("service not known", "check the name of the host in --server or the context"),
    ("cannot connect to", "start the server there, or name another one with --server or a context"),
    ("Liftbridge has a port of its own", ""),
    ("clients have another, usually 9292", ""),
    ("limits.streams.per.connection", "make fewer calls at a time, or raise the limit"),
    ("perhaps no stream records the subject", ""),
    ("no such partition", "`liftbridge stream info STREAM` shows its partitions"),
    ("a request message of", "split it, or raise limits.request.max.bytes of the server"),
    ("max_payload", "split it, or raise max_payload of NATS"),
    ("clustering.replication.max.bytes", "split it, or raise that key of the server"),
)
"""Phrases that identify the cause of an error, with the advice for each. The first match applies."""


def explain(error: BaseException) -> tuple[ExitStatus, str] | None:
    """Return the exit status and message for an expected error, or None for a bug that needs a traceback."""
    if isinstance(error, BaseExceptionGroup):
        found = [explain(inner) for inner in error.exceptions]
        return None if None in found else found[0]
    if isinstance(error, CommandError):
        return error.status, str(error)
    if isinstance(error, BackupError):
        return ExitStatus[error.failure.name], str(error)
    if isinstance(error, lc.LiftbridgeError):
        for kind, status, advice in _error_table():
            if isinstance(error, kind):
                return status, _error_text(error, _advice_on(error, advice))
        leaderless = isinstance(error, lc.RpcError) and error.reason == Reason.NO_CONTROLLER
        return ExitStatus.FAILED, _error_text(error, _NO_CONTROLLER if leaderless else "")
    return None


def _advice_on(error: lc.LiftbridgeError, advice: str) -> str:
    """Return the advice for the specific cause in the error message, or else the given default `advice`."""
    text = without_quotations(error.message if isinstance(error, lc.RpcError) else str(error))
    several = lc.UnavailableError, lc.DeadlineExceededError, lc.NotFoundError, lc.MessageTooLargeError
    if not isinstance(error, several) or isinstance(error, lc.UnreachableServerError):
        return advice
    causes = _TLS_CAUSES if isinstance(error, lc.TlsError) else _CAUSES
    return next((found for words, found in causes if words.lower() in text.lower()), advice)


def contains_exception(error: BaseException, kind: type[BaseException]) -> bool:
    """Return whether `error` is an instance of `kind`, or an exception group that contains one."""
    if isinstance(error, BaseExceptionGroup):
        return any(contains_exception(inner, kind) for inner in error.exceptions)
    return isinstance(error, kind)


def _error_text(error: lc.LiftbridgeError, advice: str) -> str:
    text = error.message or error.code.name if isinstance(error, lc.RpcError) else str(error)
    if isinstance(error, (lc.StreamExistsError, lc.PartitionReadonlyError, lc.PartitionPausedError)):
        # Drop the advice in the error message, since it refers to Python methods rather than commands.
        text = text.partition("; ")[0].partition(": publish to it")[0]
    return f"{text}; {advice}" if advice and advice not in text else text
