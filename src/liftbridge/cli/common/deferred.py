"""Trio, anyio and the client, which are imported when a command first uses them.

They take four fifths of the time of a short command, and `--help` and the completion of a shell need none of
them.
`from liftbridge.cli.common.deferred import lc, trio` costs nothing. Afterwards `lc.Client` in an annotation
and `trio.sleep()` in a function work as if the modules had been imported.

Invariant: what runs when a module of this package is imported uses none of these names: no base class, no
constant, no type alias that is evaluated. tests/cli/test_cli_startup.py checks it for every command.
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

    class _Deferred:
        """Stands for a module until somebody wants something of it."""

        def __init__(self, name: str) -> None:
            self._name = name

        def __getattr__(self, attribute: str) -> Any:
            found = getattr(importlib.import_module(self._name), attribute)
            setattr(self, attribute, found)
            return found

    anyio, lc, trio = map(_Deferred, ("anyio", "liftbridge.client", "trio"))
    api_pb2, backup_pb2 = map(_Deferred, ("liftbridge.proto.api_pb2", "liftbridge.proto.backup_pb2"))

__all__ = ["anyio", "api_pb2", "backup_pb2", "lc", "trio"]
