"""The settings of a stream on the command line: their flags, and how they are shown."""

from __future__ import annotations

import argparse
from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from liftbridge.cli.common.values import argument, duration, size, whole
from liftbridge.protocol.stream_settings import SETTINGS, Setting
from liftbridge.util.formatting import duration_text as duration_text

if TYPE_CHECKING:
    from liftbridge.client import StreamSettings

WHOLE_FILES = (
    "Retention deletes whole files, the oldest first, and never the one that is written to. So a stream may "
    "keep more than its limits say: up to --segment-max-bytes, messages up to twice as old. Smaller files "
    "make the limits more exact."
)

# Numbers come first, then switches, then words.
_SHOWN = sorted(
    (setting for setting in SETTINGS.values() if setting.help),
    key=lambda setting: {"switch": 1, "word": 2}.get(setting.kind, 0),
)
EDITABLE = tuple(setting.name for setting in _SHOWN if not setting.fixed)
"""The names of the settings that can be changed later."""
CREATABLE = (*EDITABLE, *(setting.name for setting in _SHOWN if setting.fixed))


def add_settings(parser: argparse.ArgumentParser, *, text: str, create: bool) -> None:
    """Add the flags of settings. `text` says what holds without a flag."""
    group = parser.add_argument_group("settings", f"{text} {WHOLE_FILES}")
    for setting in _SHOWN:
        if create or not setting.fixed:
            flag = f"--{setting.name.replace('_', '-')}"
            group.add_argument(flag, help=setting.help, **_argument(setting))


def _argument(setting: Setting) -> dict[str, Any]:
    """How argparse reads the flag of a setting."""
    if setting.kind == "switch":
        return {"action": argparse.BooleanOptionalAction}
    if setting.kind == "word":
        return {"choices": tuple(setting.words)}
    types = {"size": argument(size), "duration": argument(duration), "number": whole(0, setting.maximum)}
    return {"type": types[setting.kind], "metavar": "N" if setting.kind == "number" else setting.kind.upper()}


def shown_settings(settings: StreamSettings) -> Iterator[tuple[str, str, str]]:
    """Yield the known settings: the name of the flag, the value, and whose it is."""
    for name in CREATABLE:
        value = getattr(settings, name)
        if value is not None:
            whose = "stream" if name in settings.own else "server"
            yield name.replace("_", "-"), _shown(SETTINGS[name], value), whose


def settings_document(settings: StreamSettings) -> dict[str, object]:
    """The settings as JSON: times in milliseconds."""
    found: dict[str, object] = {}
    for name in CREATABLE:
        value = getattr(settings, name)
        found[name] = value // timedelta(milliseconds=1) if isinstance(value, timedelta) else value
    return found | {"own": sorted(settings.own)}


def _shown(setting: Setting, value: Any) -> str:
    if setting.kind == "switch":
        return "yes" if value else "no"
    if not value and (setting.kind == "duration" or setting.unlimited):
        return "no limit" if setting.unlimited else setting.zero
    texts: dict[str, Callable[[Any], str]] = {"duration": duration_text, "size": size_text}
    return texts.get(setting.kind, str)(value)


def size_text(value: int) -> str:
    """A number of bytes with a unit: exact if it is a whole number of units, else rounded."""
    for unit, length in (("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)):
        if value >= length:
            number = value / length
            return f"{value // length}{unit}" if value % length == 0 else f"{number:.1f}{unit}"
    return f"{value}B"
