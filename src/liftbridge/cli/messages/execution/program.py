"""Runs the program of `liftbridge subscribe --exec` on one batch.

Invariants:
- Messages reach the program only through its standard input. That is an unnamed file rather than a pipe, so
  the program never sees half a message, even if this command is killed.
- A batch is committed only if the program exits with 0 by itself. It runs in its own session, because a
  program that handles Ctrl-C may exit with 0 without having finished.
"""

from __future__ import annotations

import os
import re
import signal
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import IO

from liftbridge.admin.deferred import trio
from liftbridge.admin.errors import CommandError, ExitStatus

# Seconds that an interrupted command waits for the program, before and after SIGTERM. Together they leave
# time to leave the group within the ten seconds that Docker allows.
_FINISH_TIMEOUT = 5.0
_TERMINATE_TIMEOUT = 2.0
_SHELL_ERRORS = {126: "is not executable", 127: "was not found"}
# Escapes, quotes, comments, arithmetic, the patterns of `case`, and other operators with a bar.
_NOT_A_PIPE = (
    r"""\\.|'[^']*'|"(?:\\.|[^"\\])*"|(?<!\S)#[^\n]*|\$\(\(.*?\)\)|(?:\sin\s|;;)[^();]*\)|\|\||>\|"""
)


def has_unchecked_pipeline(command: str) -> bool:
    """Return whether a shell command has a pipeline of which only the last exit status counts."""
    before, pipe, _ = re.sub(_NOT_A_PIPE, " ", command, flags=re.DOTALL).partition("|")
    return bool(pipe) and not re.search(r"\bset\s[^;\n]*pipefail", before)


class BatchProgram:
    """A shell command that handles batches. Notes never quote it, since it may contain a password."""

    def __init__(self, command: str, write_note: Callable[[str], None]) -> None:
        self._command = command
        self._write_note = write_note
        # On Linux, opening /dev/stdin gives a separate file position, so such reads cannot be observed.
        self._warn_of_unread = "/dev/stdin" not in command
        if has_unchecked_pipeline(command):
            # `set -o pipefail` would be shorter, but many versions of /bin/sh lack it.
            write_note(
                "--exec has a pipeline, so a batch is committed even if a program before the last one fails; "
                "to prevent that, write it as `bash -o pipefail -c 'FIRST | SECOND'`"
            )

    async def run(self, data: bytes, on_success: Callable[[], None]) -> str | None:
        """Run the program on `data`. Return how it failed, or call `on_success`, even during a cancellation.

        Raises CommandError if it cannot be started.
        """
        with ExitStack() as stack:
            try:
                file = stack.enter_context(_unnamed_file())
                file.write(data)
                file.flush()
                file.seek(0)
                process = await trio.lowlevel.open_process(
                    ["/bin/sh", "-c", self._command], stdin=file, start_new_session=True
                )
            except OSError as error:
                raise CommandError(f"the program of --exec cannot be started: {error}") from error
            try:
                status = await process.wait()
            except BaseException:
                with trio.CancelScope(shield=True):
                    if await self._finish_or_stop(process):
                        on_success()
                raise
            read = os.lseek(file.fileno(), 0, os.SEEK_CUR)
        if status in _SHELL_ERRORS:
            raise CommandError(
                f"a command in --exec {_SHELL_ERRORS[status]} (status {status}), so the batch was not "
                "committed; check its name, its mode and PATH",
                ExitStatus.USAGE,
            )
        if status:
            return f"exited with status {status}" if status > 0 else f"was killed by signal {-status}"
        on_success()
        if read < len(data) and self._warn_of_unread:
            self._warn_of_unread = False
            self._write_note(
                f"the program exited with 0, but seems to have read only {read} of {len(data)} bytes of its "
                "standard input; the whole batch counts as handled, and `liftbridge group reset` goes back"
            )
        return None

    async def _finish_or_stop(self, process: trio.Process) -> bool:
        """Give the program time to finish, then stop it and its children. Return whether it succeeded."""
        try:
            with trio.move_on_after(_FINISH_TIMEOUT):
                with suppress(OSError):  # after SIGHUP, the terminal is gone
                    self._write_note(f"waiting up to {_FINISH_TIMEOUT:g} s for the program to finish")
                return await process.wait() == 0
            _signal_group(process, signal.SIGTERM)
            with trio.move_on_after(_TERMINATE_TIMEOUT):
                await process.wait()
            return False
        finally:
            _signal_group(process, signal.SIGKILL)
            await process.wait()


def _signal_group(process: trio.Process, number: int) -> None:
    with suppress(ProcessLookupError, PermissionError):  # macOS reports the latter for a group of zombies
        os.killpg(process.pid, number)


def _unnamed_file() -> IO[bytes]:
    """Open a temporary file, in memory if possible, since a container may have no writable directory."""
    if hasattr(os, "memfd_create"):
        return os.fdopen(os.memfd_create("batch"), "w+b")
    import tempfile

    return tempfile.TemporaryFile()
