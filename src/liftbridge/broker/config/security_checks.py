"""Refuses security settings that would have no effect.

Invariant: a security setting is ignored only if the operator has switched its feature off by name, as with
`tls.client.authz.enabled: false`. A switch that is merely missing is an error, because the server would
otherwise be open while its configuration looks closed.

Tests: tests/broker/config/test_config_security.py.
"""

from __future__ import annotations

from collections.abc import Mapping

from liftbridge.broker.config.keys import ServerConfig
from liftbridge.broker.config.secret_files import SECRETS
from liftbridge.broker.config.values import ConfigError, RawConfigValue
from liftbridge.protocol.credentials import is_loopback

_AUTHZ = "tls.client.authz.enabled"
_CERTIFICATES = "tls.client.auth.enabled"

ADD_SECRET = (
    "with authorization, a cluster needs clustering.secret, because a server that joins can read every "  # noqa: S105
    "stream. Give all servers the same secret; docs/operations/security.md shows how to add one to a "
    "running cluster"
)


def check_security(config: ServerConfig, settings: Mapping[str, RawConfigValue]) -> None:
    """Raise ConfigError unless all security in `settings` applies. They include keys without a value."""
    _check_empty_secrets(config, settings)
    _check_switches(config, {key for key, setting in settings.items() if setting.value is not None})
    _check_servers(config)
    _check_nats(config)


def _check_empty_secrets(config: ServerConfig, settings: Mapping[str, RawConfigValue]) -> None:
    for key in sorted(SECRETS & settings.keys()):
        is_unused = key == "nats.password" and config.nats.user is None
        if settings[key].value is None and not is_unused:
            raise ConfigError(
                f"{key} has no value ({settings[key].origin}); give one or remove the key. A text that "
                "begins with # needs quotes"
            )


def _check_switches(config: ServerConfig, given: set[str]) -> None:
    tls = config.tls
    for key, value in (
        ("tokens", tls.client_authz_tokens),
        ("policy", tls.client_authz_policy),
        ("model", tls.client_authz_model),
    ):
        if value is not None and _AUTHZ not in given:
            raise ConfigError(
                f"tls.client.authz.{key} is set without {_AUTHZ}, so every client could do everything; set "
                f"{_AUTHZ}: true, or false to run without authorization"
            )
    if tls.client_authz_enabled and not tls.client_authz_groups_enabled:
        raise ConfigError(
            "tls.client.authz.groups.enabled: false is not accepted, because authorization always covers "
            "consumer groups; remove the key. `liftbridge policy-rules` prints the rules that the groups need"
        )
    if tls.client_auth_ca is not None and _CERTIFICATES not in given:
        raise ConfigError(
            f"tls.client.auth.ca is set without {_CERTIFICATES}, so no client would need a certificate; set "
            f"{_CERTIFICATES}: true, or name the file in clustering.tls.ca if it is only for the servers"
        )
    if tls.client_auth_enabled and tls.client_auth_ca is None:
        raise ConfigError(
            f"{_CERTIFICATES}: true needs tls.client.auth.ca; set that key to the file of the CA that signs "
            "the certificates of your clients"
        )


def _check_servers(config: ServerConfig) -> None:
    clustering = config.clustering
    if clustering.tls_ca is not None and not config.tls.enabled:
        raise ConfigError(
            "clustering.tls.ca is set without tls.cert and tls.key, so the servers would talk in plain text; "
            "set both, or remove clustering.tls.ca"
        )
    if config.admits_no_servers and set(clustering.raft_bootstrap_peers) - {clustering.server_id}:
        raise ConfigError(f"clustering.raft.bootstrap.peers names other servers, but {ADD_SECRET}")


def _check_nats(config: ServerConfig) -> None:
    nats = config.nats
    has_tls = nats.tls_ca or nats.tls_cert or any(url.startswith("tls://") for url in nats.servers)
    if nats.tls_handshake_first and not has_tls:
        raise ConfigError(
            "nats.tls.handshake.first is set, but nothing turns on TLS for NATS; set nats.tls.ca, or use "
            "tls:// in nats.servers"
        )
    listen = nats.embedded_listen
    if listen is None or not nats.embedded:
        return
    if nats.embedded_config is not None:
        raise ConfigError(
            "nats.embedded.listen and nats.embedded.config are both set; remove the first, and write the "
            "address into the file"
        )
    if config.tls.authenticates and not is_loopback(listen.host) and not (nats.user or nats.token):
        raise ConfigError(
            "nats.embedded.listen would let other machines read and write streams through NATS without the "
            "login that gRPC requires; set nats.user and nats.password, or nats.token"
        )
