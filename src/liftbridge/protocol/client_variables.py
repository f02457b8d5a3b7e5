"""The environment variables that tell the command line and the Python client how to reach a cluster.

An empty variable counts as unset. The libraries in sdk/ give the variables the same meaning.

Invariant: no error message contains a token.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from liftbridge.util.addresses import split_address

DEFAULT_SERVER = "127.0.0.1:9292"
ENV_PREFIX = "LIFTBRIDGE_CLIENT_"
TOKEN_VARIABLE = ENV_PREFIX + "TOKEN"

_YES = ("1", "true", "yes", "on")
_NO = ("0", "false", "no", "off")


class ClientVariables(NamedTuple):
    """The settings in the variables, apart from the token itself. None means that one is not set."""

    servers: tuple[str, ...]
    tls: bool | None
    ca: str | None
    certificate: str | None
    key: str | None
    token_file: str | None


def variable(environ: Mapping[str, str], name: str) -> str | None:
    """Return the value of a variable, whose name is given without the prefix."""
    return environ.get(ENV_PREFIX + name, "").strip() or None


def read_variables(environ: Mapping[str, str]) -> ClientVariables:
    """Return the settings in an environment. Raises ValueError, which names the invalid variable."""
    tls = variable(environ, "TLS")
    if tls and tls.lower() not in (*_YES, *_NO):
        raise ValueError(f"{ENV_PREFIX}TLS is {tls!r}; set it to true or false")
    servers = tuple(filter(None, map(str.strip, (variable(environ, "SERVER") or "").split(","))))
    try:
        for server in servers:
            split_address(server)
    except ValueError as error:
        raise ValueError(f"{ENV_PREFIX}SERVER: {error}") from None
    files = (variable(environ, name) for name in ("TLS_CA", "TLS_CERT", "TLS_KEY", "TOKEN_FILE"))
    return ClientVariables(servers, tls.lower() in _YES if tls else None, *files)


def choose_token(given: str | None, file: str | None) -> str | Path | None:
    """Return the token in the value of `TOKEN_VARIABLE`, or else the path of a usable token file.

    Raises:
        OSError: The file cannot be read.
        ValueError: The token is malformed, or users outside the file's owner and group have access to it.
    """
    from liftbridge.protocol.credentials import credentials_in, read_token  # --help does not need them

    try:
        if given:
            return credentials_in(os.fsencode(given))
        if file is None:
            return None
        _check_private(Path(file))
        read_token(Path(file))
    except ValueError as error:
        raise ValueError(f"{TOKEN_VARIABLE if given else file}: {error}") from None
    return Path(file)


def _check_private(path: Path) -> None:
    if os.name == "posix" and path.stat().st_mode & 0o007:
        raise ValueError(
            f"every user of this machine can access this file; `chmod 600 {path}` keeps it private"
        )


def expand_path(file: str | None) -> str | None:
    """Expand the `~` in a path that was given in a flag, a variable or a context."""
    return file and os.path.expanduser(file)  # noqa: PTH111  # Path.expanduser raises for an unknown user
