"""Named connections ("contexts"), stored in `contexts.json` in the user's XDG configuration directory.

The file holds addresses, paths and a timeout. Keys and tokens stay in their own files, but the mode is still
0600 because the file reveals where servers are. It is replaced atomically, so a crash leaves either the old
or the new version. An invalid entry is reported as an error and never ignored: ignoring it could make a
command silently connect without TLS.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, fields
from pathlib import Path
from typing import Any

from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.util.limited_files import utf8_text

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
_MAX_BYTES = 1 << 20


@dataclass(frozen=True)
class ConnectionContext:
    """The settings of a named connection. Paths are absolute, and None selects the default."""

    servers: tuple[str, ...] = ()
    tls: bool | None = None
    ca: str | None = None
    certificate: str | None = None
    key: str | None = None
    timeout: float | None = None
    """In seconds."""
    token_file: str | None = None


@dataclass
class SavedConnectionContexts:
    """All saved contexts, and the name of the one that commands use by default."""

    current: str | None = None
    contexts: dict[str, ConnectionContext] = field(default_factory=dict)

    def get(self, name: str) -> ConnectionContext:
        """Return the named context. Raises CommandError with the status NOT_FOUND if there is none."""
        if name not in self.contexts:
            known = ", ".join(sorted(self.contexts)) or "none yet"
            text = (
                f"there is no context {name!r} (saved contexts: {known}); `liftbridge context save` creates "
                "one"
            )
            raise CommandError(text, ExitStatus.NOT_FOUND)
        return self.contexts[name]


def path(environ: Mapping[str, str]) -> Path | None:
    """Return the path of the file, or None if the user has no home directory, as in some containers."""
    base = environ.get("XDG_CONFIG_HOME", "")
    # The XDG specification requires a relative path to be ignored.
    try:
        directory = Path(base) if base.startswith("/") else Path.home() / ".config"
    except RuntimeError:
        return None
    return directory / "liftbridge" / "contexts.json"


def check_name(name: str) -> str:
    """Return `name` if it is a valid context name, or raise CommandError."""
    if not _NAME.fullmatch(name):
        text = f"{name!r} is not a valid context name: use at most 64 letters, digits, `.`, `_` and `-`"
        raise CommandError(text, ExitStatus.USAGE)
    return name


def load(file: Path | None) -> SavedConnectionContexts:
    """Read the context file. A missing or empty one has no contexts; an invalid one raises CommandError."""
    if file is None:
        return SavedConnectionContexts()
    try:
        with file.open("rb") as opened:
            return _parse_file(opened.read(_MAX_BYTES + 1))
    except FileNotFoundError:
        return SavedConnectionContexts()
    except OSError as error:
        if isinstance(error, PermissionError) and _belongs_to_another_user(file):
            return SavedConnectionContexts()
        raise CommandError(f"{file}: {error.strerror}; check its permissions", ExitStatus.USAGE) from error
    except (ValueError, RecursionError) as error:
        text = f"{file}: {error}; fix the file, or remove it and save the contexts again"
        raise CommandError(text, ExitStatus.USAGE) from error


def _belongs_to_another_user(file: Path) -> bool:
    """Return whether the file is in another user's home, as happens when a service inherits HOME."""
    directory = file.parents[1]
    if not os.access(directory, os.F_OK):  # the home directory itself is not accessible
        directory = file.parents[2]
    try:
        return directory.stat().st_uid != os.geteuid()
    except OSError:
        return True


def save(file: Path | None, contexts: SavedConnectionContexts) -> None:
    """Replace the context file atomically. Raises CommandError if it cannot be written."""
    if file is None:
        raise CommandError(
            "there is no home directory for the contexts; set XDG_CONFIG_HOME", ExitStatus.USAGE
        )
    document = {
        "current": contexts.current,
        "contexts": {
            name: {key: value for key, value in asdict(context).items() if value is not None}
            for name, context in sorted(contexts.contexts.items())
        },
    }
    from liftbridge.util.durable_files import replacing  # imported late, since few commands write

    try:
        file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with replacing(file) as opened:
            opened.write(json.dumps(document, indent=2).encode() + b"\n")
    except OSError as error:
        raise CommandError(f"{file}: {error.strerror}; the contexts are unchanged") from error


def _parse_file(raw: bytes) -> SavedConnectionContexts:
    """Parse the contents of a context file. Raises ValueError."""
    if len(raw) > _MAX_BYTES:
        raise ValueError(f"the file is larger than {_MAX_BYTES} bytes")
    if not (text := utf8_text(raw).strip()):
        return SavedConnectionContexts()
    document: Any = json.loads(text)
    entries = document.get("contexts") if isinstance(document, dict) else None
    if not isinstance(entries, dict) or document.keys() - {"current", "contexts"}:
        raise ValueError("the file must be a JSON object with only `current` and the object `contexts`")
    contexts = {name: _parse_context(name, entry) for name, entry in entries.items()}
    current = document.get("current")
    if current is not None and not (isinstance(current, str) and current in contexts):
        raise ValueError(f"`current` names {current!r}, which is not a saved context")
    return SavedConnectionContexts(current, contexts)


def _parse_context(name: str, entry: Any) -> ConnectionContext:
    if not _NAME.fullmatch(name) or not isinstance(entry, dict):
        raise ValueError(f"context {name!r} must have a name of letters and digits, and be an object")
    unknown = sorted(entry.keys() - {known.name for known in fields(ConnectionContext)})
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
            raise ValueError(f"context {name!r}: {value!r} is not a valid value for `{key}`")
    return ConnectionContext(servers=tuple(servers), **values)
