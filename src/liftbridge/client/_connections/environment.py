"""The servers and credentials of a program that gives `connect` no address.

Invariant: the credentials in the environment go only to the servers that the environment names. A program
that names its own servers may be talking to another cluster, so it never gets here.

Tests: tests/client/connections/test_client_environment.py.
"""

from __future__ import annotations

import os
import ssl

from liftbridge.client._connections.credentials import Token
from liftbridge.client._connections.tls import tls_context
from liftbridge.protocol.client_variables import (
    DEFAULT_SERVER,
    ENV_PREFIX,
    TOKEN_VARIABLE,
    choose_token,
    expand_path,
    read_variables,
    variable,
)


def completed_from_environment(
    tls: ssl.SSLContext | None, token: Token | None
) -> tuple[tuple[str, ...], ssl.SSLContext | None, Token | None]:
    """Return the addresses, and the TLS context and the token unless they are given.

    Raises ValueError for an invalid variable, and OSError for a file that cannot be used.
    """
    found = read_variables(os.environ)
    if not found.servers and variable(os.environ, "CONTEXT"):
        raise ValueError(
            f"{ENV_PREFIX}CONTEXT is set, but the client does not read saved contexts; set {ENV_PREFIX}SERVER"
        )
    ca, certificate, key = map(expand_path, (found.ca, found.certificate, found.key))
    if tls is None and (any((ca, certificate, key)) if found.tls is None else found.tls):
        tls = tls_context(ca=ca, certificate=certificate, key=key)
    if token is None:
        token = choose_token(os.environ.get(TOKEN_VARIABLE), expand_path(found.token_file))
    return found.servers or (DEFAULT_SERVER,), tls, token
