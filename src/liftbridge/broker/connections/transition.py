"""Reports what a server still accepts because of its `transition.*` keys, and who depends on that.

These are notices and not problems, because a transition consists of rolling restarts, and each of those waits
until the cluster is healthy.

Tests: tests/system/clustering/test_security_transition.py.
"""

from __future__ import annotations

from collections.abc import Iterator

from liftbridge.broker.config import ServerConfig
from liftbridge.net.rpc import RpcServer
from liftbridge.net.rpc.tls_handshake import Weakness
from liftbridge.util.formatting import counted
from liftbridge.util.prometheus import MetricFamilies

_MAX_LISTED_HOSTS = 5
_PLAINTEXT = "transition.accept.plaintext"
_NO_CERTIFICATE = "transition.accept.no.certificate"
ACCEPT_NO_SECRET = "transition.accept.no.secret"  # noqa: S105  # the name of a key
OLD_SECRET = "transition.old.secret"  # noqa: S105
_KEYS = {Weakness.PLAINTEXT: _PLAINTEXT, Weakness.NO_CERTIFICATE: _NO_CERTIFICATE}


def _accepted(config: ServerConfig) -> dict[str, str]:
    """Return what each key in effect lets in."""
    transition = config.transition
    keys = (
        (_PLAINTEXT, transition.accept_plaintext, "connections without TLS"),
        (_NO_CERTIFICATE, transition.accept_no_certificate, "clients without a certificate"),
        (ACCEPT_NO_SECRET, transition.accept_no_secret, "servers without the cluster secret"),
        (OLD_SECRET, transition.old_secret, "servers with the old cluster secret"),
    )
    return {key: what for key, is_set, what in keys if is_set}


def tolerated_weaknesses(config: ServerConfig) -> list[Weakness]:
    return [weakness for weakness, key in _KEYS.items() if key in _accepted(config)]


def transition_warnings(config: ServerConfig) -> Iterator[str]:
    """Yield a sentence for each key in effect."""
    for key, what in _accepted(config).items():
        yield f"{what} are still accepted; remove {key} when nothing needs it"


def transition_notices(config: ServerConfig, rpc: RpcServer) -> Iterator[str]:
    """Yield the warnings, and the open connections that the end of the transition would lock out."""
    yield from transition_warnings(config)
    for weakness, key in _KEYS.items():
        if connections := rpc.weak_connections[weakness]:
            hosts = sorted(connections)
            listed = ", ".join(hosts[:_MAX_LISTED_HOSTS]) + (", ..." if hosts[_MAX_LISTED_HOSTS:] else "")
            yield f"{key} is needed by {counted(connections.total(), 'open connection')} from {listed}"


def add_transition_metrics(config: ServerConfig, metrics: MetricFamilies) -> None:
    gauge = metrics.gauge("security_transition", "1 for each transition key in effect.")
    for key in _accepted(config):
        gauge.add(1, key=key)
