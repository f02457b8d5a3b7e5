"""The command-line flags for stream settings, and the display of their values."""

from __future__ import annotations

import argparse
from collections.abc import Callable, Iterator
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any

from liftbridge.admin.formatting import size_text
from liftbridge.admin.streams.setting_values import parse_setting
from liftbridge.cli.common.parsing import argument, integer
from liftbridge.protocol.stream_settings import SETTINGS, StreamSettingSpec
from liftbridge.util.formatting import duration_text as duration_text

if TYPE_CHECKING:
    from liftbridge.client import StreamSettings

_RETENTION_HELP = (
    "Retention deletes whole segment files, oldest first, and never the active one. A stream may therefore "
    "exceed its size limit by up to --segment-max-bytes, and keep messages up to twice the maximum age. "
    "Smaller segments make the limits more precise."
)

# The order in --help: numeric settings, then switches, then settings with a list of choices.
_FLAG_SETTINGS = sorted(
    (setting for setting in SETTINGS.values() if setting.help),
    key=lambda setting: {"switch": 1, "word": 2}.get(setting.kind, 0),
)
EDITABLE = tuple(setting.name for setting in _FLAG_SETTINGS if not setting.fixed)
"""The names of the settings that can be changed after a stream is created."""
CREATABLE = (*EDITABLE, *(setting.name for setting in _FLAG_SETTINGS if setting.fixed))


def add_settings(parser: argparse.ArgumentParser, *, text: str, create: bool) -> None:
    """Add a flag for each stream setting. `text` explains what applies when a flag is omitted."""
    group = parser.add_argument_group("settings", f"{text} {_RETENTION_HELP}")
    for setting in _FLAG_SETTINGS:
        if create or not setting.fixed:
            flag = f"--{setting.name.replace('_', '-')}"
            group.add_argument(flag, help=setting.help, **_argument(setting))


def _argument(setting: StreamSettingSpec) -> dict[str, Any]:
    """Return the `add_argument` keywords for a setting's flag."""
    if setting.kind == "switch":
        return {"action": argparse.BooleanOptionalAction}
    if setting.kind == "word":
        return {"choices": tuple(setting.words)}
    parse = (
        integer(0, setting.maximum) if setting.kind == "number" else argument(partial(parse_setting, setting))
    )
    return {"type": parse, "metavar": "N" if setting.kind == "number" else setting.kind.upper()}


def shown_settings(settings: StreamSettings) -> Iterator[tuple[str, str, str]]:
    """Yield (flag name, value, origin) for each reported setting. The origin is `stream` or `server`."""
    for name in CREATABLE:
        value = getattr(settings, name)
        if value is not None:
            whose = "stream" if name in settings.own else "server"
            yield name.replace("_", "-"), _value_text(SETTINGS[name], value), whose


def settings_document(settings: StreamSettings) -> dict[str, object]:
    """Convert the settings to JSON, with durations in milliseconds."""
    found: dict[str, object] = {}
    for name in CREATABLE:
        value = getattr(settings, name)
        found[name] = value // timedelta(milliseconds=1) if isinstance(value, timedelta) else value
    return found | {"own": sorted(settings.own)}


def _value_text(setting: StreamSettingSpec, value: Any) -> str:
    if setting.kind == "switch":
        return "yes" if value else "no"
    if not value and (setting.kind == "duration" or setting.unlimited):
        return "no limit" if setting.unlimited else setting.zero
    texts: dict[str, Callable[[Any], str]] = {"duration": duration_text, "size": size_text}
    return texts.get(setting.kind, str)(value)
