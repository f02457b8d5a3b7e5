"""Programs for shell scripts that hand their arguments and files to the test, which runs them as forks.

A page of the manual has dozens of commands, and a fork (`starter.py`) starts ten times as fast as a new
interpreter. This needs Linux.
"""

from __future__ import annotations

import contextlib
import marshal
import os
import socket
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

_MAX_REQUEST_BYTES = 1 << 20
# Importing `socket` and `json` would take longer than all the rest.
_PROGRAM = """#!{python} -IS
import _socket, marshal, os, sys
test = _socket.socket(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
test.connect({address!r})
request = marshal.dumps(({name!r}, sys.argv[1:], dict(os.environ), os.getcwd(), os.getpid()))
files = b"".join(number.to_bytes(4, sys.byteorder) for number in range(3))
test.sendmsg([request], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, files)])
os._exit(int(test.recv(10) or 1))
"""


class Invocation(NamedTuple):
    """A command of a script. `pid` is the process that the shell has started, and that waits for the test."""

    name: str
    words: list[str]
    environment: dict[str, str]
    folder: str
    pid: int
    files: tuple[int, int, int]


@contextlib.contextmanager
def programs(names: Sequence[str], run: Callable[[Invocation], int]) -> Iterator[str]:
    """Yield a directory for PATH. Each of its programs calls `run` in a thread, and exits with the result."""
    # Not below pytest's directory, whose path can be too long for a socket.
    with (
        tempfile.TemporaryDirectory() as directory,
        socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener,
    ):
        address = f"{directory}/socket"
        for name in names:
            program = Path(directory, name)
            program.write_text(_PROGRAM.format(python=sys.executable, address=address, name=name))
            program.chmod(0o755)
        listener.bind(address)
        listener.listen()
        threading.Thread(target=_accept, args=[listener, run], daemon=True).start()
        try:
            yield directory
        finally:
            listener.shutdown(socket.SHUT_RDWR)


def _accept(listener: socket.socket, run: Callable[[Invocation], int]) -> None:
    with contextlib.suppress(OSError):  # the listener is closed
        while True:
            connection, _ = listener.accept()
            threading.Thread(target=_serve, args=[connection, run], daemon=True).start()


def _serve(connection: socket.socket, run: Callable[[Invocation], int]) -> None:
    with connection:
        request, files, _, _ = socket.recv_fds(connection, _MAX_REQUEST_BYTES, 3)
        try:
            status = run(Invocation(*marshal.loads(request), tuple(files)))
        finally:
            for each in files:
                os.close(each)
        with contextlib.suppress(BrokenPipeError):  # the script was killed
            connection.send(b"%d" % status)
