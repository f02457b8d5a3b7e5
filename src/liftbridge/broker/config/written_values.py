"""Normalizes configuration values before they are parsed.

Quotes and spaces around a value are removed, and a port in `host` moves to `port`.
Secrets, server ids and namespaces stay unchanged, because other servers may already use the exact
same string. `suspicions` warns if one of them looks wrong.

Invariant: earlier releases did not normalize `data.dir`. If one of them created a directory under the
unnormalized name, such as a literal `~`, the server keeps using that directory.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping
from dataclasses import fields, is_dataclass
from pathlib import Path

from liftbridge.broker.config.values import Raw, RawConfigValue
from liftbridge.log.encryption_keys import MASTER_KEY_VARIABLE
from liftbridge.util.user_text import is_variable, suspicion, unwrapped

SECRETS = frozenset({"clustering.secret", "nats.password", "nats.token", "transition.old.secret"})
EXACT = SECRETS | {"clustering.server.id", "clustering.namespace"}
_HOST_AND_PORT = re.compile(r"([^\s:\[\]]+|\[[^\[\]]+\]):([0-9]{1,5})")


def prepared(settings: Mapping[str, RawConfigValue]) -> dict[str, RawConfigValue]:
    """Return the normalized settings of one source."""
    result = {key: _prepared(key, setting) for key, setting in settings.items()}
    host = result.get("host")
    port = result.get("port")
    match = _host_and_port(host)
    if host is not None and match is not None and (port is None or port.value in (match[2], None, "")):
        result["host"] = RawConfigValue(match[1], host.origin)
        result["port"] = RawConfigValue(match[2], host.origin)
    return result


def separate_ports(given: dict[str, RawConfigValue]) -> list[str]:
    """If `host` includes a port and `port` is set too, remove the port from `host` and return a warning.

    The conflict is not an error, because earlier releases accepted it.
    """
    host = given.get("host")
    port = given.get("port")
    match = _host_and_port(host)
    if host is None or port is None or match is None:
        return []
    given["host"] = RawConfigValue(match[1], host.origin)
    return [
        f"host: {host.value} ({host.origin}) has another port than port: {port.value} ({port.origin}); "
        f"clients are told {port.value}, so remove the port from host"
    ]


def _host_and_port(host: RawConfigValue | None) -> re.Match[str] | None:
    return _HOST_AND_PORT.fullmatch(host.value) if host and isinstance(host.value, str) else None


def _prepared(key: str, setting: RawConfigValue) -> RawConfigValue:
    value = setting.value
    # `file_path` needs the exact name of a file that has quotes in its name.
    if value is None or key in EXACT or (isinstance(value, str) and os.path.lexists(value)):
        return setting
    clean: Raw = unwrapped(value) if isinstance(value, str) else tuple(map(unwrapped, value))
    return RawConfigValue(clean, setting.origin)


def suspicions(config: object, environ: Mapping[str, str]) -> Iterator[str]:
    """Yield a warning for each value in a `ServerConfig` that is probably a mistake, such as an unexpanded
    $VAR."""
    if (reason := suspicion(environ.get(MASTER_KEY_VARIABLE, ""))) and is_variable(
        environ[MASTER_KEY_VARIABLE]
    ):
        yield f"{MASTER_KEY_VARIABLE} {reason}"
    for key, value in _values(config):
        texts = value if isinstance(value, tuple) else (value,)
        for text in map(str, filter(None, texts)):
            if key in EXACT and (reason := suspicion(text)):
                yield f"{key} {reason}"
            elif key not in EXACT and is_variable(text):
                yield f"{key} {suspicion(text)}"
            elif key == "data.dir" and (text.startswith("~") or unwrapped(text) != text):
                yield (
                    f"the data is in {Path(text).absolute()}, because earlier versions took data.dir "
                    f"literally; to use {Path(unwrapped(text)).expanduser()}, stop the server and move it"
                )


def _values(config: object, prefix: str = "") -> Iterator[tuple[str, object]]:
    assert is_dataclass(config)
    for field in fields(config):
        key = prefix + field.name.replace("_", ".")
        value = getattr(config, field.name)
        if "kind" in field.metadata:
            yield key, value
        elif is_dataclass(value) and not isinstance(value, type):
            yield from _values(value, f"{key}.")
