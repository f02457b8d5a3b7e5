"""Reads settings from the YAML file, the environment and the command line.

Each source returns a mapping of dotted lower-case keys to `RawConfigValue`, so a dictionary update applies
their precedence.

A file may nest its keys in any way (`a: {b.c: 1}`, `a.b: {c: 1}`, `a.b.c: 1`) and write them in any case. The
file is parsed into YAML *nodes*, not into Python objects. This keeps each text as written, finds duplicate
keys, keeps line numbers, and stops tags from constructing objects. Size, depth and the number of values are
limited, so that no file is slow to parse, even with aliases.
"""

from __future__ import annotations

import difflib
import os
import re
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Any

import yaml

from liftbridge.broker.config.values import ConfigError, Raw, RawConfigValue, shown
from liftbridge.util.limited_files import read_limited, utf8_text

MAX_FILE_BYTES = 64 * 1024
MAX_VALUES = 10_000
MAX_DEPTH = 32
MAX_KEY_LENGTH = 200
ENVIRONMENT_PREFIX = "LIFTBRIDGE_"
COMMAND_LINE = "command line"
_SERVICE = re.compile(r"(?:tcp|udp|sctp)://")

_NULL_TAG = "tag:yaml.org,2002:null"
_STANDARD_TAGS = "tag:yaml.org,2002:"


class _StrictYamlLoader(yaml.SafeLoader):
    """A YAML loader that rejects unquoted values which YAML would misread as a tag (`!x`) or anchor
    (`&x`)."""

    def compose_scalar_node(self, anchor: Any) -> yaml.ScalarNode:
        node: yaml.ScalarNode = super().compose_scalar_node(anchor)
        sign = ""
        if not node.tag.startswith(_STANDARD_TAGS):
            sign = "!"
        elif anchor is not None and not node.value:
            sign = "&"
        if sign:
            raise yaml.MarkedYAMLError(
                problem=f"a value that begins with {sign} needs quotes", problem_mark=node.start_mark
            )
        return node


# The file


def from_file(path: str) -> dict[str, RawConfigValue]:
    """Return the settings of the YAML file at `path`. Raises ConfigError if it cannot be read or parsed."""
    try:
        data = read_limited(Path(os.path.expanduser(path)), MAX_FILE_BYTES)  # noqa: PTH111
    except OSError as error:
        raise ConfigError(f"cannot read the configuration file {path}: {error.strerror or error}") from None
    except ValueError as error:  # a path with a NUL in it
        raise ConfigError(f"cannot read the configuration file {shown(path)}: {error}") from None
    return from_yaml(data, path)


def from_yaml(data: bytes, origin: str) -> dict[str, RawConfigValue]:
    """Return the settings in the content of a YAML file. `origin` names the file in errors.

    Raises ConfigError if it is not a YAML mapping, repeats a key, or is too large once aliases are expanded.
    """
    try:
        text = utf8_text(data)
    except ValueError as error:
        raise ConfigError(f"{origin}: not valid YAML: {error}") from None
    root = _compose(text, origin)
    settings: dict[str, RawConfigValue] = {}
    lines: dict[str, int] = {}
    if root is None or root.tag == _NULL_TAG:
        return settings
    if not isinstance(root, yaml.MappingNode):
        raise ConfigError(
            f"{origin}: a configuration file is a mapping of keys to values, such as `port: 9292`"
        )
    for key, line, value in _YamlWalker(origin).leaves(root, "", 0):
        if key in settings:
            raise ConfigError(f"{origin}: the key {key} is given twice, in lines {lines[key]} and {line}")
        settings[key] = RawConfigValue(value, f"{origin}, line {line}")
        lines[key] = line
    return settings


def _compose(text: str, origin: str) -> yaml.Node | None:
    try:
        loader = _StrictYamlLoader(text)
        try:
            return loader.get_single_node()
        finally:
            loader.dispose()
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark or error.context_mark
        place = f", line {mark.line + 1}, column {mark.column + 1}" if mark else ""
        problem = error.problem or error.context or ""
        if problem.startswith("found undefined alias"):
            problem = "a value that begins with * needs quotes"
        raise ConfigError(f"{origin}{place}: not valid YAML: {problem}") from None
    except (yaml.YAMLError, ValueError, OverflowError) as error:
        reason = " ".join(str(error).split())
        raise ConfigError(f"{origin}: not valid YAML: {reason}") from None
    except RecursionError:
        raise ConfigError(f"{origin}: nested too deeply, at most {MAX_DEPTH} levels are allowed") from None


class _YamlWalker:
    """Walks over the nodes of a file. It counts them, so that nested aliases cannot exhaust memory."""

    def __init__(self, origin: str) -> None:
        self._origin = origin
        self._visited = 0

    def leaves(
        self, mapping: yaml.MappingNode, prefix: str, depth: int
    ) -> Iterator[tuple[str, int, Raw | None]]:
        """Yield (dotted key, line, value) for every value in `mapping` that is not itself a mapping."""
        for key_node, value_node in mapping.value:
            line = key_node.start_mark.line + 1
            self._count(line, depth)
            if not isinstance(key_node, yaml.ScalarNode):
                raise ConfigError(f"{self._origin}, line {line}: a key must be a plain string")
            key = prefix + key_node.value.strip().lower()
            if len(key) > MAX_KEY_LENGTH:
                raise ConfigError(f"{self._origin}, line {line}: unknown configuration key {shown(key)}")
            if isinstance(value_node, yaml.MappingNode):
                yield from self.leaves(value_node, key + ".", depth + 1)
            elif isinstance(value_node, yaml.SequenceNode):
                yield key, line, tuple(self._items(value_node, key, line, depth))
            else:
                yield key, line, None if value_node.tag == _NULL_TAG else value_node.value

    def _items(self, sequence: yaml.SequenceNode, key: str, line: int, depth: int) -> Iterator[str]:
        for node in sequence.value:
            self._count(line, depth)
            if not isinstance(node, yaml.ScalarNode) or node.tag == _NULL_TAG:
                raise ConfigError(f"{self._origin}, line {line}: {key}: a list may contain only strings")
            yield node.value

    def _count(self, line: int, depth: int) -> None:
        self._visited += 1
        if self._visited > MAX_VALUES:
            raise ConfigError(
                f"{self._origin}, line {line}: more than {MAX_VALUES} values after expanding aliases, which "
                "is too many for a server configuration"
            )
        if depth >= MAX_DEPTH:
            raise ConfigError(
                f"{self._origin}, line {line}: nested too deeply, at most {MAX_DEPTH} levels are allowed"
            )


# The environment and the command line


def variables(key: str) -> tuple[str, str]:
    """Return the names of the environment variables that set `key`: with underscores, and with dots."""
    dotted = ENVIRONMENT_PREFIX + key.upper()
    return dotted.replace(".", "_"), dotted


def from_environment(
    environ: Mapping[str, str], keys: Collection[str]
) -> tuple[dict[str, RawConfigValue], list[str]]:
    """Return the settings in `LIFTBRIDGE_...` variables, and warnings about ignored variables.

    A variable is named after its key in upper case, with dots or underscores. An empty value counts as unset.
    Trailing newlines, which are common in Kubernetes secrets, are removed. A variable that matches no key is
    ignored, because it may belong to another program. A `tcp://` address in `LIFTBRIDGE_PORT` or
    `LIFTBRIDGE_CLUSTERING_PORT` is ignored too: Kubernetes sets such variables for its Services.

    Raises:
        ConfigError: both spellings of a variable are set to different values.
    """
    settings: dict[str, RawConfigValue] = {}
    ignored = []
    environ = {name: text.rstrip("\r\n") for name, text in environ.items()}
    for key in keys:
        set_names = [name for name in dict.fromkeys(variables(key)) if environ.get(name)]
        if set_names and f".{key}".endswith(".port") and _SERVICE.match(environ[set_names[0]]):
            ignored.append(
                f"{set_names[0]}={environ[set_names[0]]} is ignored: Kubernetes set it for a service"
            )
            set_names = []
        if not set_names:
            continue
        if len(set_names) == 2 and environ[set_names[0]] != environ[set_names[1]]:
            raise ConfigError(
                f"{key}: the environment variables {set_names[0]} and {set_names[1]} differ; set one of them"
            )
        settings[key] = RawConfigValue(environ[set_names[0]], f"environment variable {set_names[0]}")
    return settings, ignored


def from_flags(flags: Mapping[str, object]) -> dict[str, RawConfigValue]:
    """Convert command-line flags to settings. Values may be strings, numbers, booleans or lists of
    strings."""
    return {key: RawConfigValue(_as_text(value), COMMAND_LINE) for key, value in flags.items()}


def _as_text(value: object) -> Raw:
    if isinstance(value, (list, tuple)):
        return tuple(str(item) for item in value)
    if isinstance(value, bool):
        return "true" if value else "false"
    return str(value)


# Unknown keys


def check_keys(settings: Mapping[str, RawConfigValue], keys: Collection[str]) -> None:
    """Raise ConfigError for the first unknown key, and suggest the closest known key.

    An empty section is accepted.
    """
    for key, setting in settings.items():
        if key not in keys and not (not setting.value and _is_section(key, keys)):
            raise ConfigError(
                f"unknown configuration key {shown(key)} ({setting.origin}){_advice(key, keys)}"
            )


def _is_section(key: str, keys: Collection[str]) -> bool:
    return any(known.startswith(key + ".") for known in keys)


def _advice(key: str, keys: Collection[str]) -> str:
    inside = sorted(known for known in keys if known.startswith(key + "."))
    if inside:
        return f": it is a section, which needs keys under it, such as {inside[0]}"
    near = difflib.get_close_matches(key, sorted(keys), n=1, cutoff=0.6)
    return f"; did you mean {near[0]}?" if near else "; docs/reference/configuration.md lists all keys"
