"""Parses and writes the values of stream and queue settings, for flags and for the file of `apply`.

The values are those of the client's arguments. The parsers raise ValueError with the accepted forms.

Invariant: parsing the text of a value gives exactly that value again.

Tests: tests/admin/test_admin_cluster_file.py.
"""

from __future__ import annotations

import re
from datetime import timedelta
from typing import Any

from liftbridge.admin.values import duration, size
from liftbridge.protocol.queue_settings import QueueSettingSpec
from liftbridge.protocol.stream_settings import StreamSettingSpec
from liftbridge.util.formatting import duration_text

MILLISECOND = timedelta(milliseconds=1)
_SWITCHES = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}
_SIZE_UNITS = [
    (f"{letter}{suffix}", base**power)
    for power, letter in ((4, "T"), (3, "G"), (2, "M"), (1, "K"))
    for suffix, base in (("iB", 1024), ("B", 1000))
]


def flag_name(name: str) -> str:
    """Return the flag of a setting without its dashes, which is also its key in a file."""
    return name.replace("_", "-")


def parse_number(text: str, minimum: int, maximum: int) -> int:
    if re.fullmatch(r"0[0-9]+", text):
        raise ValueError(f"{text!r} could be octal or decimal: write it without the leading 0")
    if not re.fullmatch(r"-?[0-9]{1,19}", text) or not minimum <= int(text) <= maximum:
        raise ValueError(f"{text!r} is not an integer from {minimum} to {maximum}")
    return int(text)


def _parse_switch(text: str) -> bool:
    if text.lower() not in _SWITCHES:
        raise ValueError(f"{text!r} is neither true nor false")
    return _SWITCHES[text.lower()]


def parse_setting(setting: StreamSettingSpec, text: str) -> Any:
    if setting.kind == "duration":
        # As in the client, round up to what a stream can store, since 0 would mean "no limit".
        return -(-duration(text, deletes=setting.deletes) // MILLISECOND) * MILLISECOND
    if setting.kind == "size":
        return size(text)
    if setting.kind == "number":
        return parse_number(text, 0, setting.maximum)
    if setting.kind == "switch":
        return _parse_switch(text)
    if text not in setting.words:
        raise ValueError(f"{text!r} is not one of {', '.join(setting.words)}")
    return text


def setting_text(setting: StreamSettingSpec, value: Any) -> str:
    if setting.kind == "duration":
        return duration_text(value)
    if setting.kind == "size" and value:
        return next((f"{value // n}{unit}" for unit, n in _SIZE_UNITS if value % n == 0), str(value))
    return str(value).lower()


def parse_queue_setting(setting: QueueSettingSpec, text: str) -> Any:
    if setting.kind == "switch":
        return _parse_switch(text)
    if setting.kind == "number":
        return parse_number(text, 1, setting.maximum)
    milliseconds = -(-duration(text) // MILLISECOND)
    if not 1 <= milliseconds <= setting.maximum:
        raise ValueError(f"{text!r} is not from 1ms to {duration_text(setting.maximum * MILLISECOND)}")
    return milliseconds / 1000


def queue_setting_text(setting: QueueSettingSpec, value: Any) -> str:
    return duration_text(timedelta(seconds=value)) if setting.kind == "duration" else str(value).lower()
