"""Handles values that do not fit their column's type when a table is written to a file."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from liftbridge.admin.errors import CommandError

if TYPE_CHECKING:
    from liftbridge.client.arrow.misfits import ColumnTypeMismatch


class TypeMismatchError(CommandError):
    """A value does not fit the type of its column."""

    def __init__(self, misfit: ColumnTypeMismatch, text: str) -> None:
        super().__init__(text)
        self.misfit = misfit


class TypeMismatchPolicy:
    """The `on_misfit` callback of a table, called for a value that does not fit its column's type.

    Unless nulls are allowed, it raises an error that suggests which flags to use.
    """

    def __init__(self, path: str, allow_nulls: bool, columns: Sequence[str]) -> None:
        self._path = path
        self._allow_nulls = allow_nulls
        self._columns = columns
        self._allowed: dict[str, ColumnTypeMismatch] = {}

    def __call__(self, misfit: ColumnTypeMismatch) -> None:
        # Imported late, since --help does not need it.
        from liftbridge.client.arrow.misfits import is_kept_raw

        if self._allow_nulls or is_kept_raw(misfit, self._columns):
            self._allowed[misfit.name] = misfit
            return
        problem, advice = self._explain(misfit)
        outcome = "the output is incomplete" if self._path == "-" else f"{self._path} was not written"
        raise TypeMismatchError(
            misfit,
            f"{outcome}: the message at offset {misfit.offset} of partition {misfit.partition} {problem}. "
            f"{advice}, or accept the loss with --allow-nulls",
        )

    def notes(self) -> list[str]:
        """Return a summary of the values that were written as null or omitted."""
        return [misfit.summary for misfit in self._allowed.values()]

    def _explain(self, misfit: ColumnTypeMismatch) -> tuple[str, str]:
        from liftbridge.client.arrow.misfits import NO_OBJECT, OTHER_FIELDS

        if misfit.name == NO_OBJECT:
            return "is not a JSON object", "Use --value-as text, keep such values with --column raw_value"
        if misfit.name == OTHER_FIELDS:
            return "has a field whose name is not a valid column name", "Name the fields with --schema"
        if misfit.source in ("field", "document"):
            problem = f"has a value that does not fit column {misfit.name!r}"
            if misfit.source == "document":
                return problem, "Use --value-as text, give a wider type with --schema"
            return problem, 'Give it a wider type with --schema, such as "float" or "json"'
        problem = f"has bytes in column {misfit.name!r} that are not UTF-8"
        if misfit.name in ("key", "value"):
            return problem, f"Use --{misfit.name}-as base64"
        return problem, "Write Parquet or Arrow, leave the column out with --column"
