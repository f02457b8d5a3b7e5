"""Finds out from a configuration file of nats-server where the server would listen, and which files it reads.

nats-server uses all interfaces for each port that has no address, and reports its addresses only once it
listens. The file therefore has to be read before the server starts. Only its structure is read: blocks, keys,
includes and variables. nats-server itself reports invalid files.

Invariant: an address that cannot be determined counts as missing, never as configured.

Tests: tests/net/nats/test_nats_config_file.py.
"""

from __future__ import annotations

import os
import re
import stat
from collections import ChainMap
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

_SKIPPED = re.compile(r"(?:[\s,;]|(?:#|//)[^\n]*)*")
_QUOTED = r""""(?:[^"\\]|\\.)*"|'[^']*'"""
_KEY = re.compile(rf"({_QUOTED}|[^\s:={{\[]+)\s*[:=]?")
# The second form is an IPv6 address with a port, which would otherwise look like a list.
_VALUE = re.compile(rf"{_QUOTED}|\[[\w:.%]+\]:[0-9-]+|[^\s,;{{}}\[\]]+")
_BLOCKS_WITH_PORTS = ("cluster", "gateway", "leafnodes", "leaf", "websocket", "ws", "mqtt")
_TLS_KEYS = ("cert_file", "key_file", "ca_file")
_MAX_DEPTH = 50


@dataclass(frozen=True)
class NatsListeners:
    """What a file says about the ports of a NATS server. A host is None if the file names none.

    Attributes:
        host: the host of the port for clients, and of a monitoring port that has no host of its own.
        blocks: the hosts of the other ports that are open, by the name of their block.
        admits_guests: whether the file names a user for clients without a login.
        tls_files: the certificates, keys and CAs of all ports and remotes, relative to where NATS runs.
        is_private: whether the file and those that it includes are closed to other users of the machine.
    """

    host: str | None
    blocks: dict[str, str | None]
    admits_guests: bool = False
    tls_files: frozenset[Path] = frozenset()
    is_private: bool = True


@dataclass
class _Findings:
    """What counts wherever it is in the files."""

    tls_files: set[Path] = field(default_factory=set)
    is_private: bool = True


def read_listeners(path: Path) -> NatsListeners:
    """Read a file and those that it includes. Blocks."""
    scope: ChainMap[str, Any] = ChainMap({}, dict(os.environ))
    found = _Findings()
    _read_file(path, scope, (), found)
    top = _lowercase(scope.maps[0])
    blocks = {name: _lowercase(top.get(name)) for name in _BLOCKS_WITH_PORTS}
    return NatsListeners(
        _host(top),
        {name: _host(block) for name, block in blocks.items() if _has_port(block)},
        "no_auth_user" in top,
        frozenset(found.tls_files),
        found.is_private,
    )


def _lowercase(block: object) -> dict[str, Any]:
    return {key.lower(): value for key, value in block.items()} if isinstance(block, dict) else {}


def _has_port(block: dict[str, Any]) -> bool:
    return "listen" in block or block.get("port", "0") != "0"


def _host(block: dict[str, Any]) -> str | None:
    host, colon, _ = str(block.get("listen", "")).rpartition(":")
    if colon:
        return host.strip("[]") or "0.0.0.0"
    return str(block.get("host") or block.get("net") or "") or None


def _read_file(path: Path, scope: ChainMap[str, Any], including: tuple[Path, ...], found: _Findings) -> None:
    """Add the entries of a file to a scope. `including` has the files whose includes have led to it."""
    try:
        text = path.read_text(encoding="utf-8", errors="replace")
        found.is_private &= not path.stat().st_mode & stat.S_IROTH
    except (OSError, ValueError):
        return
    if not any(map(path.samefile, including)):
        _Reader(text, (*including, path), found).block(scope, len(scope.maps))


class _Reader:
    """A position in the text of one file. Every loop advances it, so invalid text cannot stall the reader."""

    def __init__(self, text: str, files: tuple[Path, ...], found: _Findings) -> None:
        self._text = text
        self._found = found
        self._files = files
        self._position = 0

    def block(self, scope: ChainMap[str, Any], depth: int) -> None:
        """Add the entries up to the closing brace to the innermost scope."""
        while (first := self._peek()) and not self._accept("}"):
            key = self._match(_KEY)
            if key is None:
                self._position += len(first)  # such as the brace around a file in JSON
            elif key[1].lower() == "include":
                included = self._files[-1].parent / str(self._value(scope, depth))
                _read_file(included, scope, self._files, self._found)
            else:
                name = key[1].strip("\"'")
                value = scope[name] = self._value(scope, depth)
                if name.lower() in _TLS_KEYS and value and isinstance(value, str):
                    self._found.tls_files.add(Path(value))

    def _value(self, scope: ChainMap[str, Any], depth: int) -> Any:
        """Return a text or a block. Lists hold no addresses to listen on, and are skipped."""
        self._peek()
        if value := self._match(_VALUE):
            return scope.get(value[0][1:], "") if value[0].startswith("$") else value[0].strip("\"'")
        if depth < _MAX_DEPTH and self._accept("{"):
            inner = scope.new_child()
            self.block(inner, depth + 1)
            return inner.maps[0]
        if depth < _MAX_DEPTH and self._accept("["):
            while self._peek() and not self._accept("]"):
                self._value(scope, depth + 1)
        else:
            self._position += 1
        return ""

    def _peek(self) -> str:
        """Skip separators and comments, and return the next character, or "" at the end."""
        self._match(_SKIPPED)
        return self._text[self._position : self._position + 1]

    def _accept(self, mark: str) -> bool:
        is_next = self._text.startswith(mark, self._position)
        self._position += is_next
        return is_next

    def _match(self, pattern: re.Pattern[str]) -> re.Match[str] | None:
        if match := pattern.match(self._text, self._position):
            self._position = match.end()
        return match
