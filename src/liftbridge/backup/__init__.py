"""Defines what a stream consists of, and how it is carried to another stream.

Backups, restores, `liftbridge stream copy` and mirrors all use this definition. A stream consists of:

    its description     subjects, partitions and the settings in effect     description.py
    its messages        with offsets, timestamps, keys, headers and ids     export.py, restore.py
    its state           cursors, work queues and erasures                   state.py, kinds.py
    its dead letters    the stream `<name>.dead`, itself a stream           description.py

To carry a new kind of state, add it to `State` in proto/backup.proto and to `KINDS` in `kinds.py`.

`export.py` turns streams into the blocks of proto/backup.proto, and `plan.py` and `restore.py` turn blocks
into streams. In between, blocks are kept in a file (`file_format.py`) or in object storage (`objects/`), or
are passed on directly (`copy.py`). A mirror runs inside the server (`broker/mirrors/`), where it reads the
same export again and again and follows the messages with a subscription.

This module imports none of the others, so that `liftbridge --help` stays fast.
"""

from __future__ import annotations

import re

_URL = re.compile(r"[A-Za-z][A-Za-z0-9+.-]*://")


def is_url(place: object) -> bool:
    """Whether a user has named object storage, and no file."""
    return isinstance(place, str) and _URL.match(place) is not None
