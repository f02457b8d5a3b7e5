"""Detects a NATS server that is already running, so that `liftbridge dev` can reuse it.

Many developers already run NATS on port 4222. It is reused only if no other Liftbridge cluster uses the same
namespace on it, because two such clusters would record and respond to each other's messages. The probe sends
a request to the namespace's discovery subject, and NATS reports immediately if it has no subscribers.
"""

from __future__ import annotations

import json
import socket
from typing import BinaryIO

from liftbridge.admin.errors import CommandError

_PROBE_TIMEOUT = 2.0
_INBOX = "_INBOX.liftbridge-dev"
_CONNECT = {"verbose": False, "pedantic": False, "headers": True, "no_responders": True}
_PORT_ADVICE = "choose another port with --nats-port"


def running_nats(port: int, namespace: str) -> str | None:
    """Return the URL of the NATS server on a local port, or None if nothing listens there.

    Raises CommandError if the listener is not a NATS server, requires TLS or a login, or is used by another
    Liftbridge cluster.
    """
    if not port:
        return None
    try:
        connection = socket.create_connection(("127.0.0.1", port), _PROBE_TIMEOUT)
    except ConnectionRefusedError:
        return None
    except OSError as error:
        raise CommandError(
            f"cannot connect to port {port} of this machine: {error}; {_PORT_ADVICE}"
        ) from error
    with connection, connection.makefile("rb") as answers:
        try:
            _check_greeting(answers.readline(1 << 16), port)
            _check_namespace_unused(connection, answers, port, namespace)
        except OSError as error:
            text = f"the program on port {port} does not respond like a NATS server; {_PORT_ADVICE}"
            raise CommandError(text) from error
    return f"nats://127.0.0.1:{port}"


def _check_greeting(greeting: bytes, port: int) -> None:
    word, _, settings = greeting.partition(b" ")
    try:
        info = json.loads(settings) if word == b"INFO" else None
    except ValueError:
        info = None
    if not isinstance(info, dict):
        raise CommandError(f"a program that is not a NATS server uses port {port}; {_PORT_ADVICE}")
    wants = "TLS" if info.get("tls_required") else "a login" if info.get("auth_required") else ""
    if wants:
        text = (
            f"the NATS server on port {port} requires {wants}; {_PORT_ADVICE}, or configure a server: "
            "`liftbridge --config FILE` with the keys below `nats`"
        )
        raise CommandError(text)


def _check_namespace_unused(connection: socket.socket, answers: BinaryIO, port: int, namespace: str) -> None:
    """Raise CommandError if a cluster with this namespace already uses the NATS server."""
    lines = (
        f"CONNECT {json.dumps(_CONNECT)}",
        f"SUB {_INBOX} 1",
        f"SUB {namespace}.servers 2",
        f"PUB {namespace}.servers.ask {_INBOX} 0",
        "",
        "PING",
    )
    connection.sendall("".join(f"{line}\r\n" for line in lines).encode())
    nobody = False
    while line := answers.readline(1 << 16):
        word, *words = line.split()
        if word == b"HMSG":
            nobody = nobody or words[1] == b"1"
            answers.read(int(words[-1]) + 2)
        elif word == b"MSG":
            answers.read(int(words[-1]) + 2)
        elif word == b"PONG":
            break
        elif word == b"-ERR":
            reason = line.decode(errors="replace").strip()
            raise CommandError(
                f"the NATS server on port {port} refuses the connection: {reason}; {_PORT_ADVICE}"
            )
    if not nobody:
        raise CommandError(
            f"another Liftbridge cluster uses the NATS server on port {port}: stop it, or {_PORT_ADVICE}"
        )
