"""Backs up, restores and copies streams. `stream_state` defines what a stream consists of.

`export.py` turns streams into the blocks of proto/backup.proto, and `plan.py` and `restore.py` turn blocks
into streams. In between, blocks are kept in a file (`file_format.py`) or in object storage (`objects/`), or
are passed on directly (`copy.py`). `read_ahead.py` lets an export read partitions concurrently, and
`pipeline.py` lets the requests of a restore overlap.

This module imports none of the others, so that `liftbridge --help` stays fast.
"""

from __future__ import annotations

import re

_URL = re.compile(r"[A-Za-z][A-Za-z0-9+.-]*://")


def is_url(place: object) -> bool:
    """Return whether a backup location names object storage rather than a file."""
    return isinstance(place, str) and _URL.match(place) is not None
