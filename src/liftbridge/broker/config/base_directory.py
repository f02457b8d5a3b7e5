"""Applies `base.dir`, with which a folder of configuration works wherever it is copied.

Invariant: only the paths in the configuration file change. Those in the environment and on the command line
stay relative to the working directory, and without the key all paths do.

Tests: tests/broker/config/test_config_base_directory.py.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from liftbridge.broker.config.keys import SECTIONS, section_fields
from liftbridge.broker.config.values import ConfigError, RawConfigValue, file_path
from liftbridge.util.printable import stray_character

KEY = "base.dir"
_PATH_KEYS = frozenset(
    key
    for section in ("", *SECTIONS)
    for key, item in section_fields(section)
    if item.metadata["kind"].name == file_path().name
)


def with_base_directory(
    file: str | None, settings: Mapping[str, RawConfigValue], overrides: Mapping[str, RawConfigValue]
) -> dict[str, RawConfigValue]:
    """Return the settings of a file with absolute paths, if `base.dir` is set. Raises ConfigError."""
    resolved = dict(settings)
    source = overrides if KEY in overrides else settings
    if file is None or (given := _path_in(source, KEY)) is None:
        return resolved
    start = Path() if source is overrides else Path(os.path.expanduser(file)).parent  # noqa: PTH111
    base = (start / given).absolute()
    if not os.path.isdir(base):  # noqa: PTH112  # Path.is_dir raises for some errors
        raise ConfigError(f"{KEY} ({source[KEY].origin}): {base} is not a directory; name one that exists")
    for key in _PATH_KEYS:
        if (path := _path_in(settings, key)) is not None:
            resolved[key] = replace(settings[key], value=str(base if key == KEY else base / path))
    return resolved


def _path_in(settings: Mapping[str, RawConfigValue], key: str) -> Path | None:
    """Return the path that a key has. One with a stray character is left to the check that refuses it."""
    setting = settings.get(key)
    if setting is None or setting.value is None or stray_character(str(setting.value).strip()):
        return None
    return file_path().read(key, setting)
