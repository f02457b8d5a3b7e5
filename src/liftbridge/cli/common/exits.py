"""The exit statuses of commands, and their error messages.

All commands that talk to a server use these statuses, so a script can tell a missing stream from an
unreachable server without reading texts. docs/guides/cli.md has the table. A number is never reused. An error
is one line with the cause, the place and the next step.
"""

from __future__ import annotations

import enum
import errno
import functools
import sys

from liftbridge.backup.reporting import BackupError
from liftbridge.cli.common.deferred import lc
from liftbridge.protocol.reasons import Reason, without_quotations

if sys.version_info < (3, 11):
    from exceptiongroup import BaseExceptionGroup


class Exit(enum.IntEnum):
    OK = 0
    FAILED = 1
    """The server refuses it, or something went wrong that has no status of its own."""
    USAGE = 2
    """The command line, a context or an input file is wrong; nothing was asked for."""
    NOT_FOUND = 3
    EXISTS = 4
    UNAVAILABLE = 5
    """No server answers, or the connection was lost for too long."""
    DENIED = 6
    """This client is not allowed to, or TLS with the server failed."""
    TIMED_OUT = 7
    UNKNOWN_OUTCOME = 8
    """A message was sent, and nobody knows whether it is stored."""
    NOT_OPEN = 9
    """The partition is paused or read-only."""
    NOT_WELL = 10
    """`liftbridge cluster status`: the cluster answers, and not all is well. `stream delete-message`: a
    replica has still to erase its files."""
    NOT_TAKEN = 11
    """A server does not start, as its cluster does not take it back."""
    INTERRUPTED = 130


class CommandError(Exception):
    """A command cannot be carried out; the text says why and what to do."""

    def __init__(self, text: str, status: Exit = Exit.FAILED) -> None:
        super().__init__(text)
        self.status = status


def unreadable(file: object, error: OSError) -> CommandError:
    """The error for a file that a flag or a setting names."""
    advice = {
        errno.EACCES: "run this as a user who may read it, or change its mode",
        errno.EISDIR: "name a file",
    }
    return CommandError(
        f"{file}: {error.strerror}; {advice.get(error.errno or 0, 'check the path')}", Exit.USAGE
    )


_START_ONE = "start a server with `liftbridge dev`, or name one with --server or a context"
_LIST_STREAMS = "`liftbridge stream list` shows what there is"
_STATUS = "`liftbridge cluster status` shows whether servers are missing"
_NO_CONTROLLER = (
    "a change needs a majority of the servers: start those that `liftbridge cluster status` names"
)


@functools.cache
def _rows() -> tuple[tuple[type[lc.LiftbridgeError], Exit, str], ...]:
    """The first row whose class fits counts; an empty advice is one that the error's own text gives."""
    return (
        (lc.TlsError, Exit.DENIED, "check --tls-ca, --tls-cert and --tls-key, or those of the context"),
        (
            lc.UnknownOutcomeError,
            Exit.UNKNOWN_OUTCOME,
            f"read the end of the stream before sending it again; {_STATUS}",
        ),
        (lc.UnreachableServerError, Exit.UNAVAILABLE, ""),
        (lc.UnavailableError, Exit.UNAVAILABLE, f"try again; {_STATUS}"),
        (lc.DeadlineExceededError, Exit.TIMED_OUT, f"{_STATUS}; if none is, give it longer with --timeout"),
        (lc.StreamDeletedError, Exit.NOT_FOUND, ""),
        (lc.CursorsDisabledError, Exit.NOT_FOUND, ""),
        (lc.NotFoundError, Exit.NOT_FOUND, _LIST_STREAMS),
        (
            lc.StreamExistsError,
            Exit.EXISTS,
            "choose another name, or accept it with --if-not-exists; `liftbridge stream info` shows it",
        ),
        (
            lc.PermissionDeniedError,
            Exit.DENIED,
            "ask whoever runs the server for a rule in its policy, or use another certificate or token",
        ),
        (lc.PartitionPausedError, Exit.NOT_OPEN, "`liftbridge stream resume STREAM` resumes it"),
        (
            lc.PartitionReadonlyError,
            Exit.NOT_OPEN,
            "`liftbridge stream readonly STREAM --off` makes it writable; a mirror has to be promoted",
        ),
        (lc.MessageTooLargeError, Exit.FAILED, "split it, or raise that limit"),
        (
            lc.IncorrectOffsetError,
            Exit.FAILED,
            "somebody else has published; read the newest message and decide again",
        ),
        (lc.UnsupportedError, Exit.FAILED, "this server is too old for the command"),
        (lc.UnauthenticatedError, Exit.DENIED, "give a valid token with --token-file, or --tls-cert"),
        (lc.LogTruncatedError, Exit.FAILED, ""),
    )


_TLS_CAUSES = (
    ("this client uses none", "connect with --tls, or with --tls-ca FILE if it has a CA of its own"),
    ("does not use TLS on this port", "connect with --no-tls"),
)
_CAUSES = (
    ("cannot connect to 127.0.0.1:9292:", _START_ONE),
    ("has no leader", "`liftbridge cluster status` shows them"),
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
"""Words that tell the cause where a class has several, and the advice for it. The first that fits counts."""


def explain(error: BaseException) -> tuple[Exit, str] | None:
    """The status and the words for an exception. None when it says nothing about the request: then it is a
    defect, and its traceback is wanted."""
    if isinstance(error, BaseExceptionGroup):
        found = [explain(inner) for inner in error.exceptions]
        return None if None in found else found[0]
    if isinstance(error, CommandError):
        return error.status, str(error)
    if isinstance(error, BackupError):
        return Exit[error.failure.name], str(error)
    if isinstance(error, lc.LiftbridgeError):
        for kind, status, advice in _rows():
            if isinstance(error, kind):
                return status, _words(error, _advice_on(error, advice))
        leaderless = isinstance(error, lc.RpcError) and error.reason == Reason.NO_CONTROLLER
        return Exit.FAILED, _words(error, _NO_CONTROLLER if leaderless else "")
    return None


def _advice_on(error: lc.LiftbridgeError, advice: str) -> str:
    """The advice for the cause that an error names, else that for its class."""
    text = without_quotations(error.message if isinstance(error, lc.RpcError) else str(error))
    several = lc.UnavailableError, lc.DeadlineExceededError, lc.NotFoundError, lc.MessageTooLargeError
    if not isinstance(error, several) or isinstance(error, lc.UnreachableServerError):
        return advice
    causes = _TLS_CAUSES if isinstance(error, lc.TlsError) else _CAUSES
    return next((found for words, found in causes if words.lower() in text.lower()), advice)


def ended_by(error: BaseException, kind: type[BaseException]) -> bool:
    """Whether an exception of this kind has ended it; out of a nursery it comes in a group."""
    if isinstance(error, BaseExceptionGroup):
        return any(ended_by(inner, kind) for inner in error.exceptions)
    return isinstance(error, kind)


def _words(error: lc.LiftbridgeError, advice: str) -> str:
    text = error.message or error.code.name if isinstance(error, lc.RpcError) else str(error)
    if isinstance(error, (lc.StreamExistsError, lc.PartitionReadonlyError, lc.PartitionPausedError)):
        text = text.partition("; ")[0].partition(": publish to it")[0]  # the advice there is for programs
    return f"{text}; {advice}" if advice and advice not in text else text
