"""What `liftbridge table` does about a value that does not fit its column: it fails, and names a flag."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

from liftbridge.cli.common.exits import CommandError

if TYPE_CHECKING:
    from liftbridge.client._tables.misfits import Misfit


class MisfitError(CommandError):
    def __init__(self, misfit: Misfit, text: str) -> None:
        super().__init__(text)
        self.misfit = misfit


class MisfitPolicy:
    """The `on_misfit` of the table."""

    def __init__(self, options: argparse.Namespace) -> None:
        self._options = options
        self._allowed: dict[str, Misfit] = {}

    def __call__(self, misfit: Misfit) -> None:
        from liftbridge.client._tables.misfits import NO_OBJECT  # `--help` does not import the client

        options = self._options
        if options.allow_nulls or (misfit.name == NO_OBJECT and "raw_value" in (options.column or ())):
            self._allowed[misfit.name] = misfit
            return
        problem, advice = self._explain(misfit)
        outcome = "the output is incomplete" if options.to == "-" else f"{options.to} was not written"
        raise MisfitError(
            misfit,
            f"{outcome}: the message at offset {misfit.offset} of partition {misfit.partition} {problem}. "
            f"{advice}, or accept the loss with --allow-nulls",
        )

    def notes(self) -> list[str]:
        """What the output lacks."""
        return [misfit.summary for misfit in self._allowed.values()]

    def _explain(self, misfit: Misfit) -> tuple[str, str]:
        from liftbridge.client._tables.misfits import NO_OBJECT, OTHER_FIELDS

        if misfit.name == NO_OBJECT:
            return "is no JSON object", "Use --value-as text, keep such values with --column raw_value"
        if misfit.name == OTHER_FIELDS:
            return "has a field whose name no column can have", "Name the fields with --schema"
        if misfit.source in ("field", "document"):
            problem = f"has a value that does not fit column {misfit.name!r}"
            if misfit.source == "document":
                return problem, "Use --value-as text, give a wider type with --schema"
            return problem, 'Give it a wider type with --schema, such as "float" or "json"'
        problem = f"has bytes in column {misfit.name!r} that are not UTF-8"
        if misfit.name in ("key", "value"):
            return problem, f"Use --{misfit.name}-as base64"
        return problem, "Write Parquet or Arrow, leave the column out with --column"
