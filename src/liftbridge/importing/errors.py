"""The exception that an import raises."""

from __future__ import annotations


class DataImportError(Exception):
    """The data cannot be imported. The message names the cause, the location and the remedy."""
