"""Combines the file, the environment and the command line into a complete and checked `ServerConfig`.

Invariant: a setting that this server cannot honor is refused, never ignored.
"""

from __future__ import annotations

import math
import os
import re
import unicodedata
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from liftbridge.broker.config import sources
from liftbridge.broker.config.base_directory import with_base_directory
from liftbridge.broker.config.default_data_dir import default_data_dir
from liftbridge.broker.config.image_defaults import apply_image_defaults
from liftbridge.broker.config.keys import (
    SECTIONS,
    ClusteringConfig,
    ServerConfig,
    StreamsConfig,
    TlsConfig,
    all_keys,
    section_fields,
)
from liftbridge.broker.config.memory_limits import fit_budgets
from liftbridge.broker.config.secret_files import SECRETS, with_secrets
from liftbridge.broker.config.security_checks import check_security
from liftbridge.broker.config.values import ConfigError, RawConfigValue, file_path
from liftbridge.log.encryption_keys import (
    MASTER_KEY_VARIABLE,
    OLD_KEYS_SETTING,
    MasterKeyError,
    MasterKeyring,
)
from liftbridge.log.options import MAX_SEGMENT_BYTES
from liftbridge.protocol.credentials import is_loopback
from liftbridge.util.printable import stray_character
from liftbridge.util.quantities import MINUTE, SECOND, ambiguity

_KEYS = frozenset(all_keys())
# Other servers may already use exactly the same text for these keys, so even an odd one is accepted.
_SHARED_TEXTS = SECRETS | {"clustering.server.id", "clustering.namespace"}


def load(
    path: str | None, flags: Mapping[str, object], environ: Mapping[str, str], memory_limit: float = math.inf
) -> ServerConfig:
    """Return the configuration. The command line overrides the environment, which overrides the file.

    Args:
        path: the YAML file, or None. No default location is searched.
        flags: command-line settings by key, as returned by `liftbridge.cli.flags.parse_flags`.
        memory_limit: the bytes that the server may use.

    Raises:
        ConfigError: an unreadable file, an unknown key, an invalid value or an unsupported feature.
    """
    from_file = sources.from_file(path) if path is not None else {}
    sources.check_keys(from_file, _KEYS)
    from_environment, ignored = sources.from_environment(environ, _KEYS)
    from_file = with_base_directory(path, from_file, from_environment)
    settings = with_secrets(from_file)
    settings.update(with_secrets(from_environment))
    settings.update(with_secrets(sources.from_flags(flags)))
    sources.check_keys(settings, _KEYS)
    ignored += apply_image_defaults(settings, from_file, environ)
    given = {key: setting for key, setting in settings.items() if setting.value is not None}
    _check_data_dir(given)
    doubts = _check_texts(given, environ)
    config = _complete(_build(given), given, environ)
    config, memory_warnings = fit_budgets(config, given, memory_limit)
    _check_durations(given)
    _check_combinations(config)
    check_security(config, settings)
    config = _with_keys(config, environ)
    warnings = [*ignored, *doubts, *_warnings(config, given, environ)]
    return replace(config, warnings=(*warnings, *memory_warnings))


def namespace_of(path: str | None, environ: Mapping[str, str]) -> str:
    """Return `clustering.namespace` as `load` would, without checking other keys. Raises ConfigError."""
    key = "clustering.namespace"
    settings = sources.from_file(path) if path is not None else {}
    settings.update(sources.from_environment(environ, (key,))[0])
    given = {key: settings[key]} if key in settings and settings[key].value is not None else {}
    return ClusteringConfig(**_read("clustering", given)).namespace


def _build(given: Mapping[str, RawConfigValue]) -> ServerConfig:
    sections = {name: section(**_read(name, given)) for name, section in SECTIONS.items()}
    return ServerConfig(**_read("", given), **sections)


def _read(section: str, given: Mapping[str, RawConfigValue]) -> dict[str, Any]:
    return {
        item.name: item.metadata["kind"].read(key, given[key])
        for key, item in section_fields(section)
        if key in given
    }


# Values that would not mean what they seem to

_VARIABLE = re.compile(r"\$[{(]")  # as in a shell, and in Kubernetes
_UNEXPANDED = "has the name of a variable, which the server does not expand"


def _check_texts(given: Mapping[str, RawConfigValue], environ: Mapping[str, str]) -> list[str]:
    """Refuse values with quotes, which `docker run --env-file` passes on. Return warnings about others."""
    warnings = []
    for key, setting in given.items():
        where = f"{key} ({setting.origin})"
        for text in (setting.value,) if isinstance(setting.value, str) else setting.value or ():
            stray = stray_character(text.strip())
            if stray and key not in _SHARED_TEXTS:
                raise ConfigError(f"{where} {stray}, which would be a part of the value; remove it")
            if stray:
                warnings.append(f"{where} {stray}, which is a part of the value")
            elif _VARIABLE.search(text):
                warnings.append(f"{where} {_UNEXPANDED}")
    if _VARIABLE.search(environ.get(MASTER_KEY_VARIABLE, "")):
        warnings.append(f"{MASTER_KEY_VARIABLE} {_UNEXPANDED}")
    return warnings


def _check_data_dir(given: Mapping[str, RawConfigValue]) -> None:
    """Refuse to start empty if the data may be in a directory whose name is another reading of `data.dir`.

    Earlier releases took quotes and `~` as a part of the name, and accepted either form of an accent.
    """
    setting = given.get("data.dir")
    if setting is None or (chosen := file_path().read("data.dir", setting)) is None:
        return
    written = str(setting.value).strip()
    names = written, unicodedata.normalize("NFC", str(chosen)), unicodedata.normalize("NFD", str(chosen))
    for name in filter(os.path.exists, names):
        if stray_character(name) or not (os.path.exists(chosen) and chosen.samefile(name)):  # noqa: PTH110
            raise ConfigError(
                f"data.dir ({setting.origin}): an earlier release may have stored the data in the directory "
                f"{Path(name).absolute()}; set data.dir to exactly that path, or move the directory"
            )


# Defaults that depend on other values


def _complete(
    config: ServerConfig, given: Mapping[str, RawConfigValue], environ: Mapping[str, str]
) -> ServerConfig:
    """Fill in defaults that depend on other values, and replace each zero that means "default"."""
    streams = config.streams
    clustering = config.clustering
    nats = config.nats
    age = streams.segment_max_age if "streams.segment.max.age" in given else 0
    age = age or (
        StreamsConfig.segment_max_age if streams.retention_max_age is None else streams.retention_max_age
    )
    streams = replace(
        streams,
        segment_max_age=max(age, SECOND) if age else 0,
        segment_max_bytes=streams.segment_max_bytes or 1_073_741_824,
        cleaner_interval=streams.cleaner_interval or 5 * MINUTE,
        compact_max_goroutines=streams.compact_max_goroutines or 10,
        # A retention time for tombstones implies that they are enabled.
        compact_tombstones=(
            streams.compact_tombstones
            if "streams.compact.tombstones" in given
            else "streams.compact.tombstone.retention" in given
        ),
    )
    clustering = replace(clustering, raft_snapshot_threshold=clustering.raft_snapshot_threshold or 8192)
    if "nats.embedded" not in given:
        nats = replace(nats, embedded=nats.embedded_config is not None)
    named = config.data_dir if "data.dir" in given else None  # an empty string is parsed as None
    data_dir = named or default_data_dir(clustering.namespace, environ)
    if data_dir is None:
        raise ConfigError("this user has no home directory to store the data in; set data.dir or --data-dir")
    return replace(config, streams=streams, clustering=clustering, nats=nats, data_dir=data_dir)


# Checks across keys


def _check_combinations(config: ServerConfig) -> None:
    tls = config.tls
    nats = config.nats
    _check_cluster_host(config)
    _check_pair("tls.key", tls.key, "tls.cert", tls.cert)
    _check_pair("nats.tls.key", nats.tls_key, "nats.tls.cert", nats.tls_cert)
    if tls.client_auth_enabled and not tls.enabled:
        raise ConfigError("tls.client.auth.enabled: true needs TLS; set tls.key and tls.cert too")
    _check_authorization(tls)
    tokens = tls.client_authz_enabled and tls.client_authz_tokens is not None
    if tokens and not tls.enabled and not is_loopback(config.bind_address[0]):
        raise ConfigError(
            "tls.client.authz.tokens without TLS would let tokens cross the network in plain text; "
            "set tls.key and tls.cert, or listen on this machine only (listen: 127.0.0.1:9292)"
        )
    _check_http(config)
    _check_transition(config, tokens=tokens)
    if nats.password is not None and nats.user is None:
        raise ConfigError("nats.password is set without nats.user; set both, or nats.token for a token")
    ways = {"nats.user": nats.user, "nats.token": nats.token, "nats.credentials": nats.credentials}
    used = [key for key, value in ways.items() if value is not None]
    if len(used) > 1:
        raise ConfigError(f"{' and '.join(used)} are different ways to log in to NATS; set one of them")
    if config.cursors.stream_replication_factor == 0:
        raise ConfigError(
            "cursors.stream.replication.factor: 0 is not accepted; give a positive number, or -1 for up to "
            "three replicas"
        )


def _check_authorization(tls: TlsConfig) -> None:
    if not tls.client_authz_enabled:
        return
    if not tls.client_auth_enabled and tls.client_authz_tokens is None:
        raise ConfigError(
            "tls.client.authz.enabled: true requires client authentication; set tls.client.auth.enabled: "
            "true, or tls.client.authz.tokens"
        )
    if tls.client_authz_model is not None and tls.client_authz_policy is None:
        raise ConfigError(
            "tls.client.authz.model needs tls.client.authz.policy; set that key to the path of the file, or "
            "remove the model to use only grants"
        )


def _check_http(config: ServerConfig) -> None:
    http = config.http
    tls = config.tls
    if not http.authz_enabled:
        return
    if not tls.client_authz_enabled or tls.client_authz_tokens is None:
        raise ConfigError(
            "http.authz.enabled: true needs to know clients by their tokens; set tls.client.authz.enabled "
            "and tls.client.authz.tokens"
        )
    if http.listen is not None and not tls.enabled and not is_loopback(http.listen.host):
        raise ConfigError(
            "http.authz.enabled: true without TLS would let tokens cross the network in plain text; set "
            "tls.key and tls.cert, or use a loopback address for http.listen"
        )


def _check_transition(config: ServerConfig, *, tokens: bool) -> None:
    transition = config.transition
    tls = config.tls
    secret = config.clustering.secret
    for key, value, needed_key, needed in (
        ("accept.plaintext", transition.accept_plaintext, "tls.cert", tls.enabled),
        (
            "accept.no.certificate",
            transition.accept_no_certificate,
            "tls.client.auth.enabled",
            tls.client_auth_enabled,
        ),
        ("accept.no.secret", transition.accept_no_secret, "clustering.secret", secret),
        ("old.secret", transition.old_secret, "clustering.secret", secret),
    ):
        if value and not needed:
            raise ConfigError(f"transition.{key} is set without {needed_key}; set both, or neither")
    if transition.accept_no_secret and transition.old_secret:
        raise ConfigError(
            "transition.accept.no.secret and transition.old.secret are both set; keep the first if the other "
            "servers have no secret, and otherwise the second"
        )
    if transition.old_secret and transition.old_secret == secret:
        raise ConfigError(
            "transition.old.secret is the same as clustering.secret; give the new secret as clustering.secret"
        )
    if transition.accept_plaintext and tokens and not is_loopback(config.bind_address[0]):
        raise ConfigError(
            "transition.accept.plaintext would let tokens cross the network in plain text; remove "
            "tls.client.authz.tokens for as long as that key is set"
        )
    if transition.accept_no_certificate and tokens:
        raise ConfigError(
            "transition.accept.no.certificate has no effect, because certificates are optional with "
            "tls.client.authz.tokens; remove it"
        )


def _check_cluster_host(config: ServerConfig) -> None:
    """Refuse to announce an address to other machines while listening on loopback only by default."""
    announced = config.clustering.host
    if announced and not is_loopback(announced) and config.listen is None and config.host is None:
        raise ConfigError(
            f"clustering.host tells other servers to connect to {announced}, but this server listens only on "
            f"loopback; set listen to an address of this machine, or to :{config.port} for all interfaces"
        )


def _check_pair(one: str, one_value: object, other: str, other_value: object) -> None:
    if (one_value is None) != (other_value is None):
        given, missing = (one, other) if other_value is None else (other, one)
        raise ConfigError(f"{given} is set without {missing}; TLS needs both files")


def _with_keys(config: ServerConfig, environ: Mapping[str, str]) -> ServerConfig:
    """Load the encryption master keys. Unlike settings, they are never normalized or shown in errors."""
    streams = config.streams
    try:
        keyring = MasterKeyring.load(environ)
    except MasterKeyError as error:
        if streams.encryption:
            raise ConfigError(f"streams.encryption: true needs a master key: {error}") from None
        return replace(config, keyring_problem=str(error))
    if streams.encryption_old_keys_file is not None:
        try:
            keyring = MasterKeyring.load(environ, streams.encryption_old_keys_file)
        except MasterKeyError as error:
            raise ConfigError(f"{OLD_KEYS_SETTING} cannot be used: {error}") from None
    return replace(config, keyring=keyring)


def _check_durations(given: Mapping[str, RawConfigValue]) -> None:
    """Refuse a duration such as `1M`. If a month of retention is meant, it would empty the streams."""
    for section in ("", *SECTIONS):
        for key, item in section_fields(section):
            value = given[key].value if key in given and item.metadata["kind"].name == "duration" else None
            if isinstance(value, str) and (doubt := ambiguity(value)):
                raise ConfigError(f"{key}: {value} ({given[key].origin}) is not accepted, because {doubt}")


def _warnings(
    config: ServerConfig, given: Mapping[str, RawConfigValue], environ: Mapping[str, str]
) -> list[str]:
    warnings = []
    listen = config.listen
    host = config.client_host
    if host is not None and listen is not None and "port" not in given and listen.port != config.port:
        warnings.append(
            f"listen has port {listen.port}, but clients connect to {host}:{config.port}, because host is "
            "set and port is not; set port to one that clients can reach"
        )
    if config.streams.segment_max_bytes > MAX_SEGMENT_BYTES:
        warnings.append(
            "streams.segment.max.bytes is more than a segment can have; "
            f"segments get {MAX_SEGMENT_BYTES} bytes"
        )
    if config.tls.client_auth_ca is not None and not config.tls.client_auth_enabled:
        warnings.append("tls.client.auth.ca has no effect while tls.client.auth.enabled is false")
    transition = config.transition
    if config.tls.client_authz_enabled and (transition.accept_plaintext or transition.accept_no_certificate):
        warnings.append(
            "tls.client.authz.enabled denies the calls of clients without a certificate or a token, also "
            "during a transition; enable it when the transition is finished"
        )
    for key, file in (("policy", config.tls.client_authz_policy), ("tokens", config.tls.client_authz_tokens)):
        if file is not None and not config.tls.client_authz_enabled:
            warnings.append(f"tls.client.authz.{key} has no effect while tls.client.authz.enabled is false")
    for key, file in (("config", config.nats.embedded_config), ("program", config.nats.embedded_program)):
        if file is not None and not config.nats.embedded:
            warnings.append(f"nats.embedded.{key} has no effect while nats.embedded is false")
    servers = given.get("nats.servers")
    if servers is not None and servers.origin == sources.COMMAND_LINE and "@" in str(servers.value):
        warnings.append(
            "--nats-servers has a password or token, which everybody on this machine can see in the list of "
            "processes (ps); use nats.user with nats.password.file, or nats.token.file"
        )
    if config.keyring is None and environ.get(MASTER_KEY_VARIABLE):
        warnings.append(f"{config.keyring_problem}; without one no encrypted stream can be created or read")
    elif config.keyring is None and config.streams.encryption_old_keys_file is not None:
        warnings.append(f"{OLD_KEYS_SETTING} has no effect while {MASTER_KEY_VARIABLE} is not set")
    return warnings
