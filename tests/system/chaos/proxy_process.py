"""Runs the proxies of `proxy.py` in a child process.

A run has dozens of client threads. If the proxies shared the GIL with them, a busy machine would delay the
traffic between servers beyond their timeouts, and the cluster would never elect a controller.

Invariant: forwarding never waits for the parent. Only a new connection does, for addresses and process ids.
"""

from __future__ import annotations

import contextlib
import subprocess
import sys
import threading
from collections.abc import Callable
from functools import partial, wraps
from multiprocessing.connection import Connection, Pipe
from pathlib import Path
from typing import Any

from .proxy import Address, Proxies

_PIDS = 0  # the index of that callback


class _Channel:
    """Calls from any thread of one process to a function in the other."""

    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self._calling = threading.Lock()

    def call(self, *arguments: Any, **options: Any) -> Any:
        with self._calling:
            self.connection.send((arguments, options))
            return self.connection.recv()

    def serve(self, function: Callable[..., Any]) -> None:
        """Answer until the other side closes. An error closes the channel, so that the caller fails too."""
        with self.connection, contextlib.suppress(EOFError, ConnectionError):
            while True:
                arguments, options = self.connection.recv()
                self.connection.send(function(*arguments, **options))


class ProxyProcess:
    """A context manager with the interface of `Proxies`."""

    def __init__(self, pids: Callable[[], dict[str, int]]) -> None:
        self._callbacks: list[Callable[[], Any]] = [pids]

    def __enter__(self) -> ProxyProcess:
        commands, child_commands = Pipe()
        callbacks, child_callbacks = Pipe()
        with child_commands, child_callbacks:
            descriptors = [child_commands.fileno(), child_callbacks.fileno()]
            self._process = subprocess.Popen(
                [sys.executable, "-m", __name__, *map(str, descriptors)],
                cwd=Path(__file__).parents[1],
                pass_fds=descriptors,
                start_new_session=True,  # a run still makes its last check after Ctrl-C
            )
        self._commands = _Channel(commands)
        serve = partial(_Channel(callbacks).serve, lambda index: self._callbacks[index]())
        self._thread = threading.Thread(target=serve, daemon=True)
        self._thread.start()
        return self

    def __exit__(self, *args: object) -> None:
        self._process.kill()
        self._process.wait()
        self._commands.connection.close()
        self._thread.join()

    def listen(self, target: str, upstream: Callable[[], Address | None], source: str | None = None) -> int:
        self._callbacks.append(upstream)
        return self._commands.call("listen", target, upstream=len(self._callbacks) - 1, source=source)

    def __getattr__(self, method: str) -> Callable[..., Any]:
        return wraps(getattr(Proxies, method))(partial(self._commands.call, method))


def _run_child(commands: _Channel, callbacks: _Channel) -> None:
    def execute(method: str, *arguments: Any, **options: Any) -> Any:
        if method == "listen":
            options["upstream"] = partial(callbacks.call, options["upstream"])
        return getattr(proxies, method)(*arguments, **options)

    with Proxies(partial(callbacks.call, _PIDS)) as proxies:
        commands.serve(execute)


if __name__ == "__main__":
    _run_child(*(_Channel(Connection(int(descriptor))) for descriptor in sys.argv[1:]))
