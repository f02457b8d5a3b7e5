"""Reads passwords, tokens and the cluster secret from files, to keep them out of the configuration.

`nats.password.file` supplies `nats.password`, and so on. The file's content, without its trailing newline, is
parsed as if it were the value of that key.

Invariant: a secret has one source. The same place (file, environment or command line) may not give both the
secret and its file.
"""

from __future__ import annotations

from collections.abc import Mapping

from liftbridge.broker.config.values import ConfigError, RawConfigValue, file_path
from liftbridge.util.limited_files import read_text

MAX_BYTES = 4096

# Maps the key of each file to the key of the secret that it supplies.
SECRET_FILES = {
    "clustering.secret.file": "clustering.secret",
    "nats.password.file": "nats.password",
    "nats.token.file": "nats.token",
    "transition.old.secret.file": "transition.old.secret",
}
SECRETS = frozenset(SECRET_FILES.values())


def with_secrets(settings: Mapping[str, RawConfigValue]) -> dict[str, RawConfigValue]:
    """Return one source's settings plus the secrets from the files that they name. Raises ConfigError."""
    completed = dict(settings)
    for key, secret in SECRET_FILES.items():
        if key not in settings or not settings[key].value:
            continue
        if secret in settings and settings[secret].value:
            raise ConfigError(f"{secret} and {key} are both set ({settings[key].origin}); keep one of them")
        completed[secret] = _read(key, settings[key])
    return completed


def _read(key: str, setting: RawConfigValue) -> RawConfigValue:
    path = file_path().read(key, setting)
    assert path is not None, "the value is not empty"
    try:
        lines = [line for line in read_text(path, MAX_BYTES).split("\n") if line.strip()]
    except OSError as error:
        raise ConfigError(f"{key}: cannot read {path}: {error.strerror or error}") from None
    if not lines:
        raise ConfigError(f"{key}: {path} is empty; write the secret into it")
    return RawConfigValue("\n".join(lines), f"file {path}")
