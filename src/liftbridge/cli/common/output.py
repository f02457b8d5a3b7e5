"""Command output: aligned tables on a terminal, tab-separated lines in a pipe, or JSON with `--json`.

Text in messages and responses is untrusted. Unprintable characters are therefore escaped, so that no message
can move the cursor, reconfigure the terminal or pose as two lines. JSON output is ASCII. Bytes are written
unchanged only on request, as with `liftbridge subscribe --raw`.

Output is unbuffered, so everything printed so far is complete however the command exits.
"""

from __future__ import annotations

import os
import select
import signal
import stat
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import cached_property

from liftbridge.admin.deferred import anyio
from liftbridge.admin.errors import CommandError
from liftbridge.admin.formatting import as_json, plain

_BOLD = "\x1b[1m"
_PLAIN = "\x1b[0m"
_SMALL_WRITE = 4096  # up to this many bytes, a write to a file costs less than a switch to a worker thread


class CommandOutput:
    """Standard output of a command."""

    def __init__(self, *, as_json: bool, descriptor: int = 1) -> None:
        self.as_json = as_json
        self._descriptor = descriptor
        self.terminal = os.isatty(descriptor)
        # https://no-color.org: any non-empty value disables colour.
        self.color = self.terminal and not os.environ.get("NO_COLOR") and os.environ.get("TERM") != "dumb"

    @cached_property
    def _is_file(self) -> bool:
        return os.path.isfile(self._descriptor)  # noqa: PTH113

    def is_pipe(self) -> bool:
        return stat.S_ISFIFO(os.fstat(self._descriptor).st_mode)

    def write(self, data: bytes) -> None:
        """Write all of `data`, blocking while the reader is slow.

        Raises BrokenPipeError if the reader has exited, and CommandError for other failures such as a
        full disk.
        """
        view = memoryview(data)
        try:
            while view:
                # The descriptor may have been inherited in non-blocking mode.
                _wait_writable(self._descriptor)
                with suppress(BlockingIOError):
                    view = view[os.write(self._descriptor, view) :]
        except BrokenPipeError:
            raise
        except OSError as error:
            raise CommandError(f"standard output cannot be written: {error.strerror}") from error

    async def stream(self, data: bytes) -> None:
        """Write `data` without letting a slow reader block the event loop."""
        if len(data) <= _SMALL_WRITE and self._is_file:
            await anyio.lowlevel.checkpoint()
            self.write(data)
        else:
            await anyio.to_thread.run_sync(self.write, data, abandon_on_cancel=True)

    def line(self, text: str) -> None:
        """Print a line of text, unless --json was given."""
        if not self.as_json:
            self.write(f"{text}\n".encode(errors="backslashreplace"))

    def document(self, document: Mapping[str, object]) -> None:
        """Print a JSON object on one line, if --json was given."""
        if self.as_json:
            self.write(as_json(document))

    def result(self, text: str, document: Mapping[str, object]) -> None:
        """Print a command's result: `document` with --json, and `text` otherwise."""
        self.line(text)
        self.document(document)

    @contextmanager
    def warnings_as_notes(self) -> Iterator[None]:
        """Print the warnings that the client logs during the block as notes."""
        import logging

        write_note = self.note

        class NoteHandler(logging.Handler):
            def emit(self, record: logging.LogRecord) -> None:
                if sys.stderr.isatty():
                    sys.stderr.write("\r\x1b[K")  # remove the progress bar
                write_note(record.getMessage(), getattr(record, "uncovered", ()))

        logger = logging.getLogger("liftbridge.client")
        handler = NoteHandler(logging.WARNING)
        logger.addHandler(handler)
        try:
            yield
        finally:
            logger.removeHandler(handler)

    def note(self, text: str, uncovered: Sequence[Mapping[str, object]] = ()) -> None:
        """Print a notice on standard error. With --json, it is an object, with `uncovered` if given."""
        if self.as_json:
            _wait_writable(2)
            sys.stderr.write(
                as_json({"note": text, **({"uncovered": uncovered} if uncovered else {})}).decode()
            )
            sys.stderr.flush()
        else:
            note(text)

    def table(self, headings: Sequence[str], rows: Sequence[Sequence[object]], nothing: str = "") -> None:
        """Print aligned rows with headings on a terminal, or tab-separated rows without headings in a pipe.

        If there are no rows, a terminal shows the text `nothing` instead.
        """
        if nothing and not rows and self.terminal:
            self.line(nothing)
        elif not self.as_json:
            self.write(self.table_text(headings, rows).encode(errors="backslashreplace"))

    def table_text(self, headings: Sequence[str], rows: Sequence[Sequence[object]]) -> str:
        cells = [[plain(str(cell)) for cell in row] for row in rows]
        if not self.terminal:
            return "".join("\t".join(row) + "\n" for row in cells)
        widths = [max(len(cell) for cell in column) for column in zip(headings, *cells, strict=True)]
        numeric = [_are_numbers([row[i] for row in rows]) for i in range(len(headings))]
        lines = [_aligned(row, widths, numeric) for row in cells]
        head = _aligned(headings, widths, numeric)
        return "".join(f"{line}\n" for line in [self.bold(head), *lines])

    def bold(self, text: str) -> str:
        return f"{_BOLD}{text}{_PLAIN}" if self.color else text


def note(text: str) -> None:
    """Print a notice on standard error."""
    _wait_writable(2)
    print(f"liftbridge: {plain(text)}", file=sys.stderr, flush=True)


def _wait_writable(descriptor: int) -> None:
    """Block while a pipe is full. In the main thread, Ctrl-C raises KeyboardInterrupt at once.

    The handler of an event loop may defer the interrupt to the next checkpoint, which a blocked loop never
    reaches.
    """
    if select.select([], [descriptor], [], 0)[1]:
        return
    handler = signal.getsignal(signal.SIGINT)
    with ExitStack() as stack:
        if callable(handler) and threading.current_thread() is threading.main_thread():
            stack.callback(signal.signal, signal.SIGINT, handler)
            signal.signal(signal.SIGINT, signal.default_int_handler)
        select.select([], [descriptor], [])


def _are_numbers(cells: Sequence[object]) -> bool:
    """Return whether a column contains only numbers and `-` placeholders."""
    known = [str(cell) for cell in cells if cell != "-"]
    return bool(known) and all(cell.replace(".", "", 1).lstrip("-").isdecimal() for cell in known)


def _aligned(row: Sequence[str], widths: Sequence[int], numeric: Sequence[bool]) -> str:
    cells = [
        f"{cell:>{width}}" if right else f"{cell:<{width}}"
        for cell, width, right in zip(row, widths, numeric, strict=True)
    ]
    return "  ".join(cells).rstrip()


class TerminalReporter:
    """A `BackupReporter` that shows notes and progress on standard error."""

    def __init__(self, write_note: Callable[[str], None] = note) -> None:
        self._write_note = write_note

    def note(self, text: str) -> None:
        self._write_note(text)

    @contextmanager
    def progress(self, total: int, label: str) -> Iterator[Callable[[int], None]]:
        from liftbridge.util.progress import ProgressBar

        done = 0

        def advance(count: int) -> None:
            nonlocal done
            done += count
            bar.update(done)

        with ProgressBar(
            total, label, tell=lambda done, of: self.note(f"{done} of {of} messages are done")
        ) as bar:
            yield advance
