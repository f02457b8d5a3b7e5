"""Runs a server in the foreground, for `liftbridge [flags]` and `liftbridge dev`.

A failed start prints one line on standard error and exits with status 1.

If standard error goes to the systemd journal, the error line is logged with critical priority. A failure that
only the operator can correct then exits with status 2, so that the unit does not keep restarting the server.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Mapping

from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.broker.foreground import START_ERRORS, is_not_accepted, is_permanent, run_in_foreground
from liftbridge.broker.obs import logs
from liftbridge.util.exception_groups import leaves
from liftbridge.util.printable import printable

if sys.version_info < (3, 11):
    from exceptiongroup import BaseExceptionGroup

_EXPECTED_ERRORS = (*START_ERRORS, CommandError)


def run_server(path: str | None, flags: Mapping[str, object]) -> int:
    """Run a server with a configuration file and the settings of the command line. Return the exit status."""
    return status_of(lambda: run_in_foreground(path, flags))


def status_of(run: Callable[[], None]) -> int:
    """Call `run` and return the exit status, reporting the reason if a server failed to start."""
    try:
        run()
    except (*_EXPECTED_ERRORS, BaseExceptionGroup) as error:
        reason = (errors := leaves(error))[0]
        if not all(isinstance(each, _EXPECTED_ERRORS) for each in errors):
            for each in errors:  # separately, since Python truncates deeply nested groups
                logging.getLogger("liftbridge").critical("the server has failed", exc_info=each)
            if logs.is_json():
                return ExitStatus.FAILED  # Python's own traceback would break the JSON log
            raise
        under_systemd = logs.is_journal(sys.stderr)
        if logs.is_json():
            logging.getLogger("liftbridge").critical("%s", reason)
        else:
            priority = logs.journal_prefix(logging.CRITICAL) if under_systemd else ""
            print(f"{priority}liftbridge: {printable(str(reason))}", file=sys.stderr)
        if is_not_accepted(reason):
            return ExitStatus.NOT_ACCEPTED
        return ExitStatus.USAGE if under_systemd and is_permanent(reason) else ExitStatus.FAILED
    return ExitStatus.OK
