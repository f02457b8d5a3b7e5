"""Stores named connections in a file of the user: `contexts.json` in the configuration directory (XDG).

The file contains addresses, paths and a timeout, but no secrets, because keys and tokens are files of their
own. It has the mode 0600 nevertheless, because it shows where servers are. It is replaced atomically, so a
crash leaves the old or the new one. An invalid entry is an error that names its place, and is never ignored:
a connection that silently lost its TLS would be worse than none.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, fields
from pathlib import Path
from typing import Any

from liftbridge.cli.common.exits import CommandError, Exit
from liftbridge.util.user_text import decode

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
_MAX_BYTES = 1 << 20


@dataclass(frozen=True)
class Context:
    """A named connection. Paths are absolute; None means the default."""

    servers: tuple[str, ...] = ()
    tls: bool | None = None
    ca: str | None = None
    certificate: str | None = None
    key: str | None = None
    timeout: float | None = None
    """In seconds."""
    token_file: str | None = None


@dataclass
class Contexts:
    """All contexts, and which one is used when nothing else is said."""

    current: str | None = None
    contexts: dict[str, Context] = field(default_factory=dict)

    def get(self, name: str) -> Context:
        """The context of that name. Raises CommandError, NOT_FOUND."""
        if name not in self.contexts:
            known = ", ".join(sorted(self.contexts)) or "none yet"
            text = f"there is no context {name!r}; there are: {known}. `liftbridge context save` makes one"
            raise CommandError(text, Exit.NOT_FOUND)
        return self.contexts[name]


def path(environ: Mapping[str, str]) -> Path | None:
    """Where the file is: in XDG_CONFIG_HOME, or in .config of the home directory. None without a home, as
    some jobs and containers run."""
    base = environ.get("XDG_CONFIG_HOME", "")
    # The standard says that a relative path is to be ignored.
    try:
        directory = Path(base) if base.startswith("/") else Path.home() / ".config"
    except RuntimeError:
        return None
    return directory / "liftbridge" / "contexts.json"


def check_name(name: str) -> str:
    """The name, if it can be one. Raises CommandError."""
    if not _NAME.fullmatch(name):
        text = f"{name!r} is no name for a context: use letters, digits, `.`, `_` and `-`, 64 at most"
        raise CommandError(text, Exit.USAGE)
    return name


def load(file: Path | None) -> Contexts:
    """Read the file; no file means no contexts. Raises CommandError when it cannot be used."""
    if file is None:
        return Contexts()
    try:
        with file.open("rb") as opened:
            return _parsed(opened.read(_MAX_BYTES + 1))
    except FileNotFoundError:
        return Contexts()
    except OSError as error:
        if isinstance(error, PermissionError) and _is_of_somebody_else(file):
            return Contexts()
        raise CommandError(f"{file}: {error.strerror}; check who may read it", Exit.USAGE) from error
    except (ValueError, RecursionError) as error:
        text = f"{file}: {error}; mend it, or remove it and save the contexts anew"
        raise CommandError(text, Exit.USAGE) from error


def _is_of_somebody_else(file: Path) -> bool:
    """Whether a file is in the home directory of another user, whose HOME some services keep."""
    directory = file.parents[1]
    if not os.access(directory, os.F_OK):  # one may not even look into the home
        directory = file.parents[2]
    try:
        return directory.stat().st_uid != os.geteuid()
    except OSError:
        return True


def save(file: Path | None, contexts: Contexts) -> None:
    """Write the file in one step. Raises CommandError when it cannot be written."""
    if file is None:
        raise CommandError("there is no home directory for the contexts; set XDG_CONFIG_HOME", Exit.USAGE)
    document = {
        "current": contexts.current,
        "contexts": {
            name: {key: value for key, value in asdict(context).items() if value is not None}
            for name, context in sorted(contexts.contexts.items())
        },
    }
    from liftbridge.util.durable_files import replacing  # every command reads this file, and few write it

    try:
        file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with replacing(file) as opened:
            opened.write(json.dumps(document, indent=2).encode() + b"\n")
    except OSError as error:
        raise CommandError(f"{file}: {error.strerror}; the contexts are as they were") from error


def _parsed(raw: bytes) -> Contexts:
    """The contexts in a file. Raises ValueError."""
    if len(raw) > _MAX_BYTES:
        raise ValueError(f"it is larger than {_MAX_BYTES} bytes")
    document: Any = json.loads(decode(raw))
    entries = document.get("contexts") if isinstance(document, dict) else None
    if not isinstance(entries, dict) or document.keys() - {"current", "contexts"}:
        raise ValueError("it must be an object with `current` and `contexts`, which is one, and nothing else")
    contexts = {name: _context(name, entry) for name, entry in entries.items()}
    current = document.get("current")
    if current is not None and current not in contexts:
        raise ValueError(f"`current` names {current!r}, which is no context")
    return Contexts(current, contexts)


def _context(name: str, entry: Any) -> Context:
    if not _NAME.fullmatch(name) or not isinstance(entry, dict):
        raise ValueError(f"context {name!r} must have a name of letters and digits, and be an object")
    unknown = sorted(entry.keys() - {known.name for known in fields(Context)})
    if unknown:
        raise ValueError(f"context {name!r}: there is no setting {unknown[0]!r}")
    values: dict[str, Any] = dict(entry)
    servers = values.pop("servers", [])
    if not isinstance(servers, list) or not all(isinstance(server, str) for server in servers):
        raise ValueError(f"context {name!r}: `servers` must be a list of addresses")
    for key, value in values.items():
        fits = isinstance(value, {"tls": bool}.get(key, str))
        if key == "timeout":
            fits = type(value) in (int, float) and value > 0
        if not fits:
            raise ValueError(f"context {name!r}: {value!r} is no value for `{key}`")
    return Context(servers=tuple(servers), **values)
