"""Applies the defaults of a container image, which every other source overrides.

An image can pass settings only in environment variables, and those override the configuration file. It
therefore uses separate variables: `LIFTBRIDGE_DEFAULT_DATA_DIR`, `LIFTBRIDGE_DEFAULT_HOST` and
`LIFTBRIDGE_DEFAULT_HTTP_LISTEN`.

Invariant: data in the image's directory is never abandoned silently. Images before 0.4.0 ignored `data.dir`
in the configuration file, so a server refuses to start if that file names an empty directory instead.

Tests: tests/system/deploy/test_deploy_container.py.
"""

from __future__ import annotations

import os
from collections.abc import Mapping

from liftbridge.broker.config import sources
from liftbridge.broker.config.values import ConfigError, RawConfigValue

DATA_DIR = "data.dir"
KEYS = (DATA_DIR, "host", "http.listen")


def apply_image_defaults(
    settings: dict[str, RawConfigValue], from_file: Mapping[str, RawConfigValue], environ: Mapping[str, str]
) -> list[str]:
    """Add the defaults for keys that have no value in `settings`, and return warnings. Raises ConfigError.

    Args:
        settings: the settings of all other sources.
        from_file: the settings of the configuration file alone.
    """
    from_image, _ = sources.from_environment(environ, [f"default.{key}" for key in KEYS])
    defaults = {key.removeprefix("default."): setting for key, setting in from_image.items()}
    for key, default in defaults.items():
        if key not in settings or not settings[key].value:
            settings[key] = default
    if DATA_DIR not in defaults:
        return []
    default = defaults[DATA_DIR]
    chosen = settings[DATA_DIR]
    if not _has_data(default) or (_has_data(chosen) and _same_directory(default, chosen)):
        return []
    unused = (
        f"{default.value}, the default directory of the image, contains data that is not used, because "
        f"data.dir is {chosen.value} ({chosen.origin}). To use that data, set LIFTBRIDGE_DATA_DIR="
        f"{default.value}; otherwise move or delete it"
    )
    if chosen == from_file.get(DATA_DIR) and not _has_data(chosen):
        raise ConfigError(unused)
    return [unused]


def _has_data(directory: RawConfigValue) -> bool:
    # Unlike Path.is_dir, this raises nothing. The server reports an unusable directory when it opens it.
    return any(os.path.isdir(f"{directory.value}/{name}") for name in ("metadata", "streams"))  # noqa: PTH112


def _same_directory(one: RawConfigValue, other: RawConfigValue) -> bool:
    return os.path.samefile(str(one.value), str(other.value))  # noqa: PTH121
