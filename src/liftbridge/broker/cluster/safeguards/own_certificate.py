"""Refuses to start a server in a TLS transition if the other servers could not connect to it afterwards.

The first server that gets TLS has only plaintext links, so a wrong certificate would go unnoticed, and the
rolling restart would continue until no majority is left. The server therefore performs a handshake with
itself in memory. That assumes that the other servers have the same CAs.

Tests: tests/system/clustering/test_security_transition.py.
"""

from __future__ import annotations

import ssl
from collections.abc import Sequence

from liftbridge.broker.authz.access import AccessControlService
from liftbridge.broker.config import ServerConfig
from liftbridge.broker.metadata.initial_journal import BootstrapError

_MAX_FLIGHTS = 4  # of each side; a handshake needs two


def check_own_certificate(config: ServerConfig, access: AccessControlService, hosts: Sequence[str]) -> None:
    """Raise BootstrapError if a transition would end with servers that cannot connect at any of `hosts`."""
    if not (config.transition.accept_plaintext or config.transition.accept_no_certificate):
        return
    if not (config.clustering.secret or config.tls.client_auth_enabled):
        raise BootstrapError(
            "with TLS, servers accept each other only if they have a secret or client certificates. Set "
            "clustering.secret and transition.accept.no.secret, or tls.client.auth.enabled"
        )
    assert access.peer_tls is not None, "a transition needs TLS"
    assert access.server_tls is not None, "a transition needs TLS"
    failures = [_try_handshake(access.peer_tls, access.server_tls, host.strip("[]")) for host in hosts]
    if all(failures):
        raise BootstrapError(f"the other servers could not use TLS with this one: {failures[0]}")


def _try_handshake(peer_tls: ssl.SSLContext, server_tls: ssl.SSLContext, host: str) -> str:
    """Return why a server cannot connect to another one with the same files, and the remedy, or ""."""
    requests, responses = ssl.MemoryBIO(), ssl.MemoryBIO()
    sides = {
        peer_tls.wrap_bio(responses, requests, server_hostname=host): (
            f"tls.cert must name {host}, and be signed by a CA in clustering.tls.ca or, without that key, in "
            "tls.client.auth.ca"
        ),
        server_tls.wrap_bio(requests, responses, server_side=True): (
            "tls.cert must also be valid for client use, and be signed by a CA in tls.client.auth.ca"
        ),
    }
    for _ in range(_MAX_FLIGHTS):
        for side, remedy in sides.items():
            try:
                side.do_handshake()
            except ssl.SSLWantReadError:  # noqa: PERF203
                continue
            except ssl.SSLError as error:
                return f"{remedy} ({getattr(error, 'verify_message', error)})"
    return ""
