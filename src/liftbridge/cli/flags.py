"""The server's command line: `liftbridge [flags]`.

Flags have the same syntax as in the original server, so existing scripts and test helpers keep working:
long names with one or two dashes, one-letter aliases, and a value after a space or `=`. The result contains
only the flags that were given, so a flag's default never overrides the configuration file.
`liftbridge.broker.config.load` validates the values.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Sequence
from typing import NamedTuple, NoReturn

import liftbridge
from liftbridge.cli.commands import COMMANDS, SHORT_COMMANDS
from liftbridge.util.printable import hide_users

PROGRAM = "liftbridge"


class _ServerCommandLineFlag(NamedTuple):  # importing dataclasses would double the time of `--help`
    name: str
    alias: str
    argument: str
    """The placeholder for the flag's value. It is empty for a switch and contains a comma for a list."""
    key: str
    help: str

    @property
    def forms(self) -> tuple[str, ...]:
        return (self.name, self.alias) if self.alias else (self.name,)

    def spelled(self) -> str:
        forms = ", ".join(("-" if len(form) == 1 else "--") + form for form in reversed(self.forms))
        return f"{forms} {self.argument}".rstrip()


_CONFIG = "config"
_FLAGS = (
    _ServerCommandLineFlag(_CONFIG, "c", "FILE", "", "YAML configuration file (default: none)"),
    _ServerCommandLineFlag(
        "server-id", "id", "ID", "clustering.server.id", "id of this server (default: random)"
    ),
    _ServerCommandLineFlag(
        "namespace",
        "ns",
        "NAME",
        "clustering.namespace",
        "separates clusters that share one NATS (default: liftbridge-default)",
    ),
    _ServerCommandLineFlag(
        "nats-servers",
        "n",
        "URL[,URL...]",
        "nats.servers",
        "NATS servers to connect to; may be repeated (default: nats://127.0.0.1:4222)",
    ),
    _ServerCommandLineFlag("embedded-nats", "e", "", "nats.embedded", "run an embedded NATS server"),
    _ServerCommandLineFlag(
        "embedded-nats-config",
        "nc",
        "FILE",
        "nats.embedded.config",
        "configuration file of the embedded NATS server; implies --embedded-nats",
    ),
    _ServerCommandLineFlag(
        "data-dir", "d", "DIR", "data.dir", "data directory (default: ~/.local/share/liftbridge/<namespace>)"
    ),
    _ServerCommandLineFlag(
        "port",
        "p",
        "PORT",
        "port",
        "port to advertise, and to bind unless `listen` is set (default: 9292)",
    ),
    _ServerCommandLineFlag("tls-cert", "", "FILE", "tls.cert", "certificate of the gRPC API (PEM)"),
    _ServerCommandLineFlag("tls-key", "", "FILE", "tls.key", "private key of the certificate (PEM)"),
    _ServerCommandLineFlag(
        "level", "l", "LEVEL", "logging.level", "debug, info, warn or error (default: info)"
    ),
    _ServerCommandLineFlag(
        "raft-bootstrap-seed",
        "",
        "",
        "clustering.raft.bootstrap.seed",
        "start a new cluster if this server has no state yet",
    ),
    _ServerCommandLineFlag(
        "raft-bootstrap-peers",
        "",
        "ID[,ID...]",
        "clustering.raft.bootstrap.peers",
        "start a new cluster together with these servers; may be repeated",
    ),
    _ServerCommandLineFlag("help", "h", "", "", "print this text and exit"),
    _ServerCommandLineFlag("version", "v", "", "", "print the version and exit"),
)
_BY_FORM = {form: flag for flag in _FLAGS for form in flag.forms}
_FLAG_TOKEN = re.compile(r"--?([A-Za-z][A-Za-z-]*)(?:=(.*))?", re.DOTALL)
_TRUE = frozenset({"1", "t", "true"})
_FALSE = frozenset({"0", "f", "false"})


class FlagError(Exception):
    """An invalid server command line. The arguments are the message and an optional suggestion."""


def spellings() -> list[tuple[tuple[str, ...], str, bool]]:
    """Return each server flag's spellings, its help text, and whether it takes a value."""
    return [
        (
            tuple(("-" if len(form) == 1 else "--") + form for form in flag.forms),
            flag.help,
            bool(flag.argument),
        )
        for flag in _FLAGS
    ]


def help_text() -> str:
    """Return the text of `liftbridge --help`, which lists the commands and the server's flags."""
    width = 30
    short = ", ".join(f"{name} = {' '.join(words)}" for name, words in SHORT_COMMANDS.items())
    lines = [
        f"usage: {PROGRAM} [server] [flags]",
        f"       {PROGRAM} COMMAND ...",
        "",
        "Start a Liftbridge server, or run a command.",
        "",
        "commands:",
        *(f"  {name:<{width - 2}}{text}" for name, (_, text) in COMMANDS.items()),
        "",
        f"Short names: {short}.",
        f"`{PROGRAM} COMMAND --help` describes a command; see also docs/reference/commands.md.",
        "",
        "flags of the server:",
    ]
    for flag in _FLAGS:
        spelled = "  " + flag.spelled()
        if len(spelled) >= width:
            lines.append(spelled)
            spelled = ""
        lines.append(f"{spelled:<{width}}{flag.help}")
    lines += [
        "",
        "Flags override environment variables (LIFTBRIDGE_PORT for the key port, and so on), which override",
        "the configuration file. docs/reference/configuration.md lists all keys.",
    ]
    return "\n".join(lines)


def parse_flags(argv: Sequence[str]) -> tuple[str | None, dict[str, object]]:
    """Parse the server's command line.

    Returns the path given with `--config`, or None, and the values of all other flags, keyed by configuration
    key. Raises SystemExit after printing the help, the version or a usage error.
    """
    try:
        given = _parse(argv)
    except FlagError as error:
        _fail(*error.args)
    if "help" in given:
        print(help_text())
        raise SystemExit(0)
    if "version" in given:
        print(f"{PROGRAM} version {liftbridge.__version__}")
        raise SystemExit(0)
    path = given.pop(_CONFIG, None)
    assert path is None or isinstance(path, str)
    settings = {_BY_FORM[name].key: value for name, value in given.items()}
    if "nats.embedded.config" in settings:
        settings.setdefault("nats.embedded", True)
    return path, settings


def _fail(message: str, suggested: str = "") -> NoReturn:
    print(f"{PROGRAM}: {message}\n{suggested}Try '{PROGRAM} --help'.", file=sys.stderr)
    raise SystemExit(2)


def _parse(argv: Sequence[str]) -> dict[str, object]:
    """Return the values of the flags in `argv`, keyed by flag name. Raises FlagError."""
    given: dict[str, object] = {}
    used: dict[str, str] = {}
    tokens = iter(argv)
    for token in tokens:
        match = _FLAG_TOKEN.fullmatch(token)
        if match is None:
            raise FlagError(f"unexpected argument {hide_users(token)!r}")
        form = match[1]
        attached = match[2]
        flag = _BY_FORM.get(form)
        if flag is None:
            raise FlagError(f"unknown flag {token.split('=')[0]}", _suggest_flag(form))
        if used.setdefault(flag.name, form) != form:
            raise FlagError(f"--{flag.name} is given in both its forms, {' and '.join(flag.forms)}; use one")
        value = attached if flag.argument else _parse_switch(flag, attached)
        if value is None:
            value = next(tokens, None)
            if value is None or _is_flag(value):
                raise FlagError(f"--{flag.name} needs a value: {flag.argument}")
        if "," in flag.argument:
            earlier = given.get(flag.name, [])
            assert isinstance(earlier, list) and isinstance(value, str)
            value = earlier + [item.strip() for item in value.split(",") if item.strip()]
        given[flag.name] = value
    return given


def _suggest_flag(form: str) -> str:
    """Return a "Did you mean" hint for a misspelt flag, or an empty string."""
    from liftbridge.cli.common.parsing import suggestion  # imported late, since only errors need it

    found = suggestion(form, [name for name in _BY_FORM if len(name) > 2])
    return f"Did you mean --{found}? " if found else ""


def _is_flag(token: str) -> bool:
    match = _FLAG_TOKEN.fullmatch(token)
    return match is not None and match[1] in _BY_FORM


def _parse_switch(flag: _ServerCommandLineFlag, attached: str | None) -> bool:
    word = "true" if attached is None else attached.lower()
    if word not in _TRUE | _FALSE:
        raise FlagError(f"--{flag.name}={attached}: the value must be true or false")
    return word in _TRUE
