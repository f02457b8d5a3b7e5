"""Lazy stand-ins for Trio, anyio and the client, which import the real module on first attribute access.

These imports take four fifths of the run time of a short command, and `--help` and shell completion need none
of them. `lc.Client` in an annotation and `trio.sleep()` in a function work as with a normal import.

Invariant: a module that a command's parser imports must not use these names at import time, for example in a
base class, a constant or an evaluated type alias. tests/cli/test_cli_startup.py checks this for
every command.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import anyio
    import trio

    from liftbridge import client as lc
    from liftbridge.proto import api_pb2, backup_pb2
else:

    class _LazyModule:
        """A proxy that imports a module when one of its attributes is first accessed."""

        def __init__(self, name: str) -> None:
            self._name = name

        def __getattr__(self, attribute: str) -> Any:
            found = getattr(importlib.import_module(self._name), attribute)
            setattr(self, attribute, found)
            return found

    anyio, lc, trio = map(_LazyModule, ("anyio", "liftbridge.client", "trio"))
    api_pb2, backup_pb2 = map(_LazyModule, ("liftbridge.proto.api_pb2", "liftbridge.proto.backup_pb2"))

__all__ = ["anyio", "api_pb2", "backup_pb2", "lc", "trio"]
