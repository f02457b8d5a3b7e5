"""Looks for a NATS server that runs already, so that `liftbridge dev` uses it.

Many developers have one on port 4222. It is used if no Liftbridge cluster has its namespace there: two
clusters would record and answer each other's messages. Members of a cluster listen on the subject on which
`Discovery` asks for them, and NATS says at once when nobody does.
"""

from __future__ import annotations

import json
import socket
from typing import BinaryIO

from liftbridge.cli.common.exits import CommandError

_SECONDS = 2.0
_INBOX = "_INBOX.liftbridge-dev"
_CONNECT = {"verbose": False, "pedantic": False, "headers": True, "no_responders": True}
_ANOTHER = "choose another port with --nats-port"


def running_nats(port: int, namespace: str) -> str | None:
    """The URL of the NATS server on a port of this machine, None if nothing listens there.

    Raises CommandError if it is no NATS server, wants a login, or another Liftbridge cluster uses it.
    """
    if not port:
        return None
    try:
        connection = socket.create_connection(("127.0.0.1", port), _SECONDS)
    except ConnectionRefusedError:
        return None
    except OSError as error:
        raise CommandError(f"port {port} of this machine: {error}; {_ANOTHER}") from error
    with connection, connection.makefile("rb") as answers:
        try:
            _check_greeting(answers.readline(1 << 16), port)
            _check_free(connection, answers, port, namespace)
        except OSError as error:
            text = f"the program on port {port} does not answer as NATS does; {_ANOTHER}"
            raise CommandError(text) from error
    return f"nats://127.0.0.1:{port}"


def _check_greeting(greeting: bytes, port: int) -> None:
    word, _, settings = greeting.partition(b" ")
    try:
        info = json.loads(settings) if word == b"INFO" else None
    except ValueError:
        info = None
    if not isinstance(info, dict):
        raise CommandError(f"a program that is no NATS server uses port {port}; {_ANOTHER}")
    wants = "TLS" if info.get("tls_required") else "a login" if info.get("auth_required") else ""
    if wants:
        text = (
            f"the NATS server on port {port} wants {wants}; {_ANOTHER}, or start a server that has it: "
            "`liftbridge --config FILE` with the keys below `nats`"
        )
        raise CommandError(text)


def _check_free(connection: socket.socket, answers: BinaryIO, port: int, namespace: str) -> None:
    """Raise CommandError if a cluster of the namespace uses the NATS server."""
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
            raise CommandError(f"the NATS server on port {port} refuses it: {reason}; {_ANOTHER}")
    if not nobody:
        raise CommandError(
            f"another Liftbridge cluster uses the NATS server on port {port}: stop it, or {_ANOTHER}"
        )
