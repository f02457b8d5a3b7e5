"""The settings that should be the same on all servers of a cluster, although servers that differ can connect.

With different values, the outcome of a call depends on the server that gets it or on the current controller.
Servers exchange these values when they open a link, and report differences. A difference is never an error,
because every rolling change of a setting passes through one.

Tests: tests/virtual/test_virtual_shared_settings.py.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from datetime import timedelta

import xxhash

from liftbridge.broker.config.keys import ServerConfig
from liftbridge.log.encryption_keys import MASTER_KEY_VARIABLE
from liftbridge.util.formatting import duration_text
from liftbridge.util.printable import printable

_MAX_VALUE_CHARACTERS = 200  # so that all values fit into a handshake message


def shared_settings(config: ServerConfig) -> dict[str, str]:
    """Return the values of this server as text, by key."""
    clustering = config.clustering
    external = ", ".join(sorted(f"{name}={host}:{port}" for name, (host, port) in config.external_addresses))
    values = {
        "activity.stream.enabled": config.activity.stream_enabled,
        "clustering.leader.rebalance.enabled": clustering.leader_rebalance_enabled,
        "clustering.min.insync.replicas": clustering.min_insync_replicas,
        "clustering.raft.max.quorum.size": clustering.raft_max_quorum_size,
        "clustering.replication.max.bytes": clustering.replication_max_bytes,
        "clustering.session.timeout": timedelta(microseconds=clustering.session_timeout // 1000),
        "cursors.stream.partitions": config.cursors.stream_partitions,
        "cursors.stream.replication.factor": config.cursors.stream_replication_factor,
        "external.addresses": external or "unset",
        MASTER_KEY_VARIABLE: "unset" if config.keyring is None else "set",
        "mirrors.sources.file": "unset" if config.mirrors.sources_file is None else "set",
        "streams.encryption": config.streams.encryption,
        "tls.client.auth.enabled": config.tls.client_auth_enabled,
        "tls.client.authz.enabled": config.tls.client_authz_enabled,
        "tls.client.authz.tokens": "unset" if config.tls.client_authz_tokens is None else "set",
    }
    if config.transition.accept_plaintext or config.transition.accept_no_certificate:
        del values["tls.client.auth.enabled"]  # this server accepts what the others do, with either value
    return {key: _text(value) for key, value in values.items()}


def differences(by_server: Mapping[str, Mapping[str, str]]) -> Iterator[str]:
    """Yield a sentence for each key with several values. A server of another release may lack a key."""
    servers_by_value: dict[str, dict[str, list[str]]] = {}
    for server, settings in sorted(by_server.items()):
        for key, value in settings.items():
            servers_by_value.setdefault(key, {}).setdefault(value, []).append(server)
    for key, values in sorted(servers_by_value.items()):
        if len(values) > 1:
            listed = " but ".join(f"{value} on {', '.join(servers)}" for value, servers in values.items())
            yield printable(f"{key} is {listed}; make it the same on all servers")


def _text(value: object) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    text = duration_text(value) if isinstance(value, timedelta) else str(value)
    if len(text) > _MAX_VALUE_CHARACTERS:
        return f"a long value with the hash {xxhash.xxh32_hexdigest(text.encode())}"
    return text
