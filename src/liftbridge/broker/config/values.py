"""Parsers for the types of configuration values.

Files, environment variables and flags all supply strings or lists of strings, so a value means the same
wherever it is written. YAML's implicit typing is not used: `no` as a server id stays the string `no`, and
`1:30` is not the number 90.

Invariant: a value is either parsed exactly or refused with `ConfigError`; nothing silently becomes zero or
false. Durations are integer nanoseconds, and sizes are integer bytes.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Generic, TypeAlias, TypeVar
from urllib.parse import urlsplit

from liftbridge.protocol.stream_settings import StreamSettingSpec
from liftbridge.util.printable import hide_users
from liftbridge.util.quantities import (
    INT64_MAX,
    NANOSECOND,
    SECOND,
    SIZE_FORMS,
    parse_duration,
    parse_size,
    parse_whole,
)

INT32_MAX = 2**31 - 1

Raw: TypeAlias = "str | tuple[str, ...]"
T = TypeVar("T")


class ConfigError(Exception):
    """The configuration is invalid. The text names the key, its value and what would be accepted."""


@dataclass(frozen=True)
class RawConfigValue:
    """One configured value and its source.

    Attributes:
        value: a text, a list of texts, or None for a key without a value in a file.
        origin: the source as shown in errors, such as "lift.yaml, line 3".
    """

    value: Raw | None
    origin: str


@dataclass(frozen=True)
class ConfigValueParser(Generic[T]):
    """The type of a configuration value, with its parser.

    Attributes:
        accepts: describes the accepted values; error messages put it after the word "give".
        parse: raises ValueError for invalid input, optionally with a message for the user.
        hide: removes secrets from a value before an error shows it.
        name: the name of the type in the configuration reference.
    """

    accepts: str
    parse: Callable[[Raw], T]
    hide: Callable[[str], str] = str
    name: str = "text"

    def read(self, key: str, setting: RawConfigValue) -> T:
        """Return the parsed value of `setting`, which was given for `key`. Raises ConfigError."""
        assert setting.value is not None, key
        try:
            return self.parse(setting.value)
        except ValueError as error:
            given = setting.value if isinstance(setting.value, str) else "[" + ", ".join(setting.value) + "]"
            reason = f" ({error})" if str(error) else ""
            raise ConfigError(
                f"{key}: the value {shown(self.hide(given))} ({setting.origin}) is not accepted{reason}; "
                f"give {self.accepts}"
            ) from None


def shown(text: str) -> str:
    """Quote `text` for an error message, on one line and shortened."""
    short = text if len(text) <= 80 else text[:77] + "..."
    return '"' + short.encode("unicode_escape").decode("ascii") + '"'


def _single(raw: Raw) -> str:
    if not isinstance(raw, str):
        raise ValueError("a list")  # noqa: TRY004  # `ConfigValueParser.read` converts it to ConfigError
    return raw.strip()


# Booleans, numbers, durations

_TRUE = frozenset({"1", "t", "true", "y", "yes", "on"})
_FALSE = frozenset({"0", "f", "false", "n", "no", "off"})


def boolean() -> ConfigValueParser[bool]:
    """Return the parser for booleans: YAML's words and the short forms t, f, 1 and 0, in any case."""

    def parse(raw: Raw) -> bool:
        word = _single(raw).lower()
        if word in _TRUE:
            return True
        if word in _FALSE:
            return False
        raise ValueError

    return ConfigValueParser("true or false", parse, name="bool")


def integer(minimum: int = 0, maximum: int = INT64_MAX, note: str = "") -> ConfigValueParser[int]:
    """Return the parser for integers from `minimum` to `maximum`. `note` is appended to error messages."""
    return _bounded("a whole number of", parse_whole, minimum, maximum, note)


def size(minimum: int = 0, maximum: int = INT64_MAX, note: str = "") -> ConfigValueParser[int]:
    """Return the parser for sizes in bytes, with an optional unit. The arguments are those of `integer`."""
    return _bounded(f"{SIZE_FORMS},", parse_size, minimum, maximum, note)


def _bounded(
    forms: str, parse_number: Callable[[str], int], minimum: int, maximum: int, note: str
) -> ConfigValueParser[int]:
    upper = f" and at most {maximum}" if maximum < INT64_MAX else ""

    def parse(raw: Raw) -> int:
        number = parse_number(_single(raw))
        if not minimum <= number <= maximum:
            raise ValueError
        return number

    return ConfigValueParser(f"{forms} at least {minimum}{upper}{note}", parse, name="int")


def limit(kind: ConfigValueParser[int]) -> ConfigValueParser[int]:
    """Extend the parser of a limit to accept -1 as a synonym for 0, which means "no limit"."""

    def parse(raw: Raw) -> int:
        return 0 if raw == "-1" else kind.parse(raw)

    return ConfigValueParser(f"{kind.accepts}; 0 or -1 means no limit", parse, name=kind.name)


def duration(shortest: int, minimum: int = 0) -> ConfigValueParser[int]:
    """Return the parser for durations, which yields integer nanoseconds.

    As in the original Liftbridge, a number without a unit means nanoseconds. Users usually intend seconds or
    milliseconds, though, and a retention time that is a million times too short would empty a stream. Small
    numbers without a unit are therefore rejected.

    Args:
        shortest: the smallest accepted number without a unit, except 0. A duration with a unit has no such
            bound.
        minimum: the smallest accepted duration.
    """
    accepts = "a duration such as 7d, 1h30m or 250ms"
    if minimum > 0:
        accepts += ", greater than 0"

    def parse(raw: Raw) -> int:
        text = _single(raw)
        nanoseconds = parse_duration(text, bare=NANOSECOND)
        if nanoseconds < minimum:
            raise ValueError
        if 0 < nanoseconds < shortest and text[-1].isdigit():
            raise ValueError(
                "without a unit it is nanoseconds, which is probably too short to be intended; write "
                f"{nanoseconds}s for seconds, {nanoseconds}ms for milliseconds"
            )
        return nanoseconds

    return ConfigValueParser(accepts, parse, name="duration")


def duration_between(min_seconds: int, max_seconds: int) -> ConfigValueParser[int]:
    """Return the parser for durations within the given limits, which yields integer nanoseconds."""

    def parse(raw: Raw) -> int:
        nanoseconds = parse_duration(_single(raw), bare=NANOSECOND)
        if not min_seconds * SECOND <= nanoseconds <= max_seconds * SECOND:
            raise ValueError
        return nanoseconds

    return ConfigValueParser(f"a duration from {min_seconds}s to {max_seconds}s", parse, name="duration")


# Strings

_CONTROL = re.compile(r"[\x00-\x1f\x7f]")
_NAME = re.compile(r"[^\s.*>/\\\x00-\x1f\x7f]{1,255}")


def text() -> ConfigValueParser[str | None]:
    """Return the parser for single-line strings. An empty string counts as unset."""

    def parse(raw: Raw) -> str | None:
        value = _single(raw)
        if _CONTROL.search(value):
            raise ValueError
        return value or None

    return ConfigValueParser("a text on one line", parse)


def secret(shortest: int = 0) -> ConfigValueParser[str | None]:
    """Return the parser for passwords and tokens. It keeps spaces, and its errors never show the value."""

    def parse(raw: Raw) -> str | None:
        if not isinstance(raw, str) or _CONTROL.search(raw) or 0 < len(raw) < shortest:
            raise ValueError
        return raw or None

    accepts = "a text on one line" + (f" of at least {shortest} characters" if shortest else "")
    return ConfigValueParser(accepts, parse, lambda value: "(hidden)")


def name(default: str | None = None) -> ConfigValueParser[str | None]:
    """Return the parser for server ids and namespaces, which become parts of NATS subjects and paths.

    An empty string yields `default`.
    """

    def parse(raw: Raw) -> str | None:
        value = _single(raw)
        if not value:
            return default
        if not _NAME.fullmatch(value):
            raise ValueError
        return value

    return ConfigValueParser("a name of at most 255 characters without blanks, dots, slashes, * and >", parse)


def file_path() -> ConfigValueParser[Path | None]:
    """Return the parser for paths. An empty string counts as unset, and `~` is the home directory."""

    def parse(raw: Raw) -> Path | None:
        value = _single(raw)
        if _CONTROL.search(value):
            raise ValueError
        try:
            return Path(value).expanduser() if value else None
        except RuntimeError:
            raise ValueError("there is no such home directory, so write the whole path") from None

    return ConfigValueParser("a path", parse, name="file")


def stream_setting(setting: StreamSettingSpec) -> ConfigValueParser[Any]:
    kinds: dict[str, Callable[[], ConfigValueParser[Any]]] = {
        "size": size,
        "number": lambda: integer(0, setting.maximum),
        "duration": lambda: duration(setting.shortest),
        "switch": boolean,
        "word": lambda: choice(*setting.words, any_case=True),
    }
    kind = kinds[setting.kind]()
    return limit(kind) if setting.unlimited else kind


def choice(*words: str, any_case: bool = False) -> ConfigValueParser[str]:
    """Return the parser for one of the lower-case `words`. `any_case` also accepts upper case."""

    def parse(raw: Raw) -> str:
        word = _single(raw)
        word = word.lower() if any_case else word
        if word not in words:
            raise ValueError
        return word

    return ConfigValueParser("one of " + ", ".join(words), parse)


# Addresses and lists

# The host values that mean "listen on all interfaces". `0.0.0.0` covers only IPv4 (`listening.py`).
EVERYWHERE = ("", "0.0.0.0", "::")
LOOPBACK = "127.0.0.1"
_LISTEN = re.compile(r"(?:(\[[^\[\]]*\]|[^:\[\]]*):)?([0-9]{1,5})")
# The original Liftbridge's documentation writes "all interfaces" with this prefix.
_ZEROS = "0:0:0:0:"
_HOST = re.compile(r"[^\s/@\x00-\x1f\x7f]{0,255}")


@dataclass(frozen=True)
class ListenAddress:
    """An address to listen on. An empty `host` means all interfaces, and `port` 0 means any free port."""

    host: str
    port: int


def listen_address() -> ConfigValueParser[ListenAddress | None]:
    """Return the parser for `host:port`, `[ipv6]:port`, `:port` and `port`, which means loopback."""

    def parse(raw: Raw) -> ListenAddress | None:
        value = _single(raw)
        if not value:
            return None
        if value.startswith(_ZEROS):
            value = ":" + value.removeprefix(_ZEROS).removeprefix(":")
        match = _LISTEN.fullmatch(value)
        if match is None or not value.isascii():
            raise ValueError
        host = LOOPBACK if match[1] is None else match[1].strip("[]")
        port = int(match[2])
        if port > 65535 or not _HOST.fullmatch(host):
            raise ValueError
        return ListenAddress(host, port)

    accepts = "host:port with a port from 0 to 65535, such as :9292 or 127.0.0.1:9292"
    return ConfigValueParser(accepts, parse, name="host:port")


def host_name() -> ConfigValueParser[str | None]:
    """Return the parser for host names and IP addresses (IPv6 with or without brackets)."""

    def parse(raw: Raw) -> str | None:
        value = _single(raw)
        if (address := _LISTEN.fullmatch(value)) and address[1] is not None:
            raise ValueError("it has a port, which has a key of its own")
        value = value[1:-1] if value.startswith("[") and value.endswith("]") else value
        if not _HOST.fullmatch(value):
            raise ValueError
        return value or None

    return ConfigValueParser("a host name or an IP address, without a port", parse)


def server_addresses() -> ConfigValueParser[tuple[tuple[str, tuple[str, int]], ...]]:
    """Return the parser for lists of `ID=HOST:PORT`. The id `*` marks an address that reaches any server."""

    def parse(raw: Raw) -> tuple[tuple[str, tuple[str, int]], ...]:
        servers = []
        for item in split_list(raw):
            server_id, _, address = item.partition("=")
            match = _LISTEN.fullmatch(address)
            host, port = ("", 0) if match is None else ((match[1] or "").strip("[]"), int(match[2]))
            known = server_id == "*" or _NAME.fullmatch(server_id)
            if not known or host in EVERYWHERE or not _HOST.fullmatch(host) or not 0 < port < 65536:
                raise ValueError(item)
            servers.append((server_id, (host, port)))
        return tuple(servers)

    accepts = "a list such as logs-0=logs-0.example.org:9292, logs-1=logs-1.example.org:9292"
    return ConfigValueParser(accepts, parse, name="list")


def split_list(raw: Raw) -> tuple[str, ...]:
    """Return the items of a list. A single text is split at commas and white space."""
    items = re.split(r"[,\s]+", raw) if isinstance(raw, str) else raw
    return tuple(item.strip() for item in items if item.strip())


def list_of_names() -> ConfigValueParser[tuple[str, ...]]:
    """Return the parser for lists of server ids."""

    def parse(raw: Raw) -> tuple[str, ...]:
        items = split_list(raw)
        if not all(_NAME.fullmatch(item) for item in items):
            raise ValueError
        return items

    return ConfigValueParser("a list of server ids", parse, name="list")


def nats_urls() -> ConfigValueParser[tuple[str, ...]]:
    """Return the parser for lists of NATS URLs. An item without a scheme gets `nats://`."""

    def parse(raw: Raw) -> tuple[str, ...]:
        urls = tuple(_nats_url(item) for item in split_list(raw))
        if not urls:
            raise ValueError("an empty list")
        return urls

    accepts = "a list of NATS servers such as nats://127.0.0.1:4222 or tls://host:4222"
    return ConfigValueParser(accepts, parse, hide_users, name="list")


def _nats_url(item: str) -> str:
    url = item if "://" in item else "nats://" + item
    try:
        parts = urlsplit(url)
        host = parts.hostname
        _port = parts.port
    except ValueError:
        raise ValueError("not a URL") from None  # urlsplit's own text may hold the password
    if parts.scheme not in ("nats", "tls"):
        raise ValueError("only the schemes nats and tls are supported")
    if "@" in parts.path + parts.query + parts.fragment:
        raise ValueError(
            "special characters must be escaped: in a user or password, write / as %2F, ? as %3F and # as %23"
        )
    if not host or _CONTROL.search(url) or " " in url:
        raise ValueError("a URL without a host, or with a space or a control character")
    return url
