"""Reads `mirrors.sources.file`, which lists the clusters that mirrors may copy from, with their credentials.

    logs-eu:
      servers: [logs-eu:9292]
      tls.ca: /etc/liftbridge/eu-ca.pem
      token.file: /etc/liftbridge/eu.token

Only the operator writes this file, and clients merely choose among its entries. A client therefore cannot
make a server open a file, connect to an address, or send credentials to the wrong cluster.

Invariant: the file refers to secrets only by path, so error messages may quote it.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from liftbridge.broker.config import sources, values
from liftbridge.broker.config.values import ConfigError, ConfigValueParser, Raw, RawConfigValue, shown
from liftbridge.util.addresses import split_address

KEY = "mirrors.sources.file"

_NAME = re.compile(r"[a-z0-9][a-z0-9_-]{0,63}")
_FILES = ("tls.ca", "tls.cert", "tls.key", "token.file")
_KEYS = ("servers", "tls.enabled", *_FILES)


@dataclass(frozen=True)
class MirrorSource:
    """A cluster that mirrors may copy from. Without `ca`, TLS trusts the system's CAs."""

    name: str
    servers: tuple[str, ...]
    tls: bool = False
    ca: Path | None = None
    certificate: Path | None = None
    key: Path | None = None
    token_file: Path | None = None


def read_sources(path: Path) -> dict[str, MirrorSource]:
    """Return the sources in a file, by name. Raises ConfigError."""
    by_source: dict[str, dict[str, RawConfigValue]] = {}
    for key, setting in sources.from_file(str(path)).items():
        name, _, rest = key.partition(".")
        if not _NAME.fullmatch(name):
            text = "is no name that a source may have: use at most 64 letters, digits, `_` and `-`"
            raise ConfigError(f"{shown(name)} ({setting.origin}) {text}")
        if rest not in _KEYS:
            text = f"a source has a name without dots, and the keys {', '.join(_KEYS)}"
            raise ConfigError(f"unknown key {shown(key)} ({setting.origin}); {text}")
        given = by_source.setdefault(name, {})
        if setting.value is not None:
            given[rest] = setting
    return {name: _source(name, given, path) for name, given in by_source.items()}


def _source(name: str, given: Mapping[str, RawConfigValue], path: Path) -> MirrorSource:
    if "servers" not in given:
        raise ConfigError(f"{path}: source {name} has no servers; add `servers: [HOST:PORT]`")
    servers = ConfigValueParser("a list such as [logs-eu:9292]", _addresses).read(
        f"{name}.servers", given["servers"]
    )
    files = [values.file_path().read(f"{name}.{key}", given[key]) if key in given else None for key in _FILES]
    ca, certificate, key, token_file = (file and path.parent / file for file in files)
    if key is not None and certificate is None:
        raise ConfigError(f"{path}: source {name} has tls.key without tls.cert; TLS needs both files")
    tls = any((ca, certificate))
    if "tls.enabled" in given:
        enabled = values.boolean().read(f"{name}.tls.enabled", given["tls.enabled"])
        if tls and not enabled:
            raise ConfigError(
                f"{path}: source {name} has both TLS files and tls.enabled: false; remove one or the other"
            )
        tls = enabled
    return MirrorSource(name, servers, tls, ca, certificate, key, token_file)


def _addresses(raw: Raw) -> tuple[str, ...]:
    addresses = values.split_list(raw)
    if not addresses:
        raise ValueError("an empty list")
    for address in addresses:
        split_address(address)
    return addresses
