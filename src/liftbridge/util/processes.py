"""Starts child processes that do not get the terminal's Ctrl-C, and that exit when this process dies.

Children get their own process group, but not their own session, because Linux divides CPU time between
sessions first. A message passes through several of these processes. With one session each, they would wait
longer for each other, up to seconds on a busy machine.

Tests: tests/cli/servers/test_cli_dev.py.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any

# Popen options for a new process group. Python 3.10 can create one only by starting a new session.
OWN_GROUP: dict[str, Any] = (
    {"process_group": 0} if sys.version_info >= (3, 11) else {"start_new_session": True}
)

# The shell script that starts a child. It forks a guard, which reads from a pipe whose only write end we
# hold, and then becomes the program (exec keeps the process id $$). A line on the pipe releases the guard.
# End of file without a line means that this process has died, and the guard then kills the program. The
# program never runs unguarded, none of our code runs between fork and exec, no particular thread has to stay
# alive as with Linux's parent-death signal, and the script also works on macOS.
_GUARD = 'exec 3<&0; ( read -r word <&3 || kill -KILL $$ ) >/dev/null 2>&1 & exec "$@" 3<&- </dev/null'


def guarded(command: Sequence[str]) -> list[str]:
    """Wrap a command so that its program is killed when this process dies.

    Its standard input must be a pipe. Write a line to it after the program has exited and been reaped.
    """
    return ["/bin/sh", "-c", _GUARD, "liftbridge-guard", *command]
