"""How we start child processes: without the Ctrl-C of the terminal, and so that they end with this process.

They get their own process group, not their own session. Linux first distributes CPU time between sessions. A
message passes through several of these processes, so with a session each they would wait longer for each
other, on a busy machine for seconds.

Tests: tests/cli/test_cli_dev.py.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any

# Options of subprocess.Popen. Python 3.10 cannot make a group without a session.
OWN_GROUP: dict[str, Any] = (
    {"process_group": 0} if sys.version_info >= (3, 11) else {"start_new_session": True}
)

# What starts the child. The shell becomes the program (exec keeps the process id $$), after leaving behind
# another that reads from a pipe of which we hold the only writing end. A line on the pipe lets this guard go;
# the end of the pipe without a line means that we are gone without a word, and it kills the program.
# The program never runs unguarded, not even for a moment. No code of ours runs between fork and exec, no
# particular thread has to stay alive as with Linux's parent-death signal, and macOS needs nothing else.
_GUARD = 'exec 3<&0; ( read -r word <&3 || kill -KILL $$ ) >/dev/null 2>&1 & exec "$@" 3<&- </dev/null'


def guarded(command: Sequence[str]) -> list[str]:
    """Return the command that runs a program which is killed when this process dies.

    Its standard input must be a pipe. Write a line there once the program has ended and was waited for.
    """
    return ["/bin/sh", "-c", _GUARD, "liftbridge-guard", *command]
