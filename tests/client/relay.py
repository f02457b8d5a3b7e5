"""A relay between client and server that can drop responses.

A server that is killed may have done what it was asked for or not. Behind a relay it has: the test waits
until it sees that with stubs of its own, and then cuts the connection before the client has heard of it.
"""

from __future__ import annotations

import contextlib
import socket
import threading


class Relay:
    """Forwards bytes between the clients of `address` and a server."""

    def __init__(self, server: str = "") -> None:
        self.server = server
        self.requests = bytearray()
        """All that clients have sent to the server."""
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self._lock = threading.Lock()
        self._refusing = self._ignoring = False
        self._silent: set[socket.socket] = set()
        self._pairs: list[tuple[socket.socket, socket.socket, threading.Event]] = []
        self._sockets: list[socket.socket] = [self._listener]
        self._threads: list[threading.Thread] = []
        self._start(self._accept)

    def lose_answers(self) -> None:
        """Drop what the server sends on the connections there are; what it is sent still arrives."""
        with self._lock:
            for _, _, losing in self._pairs:
                losing.set()

    def admit(self) -> None:
        """Relay new connections again."""
        self._refusing = self._ignoring = False

    def forget(self, *, ignore: bool = False) -> None:
        """Drop all bytes of the connections there are, as a firewall does with idle ones; with `ignore` of
        those that come, too, until `admit`."""
        with self._lock:
            self._ignoring = ignore
            self._silent.update(end for client, server, _ in self._pairs for end in (client, server))

    def cut(self, *, refuse: bool = False) -> None:
        """End the connections there are; with `refuse` those that come, too, until `admit`."""
        with self._lock:
            self._refusing = refuse
            pairs, self._pairs = self._pairs, []
        for client, server, losing in pairs:
            losing.set()
            for end in (client, server):
                with contextlib.suppress(OSError):
                    end.shutdown(socket.SHUT_RDWR)

    def _start(self, work, *args) -> None:
        thread = threading.Thread(target=work, args=args, daemon=True)
        self._threads.append(thread)
        thread.start()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                with self._lock:  # otherwise `cut` and `forget` would miss a connection that is half set up
                    self._relay(client)

    def _relay(self, client: socket.socket) -> None:
        if self._refusing:
            client.close()
            return
        self._sockets.append(client)
        if self._ignoring:
            return
        host, _, port = self.server.rpartition(":")
        try:
            server = socket.create_connection((host, int(port)))
        except ConnectionError:  # a server that is being killed may reset the connection
            client.close()
            return
        losing = threading.Event()
        self._sockets.append(server)
        self._pairs.append((client, server, losing))
        self._start(self._pass_on, client, server, threading.Event(), self.requests)
        self._start(self._pass_on, server, client, losing, None)

    def _pass_on(
        self, source: socket.socket, target: socket.socket, losing: threading.Event, seen: bytearray | None
    ) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                if not losing.is_set() and source not in self._silent:
                    if seen is not None:
                        seen += data
                    target.sendall(data)
        for end in (source, target):
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)

    def __enter__(self) -> Relay:
        return self

    def __exit__(self, *_: object) -> None:
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._threads[0].join(10)  # from here on there are no more connections
        self.cut()
        for thread in self._threads:
            thread.join(10)
        for end in self._sockets:
            end.close()
