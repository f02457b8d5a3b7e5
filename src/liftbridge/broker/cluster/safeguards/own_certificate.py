"""Finds out whether the other servers could use TLS with this one, before they have to.

A wrong certificate goes unnoticed at first: a reload leaves the open links alone, and the first server of a
transition to TLS has only plaintext links. A rolling restart would then continue until no majority is left.
The server therefore performs a handshake with itself in memory. That assumes that the other servers have the
same CAs, so a server that has always failed this check is only warned about.

Tests: tests/system/clustering/test_security_transition.py.
"""

from __future__ import annotations

import logging
import ssl
from collections.abc import Sequence

from liftbridge.broker.config import ServerConfig
from liftbridge.broker.metadata.initial_journal import BootstrapError

_MAX_FLIGHTS = 4  # of each side; a handshake needs two

logger = logging.getLogger("liftbridge.cluster")


def check_tls_at_startup(config: ServerConfig, fault: str) -> None:
    """Raise BootstrapError if a transition would split the cluster. `fault` is from `certificate_fault`."""
    if not (config.transition.accept_plaintext or config.transition.accept_no_certificate):
        if fault:
            logger.warning("%s", fault)
    elif not (config.clustering.secret or config.tls.client_auth_enabled):
        raise BootstrapError(
            "with TLS, servers accept each other only if they have a secret or client certificates. Set "
            "clustering.secret and transition.accept.no.secret, or tls.client.auth.enabled"
        )
    elif fault:
        raise BootstrapError(fault)


def certificate_fault(server_tls: ssl.SSLContext, peer_tls: ssl.SSLContext, hosts: Sequence[str]) -> str:
    """Return why no server could connect to one with these contexts at any of its hosts, or ""."""
    failures = (_try_handshake(peer_tls, server_tls, host.strip("[]")) for host in hosts)
    first = next(failures, "")
    return f"the other servers could not use TLS with this one: {first}" if first and all(failures) else ""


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
