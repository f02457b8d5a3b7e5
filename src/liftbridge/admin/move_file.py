"""Reads the partition moves for `liftbridge cluster reassign --file`."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from liftbridge.admin.deferred import lc
from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.util.limited_files import utf8_text

if TYPE_CHECKING:
    from liftbridge.client import Move


_MOVE_FORM = (
    'a line is {"stream": "orders", "partition": 0, "replicas": ["s1", "s2"]}, one move without a comma '
    "after it, as `liftbridge cluster rebalance --dry-run --json` prints it"
)


def read_moves(file: str) -> list[Move]:
    """Read moves from a file with one JSON object per line; `-` is standard input. Raises CommandError."""
    name = "standard input" if file == "-" else file
    try:
        lines = utf8_text(sys.stdin.buffer.read() if file == "-" else Path(file).read_bytes()).split("\n")
    except OSError as error:
        raise CommandError(f"{file}: {error.strerror}; check the path", ExitStatus.USAGE) from error
    except ValueError as error:
        raise CommandError(f"{name}: {error}", ExitStatus.USAGE) from error
    moves = []
    for number, line in enumerate(lines, 1):
        if line.strip():
            try:
                moves.append(_move_of(json.loads(line)))
            except (ValueError, KeyError, TypeError, RecursionError) as error:
                text = f"{name}, line {number}: this is not a valid move; {_MOVE_FORM}"
                raise CommandError(text, ExitStatus.USAGE) from error
    if not moves:
        raise CommandError(f"{name}: there are no moves in it; {_MOVE_FORM}", ExitStatus.USAGE)
    return moves


def _move_of(document: dict[str, object]) -> Move:
    stream, partition, replicas = (document[key] for key in ("stream", "partition", "replicas"))
    if not isinstance(stream, str) or type(partition) is not int or not isinstance(replicas, list):
        raise TypeError
    if not 0 <= partition < 1 << 31 or not replicas or not all(isinstance(each, str) for each in replicas):
        raise ValueError
    return lc.Move(stream, partition, tuple(replicas))
