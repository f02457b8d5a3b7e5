"""Passwords, tokens and the cluster secret from files, so that they need not stand in the configuration.

`nats.password.file` gives `nats.password`, and so on. The text of the file is read as if it were written in
its place, without the line break at its end.

Invariant: a secret has one source. The same place (file, environment or command line) may not give both the
secret and its file.
"""

from __future__ import annotations

from collections.abc import Mapping

from liftbridge.broker.config.values import ConfigError, Setting, file_path
from liftbridge.util.limited_files import read_limited
from liftbridge.util.user_text import TextError, decode

MAX_BYTES = 4096

# The key of the file, and the key that it gives.
SECRET_FILES = {
    "clustering.secret.file": "clustering.secret",
    "nats.password.file": "nats.password",
    "nats.token.file": "nats.token",
}


def with_secrets(settings: Mapping[str, Setting]) -> dict[str, Setting]:
    """Return the settings of one source, with the secrets from the files that they name. Raises
    ConfigError."""
    found = dict(settings)
    for key, secret in SECRET_FILES.items():
        if key not in settings or not settings[key].value:
            continue
        if secret in settings and settings[secret].value:
            raise ConfigError(f"{secret} and {key} are both set ({settings[key].origin}); keep one of them")
        found[secret] = _read(key, settings[key])
    return found


def _read(key: str, setting: Setting) -> Setting:
    path = file_path().read(key, setting)
    assert path is not None, "the value is not empty"
    try:
        data = read_limited(path, MAX_BYTES)
    except OSError as error:
        raise ConfigError(f"{key}: cannot read {path}: {error.strerror or error}") from None
    try:
        lines = [line for line in decode(data, secret=True).split("\n") if line.strip()]
    except TextError as error:
        raise ConfigError(f"{key}: {path}: {error}") from None
    if not lines:
        raise ConfigError(f"{key}: {path} is empty; write the secret into it")
    return Setting("\n".join(lines), f"file {path}")
