"""The exit statuses of commands, and the mapping from exceptions to a status and a message.

All commands that talk to a server use these statuses, so a script can distinguish a missing stream from an
unreachable server without parsing text. A status number is never given a new meaning. An error message is one
line with the cause, the location and the next step.
"""

from __future__ import annotations

import enum
import errno
import functools

from liftbridge.admin.deferred import lc
from liftbridge.backup.reporting import BackupError
from liftbridge.protocol.reasons import Reason
from liftbridge.util.exception_groups import leaves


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
    """`cluster status` found problems, or an erasure or a revocation is still pending on some server."""
    NOT_ACCEPTED = 11
    """A server cannot start because its cluster refuses to let it rejoin."""
    CONFLICT = 12
    """The condition of an append does not hold."""
    DIFFERENT = 13
    """`apply --dry-run` found that the cluster differs from the file."""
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


_LIST_STREAMS = "`liftbridge stream list` shows the existing streams"
_STATUS = "`liftbridge cluster status` shows whether servers are missing"


@functools.cache
def _error_table(suggest_status: bool = True) -> tuple[tuple[type[lc.LiftbridgeError], ExitStatus, str], ...]:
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
        (lc.UnavailableError, ExitStatus.UNAVAILABLE, f"try again; {_STATUS}" if suggest_status else ""),
        (
            lc.DeadlineExceededError,
            ExitStatus.TIMED_OUT,
            f"{_STATUS}; if none is, raise --timeout" if suggest_status else "raise --timeout",
        ),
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
            "ask an administrator, or use another certificate or token",
        ),
        (lc.PartitionPausedError, ExitStatus.NOT_OPEN, "`liftbridge stream resume STREAM` resumes it"),
        (
            lc.PartitionReadonlyError,
            ExitStatus.NOT_OPEN,
            "`liftbridge stream readonly STREAM --off` makes it writable; a mirror has to be promoted",
        ),
        (lc.ConflictError, ExitStatus.CONFLICT, "`liftbridge history STREAM KEY` shows the key's messages"),
        (lc.MessageTooLargeError, ExitStatus.FAILED, "split it, or raise that limit"),
        (
            lc.IncorrectOffsetError,
            ExitStatus.FAILED,
            "another message was published first; read the newest message before retrying",
        ),
        (
            lc.UnsupportedError,
            ExitStatus.FAILED,
            "this server is too old for the command; upgrade it, or use the command of its own release",
        ),
        (lc.UnauthenticatedError, ExitStatus.DENIED, "give a valid token with --token-file, or --tls-cert"),
    )


_ADVICE_BY_REASON: dict[str, str] = {
    Reason.CONNECT_FAILED: "start the server there, or name another one with --server or a context; "
    "`liftbridge dev` starts one on this machine",
    Reason.HOST_NOT_FOUND: "check the name of the host in --server or the context",
    Reason.WRONG_PORT: "",
    Reason.TLS_REQUIRED: "connect with --tls, or with --tls-ca FILE for a private CA",
    Reason.TLS_NOT_OFFERED: "connect with --no-tls",
    Reason.TOO_MANY_CALLS: "make fewer calls at a time, or raise the limit",
    Reason.NO_LEADER: "`liftbridge cluster status` shows the affected partitions",
    Reason.NO_CONTROLLER: "a change needs a majority of the servers: start those that "
    "`liftbridge cluster status` names",
    Reason.NOT_FOUND: "",  # something other than a stream, such as an offset
    Reason.PARTITION_NOT_FOUND: "`liftbridge stream info STREAM` shows its partitions",
}
"""Advice that is more specific than that of the error's class."""


def explain(error: BaseException, *, suggest_status: bool = True) -> tuple[ExitStatus, str] | None:
    """Return the exit status and message for an expected error, or None for a bug that needs a traceback."""
    found = [_explain_one(each, suggest_status) for each in leaves(error)]
    return None if None in found else found[0]


def _explain_one(error: BaseException, suggest_status: bool) -> tuple[ExitStatus, str] | None:
    if isinstance(error, CommandError):
        return error.status, str(error)
    if isinstance(error, BackupError):
        return ExitStatus[error.failure.name], str(error)
    if isinstance(error, lc.LiftbridgeError):
        status, advice = next(
            (row[1:] for row in _error_table(suggest_status) if isinstance(error, row[0])),
            (ExitStatus.FAILED, ""),
        )
        if not isinstance(error, lc.RpcError):
            return status, str(error)
        # These two classes have the reason of an underlying error, which is not what the user must act on.
        if not isinstance(error, (lc.UnknownOutcomeError, lc.UnreachableServerError)):
            advice = _ADVICE_BY_REASON.get(error.reason, advice)
        text = error.message or error.code.name
        if isinstance(error, (lc.StreamExistsError, lc.PartitionReadonlyError, lc.PartitionPausedError)):
            text = text.partition("; ")[0]  # the server's own advice names RPCs rather than commands
        return status, f"{text}; {advice}" if advice else text
    return None


def contains_exception(error: BaseException, kind: type[BaseException]) -> bool:
    """Return whether `error` is an instance of `kind`, or an exception group that contains one."""
    return any(isinstance(each, kind) for each in leaves(error))
