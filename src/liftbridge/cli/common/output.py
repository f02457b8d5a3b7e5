"""The output of commands: tables for people, tab-separated lines for pipes, JSON for programs.

Others have chosen the text in messages and answers. So everything that is not printable is escaped, and no
message can move the cursor, change the terminal, or look like two lines. JSON is ASCII. Only `--raw` of
`liftbridge subscribe` writes bytes unchanged.

All output is written immediately and in one piece, so it is complete up to that point, however the command
ends.
"""

from __future__ import annotations

import json
import os
import select
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress

from liftbridge.cli.common.deferred import anyio
from liftbridge.cli.common.exits import CommandError
from liftbridge.util.formatting import counted as counted
from liftbridge.util.formatting import time_as_text as time_as_text
from liftbridge.util.printable import printable

_BOLD, _PLAIN = "\x1b[1m", "\x1b[0m"
plain = printable


class Output:
    """Standard output of a command."""

    def __init__(self, *, as_json: bool, descriptor: int = 1) -> None:
        self.as_json = as_json
        self._descriptor = descriptor
        self.terminal = os.isatty(descriptor)
        # https://no-color.org: set and not empty, whatever the value.
        self.color = self.terminal and not os.environ.get("NO_COLOR") and os.environ.get("TERM") != "dumb"

    def write(self, data: bytes) -> None:
        """Write all of it, waiting for the reader.

        Raises BrokenPipeError if there is none any more, and CommandError, for example because the disk is
        full.
        """
        view = memoryview(data)
        try:
            while view:
                # Whoever started this command may share a non-blocking descriptor with it.
                select.select([], [self._descriptor], [])
                with suppress(BlockingIOError):
                    view = view[os.write(self._descriptor, view) :]
        except BrokenPipeError:
            raise
        except OSError as error:
            raise CommandError(f"standard output cannot be written: {error.strerror}") from error

    async def stream(self, data: bytes) -> None:
        """`write` while everything else goes on; for what may be much."""
        await anyio.to_thread.run_sync(self.write, data, abandon_on_cancel=True)

    def line(self, text: str) -> None:
        """A line for people; nothing with --json, where `document` says the same."""
        if not self.as_json:
            self.write(f"{text}\n".encode(errors="backslashreplace"))

    def document(self, document: Mapping[str, object]) -> None:
        """A JSON object in a line of its own; nothing without --json."""
        if self.as_json:
            self.write(as_json(document))

    def result(self, text: str, document: Mapping[str, object]) -> None:
        """What a command has done: the line, or the object with --json."""
        self.line(text)
        self.document(document)

    def note(self, text: str) -> None:
        """Something to know that is no result, on standard error; with --json an object, as an error is."""
        if self.as_json:
            sys.stderr.write(as_json({"note": text}).decode())
            sys.stderr.flush()
        else:
            note(text)

    def table(self, headings: Sequence[str], rows: Sequence[Sequence[object]], nothing: str = "") -> None:
        """Rows: aligned below headings on a terminal, else separated by tabs and without headings. A terminal
        shows `nothing`, if there is such a text, where there are no rows."""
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
        """The text, bold where colours are wanted."""
        return f"{_BOLD}{text}{_PLAIN}" if self.color else text


def note(text: str) -> None:
    """Something to know that is no result, on standard error."""
    print(f"liftbridge: {plain(text)}", file=sys.stderr, flush=True)


def as_json(document: Mapping[str, object]) -> bytes:
    """An object as a line."""
    return json.dumps(document, separators=(", ", ": ")).encode() + b"\n"


def bytes_as_text(data: bytes) -> str:
    """Bytes for people: as UTF-8, what is none as an escape."""
    return plain(data.decode(errors="backslashreplace"))


def bytes_as_json(name: str, data: bytes) -> dict[str, str]:
    """A field of a JSON object: the text, or, when it is no UTF-8, `<name>_base64`."""
    try:
        return {name: data.decode()}
    except UnicodeDecodeError:
        import base64

        return {f"{name}_base64": base64.b64encode(data).decode()}


def listed(names: Sequence[str]) -> str:
    shown = list(map(plain, names)) or ["nobody"]
    return " and ".join(filter(None, (", ".join(shown[:-1]), shown[-1])))


def _are_numbers(cells: Sequence[object]) -> bool:
    """Whether a column has numbers only, and `-` where there is none."""
    known = [str(cell) for cell in cells if cell != "-"]
    return bool(known) and all(cell.replace(".", "", 1).lstrip("-").isdecimal() for cell in known)


def _aligned(row: Sequence[str], widths: Sequence[int], numeric: Sequence[bool]) -> str:
    cells = [
        f"{cell:>{width}}" if right else f"{cell:<{width}}"
        for cell, width, right in zip(row, widths, numeric, strict=True)
    ]
    return "  ".join(cells).rstrip()
