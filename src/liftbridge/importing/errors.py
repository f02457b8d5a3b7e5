"""The error of an import."""

from __future__ import annotations


class ImportingError(Exception):
    """The data cannot be imported. The text has the reason, the place and the remedy."""
