"""Stores the format version of a data directory, so that releases too old to read it refuse to start.

The format version is the feature level that a server needs to open the directory. The first line of the file
`format` has that number. The second line names the earliest release that supports this version, so that an
older release can tell the operator which one to install.

Releases before 0.4.0 do not read that file. They do load the metadata snapshot with the highest index before
they open any log, and exit if its header has an unknown version. So from format version 5 on, the directory
also has a barrier: a snapshot header with the highest possible index. A server serves only at a higher
version, so the barrier exists before any log is written.

Invariant: the format version never decreases, and is on disk before anything that needs it.

The calls block. Tests: tests/broker/datadir/test_format_version.py.
"""

from __future__ import annotations

import struct
from contextlib import suppress
from functools import partial
from pathlib import Path

from liftbridge import __version__
from liftbridge.broker.datadir.reserve import write_with_reserve
from liftbridge.protocol.feature_levels import FeatureLevel, first_release_with
from liftbridge.util.durable_files import replace_file

FORMAT_FILE = "format"
BARRIER_INDEX = 10**20 - 1
BARRIER_FILE = f"metadata/snapshot-{BARRIER_INDEX}"
# The barrier file is a fake snapshot that makes old releases exit (see above). It is padded, because they
# would treat a file shorter than a snapshot header as damaged and skip it.
_BARRIER = struct.Struct("<8sI500x")


class NewerFormatError(Exception):
    """A newer release has written the data directory. The message names that release."""


def read_format_version(data_dir: Path) -> int:
    """Return the format version of a directory, or 0 if the file is missing or damaged.

    Raises NewerFormatError, and OSError.
    """
    path = data_dir / FORMAT_FILE
    try:
        number, *release = path.read_text(errors="replace").split()
        version = int(number)
    except (FileNotFoundError, ValueError):
        return 0
    if version > FeatureLevel.CURRENT:
        needed = f"liftbridge {release[0]}" if release else "the release that wrote it"
        raise NewerFormatError(
            f"data directory {data_dir} has format version {version} (see {path}), and liftbridge "
            f"{__version__} supports versions up to {FeatureLevel.CURRENT}. Nothing was changed; "
            f"start {needed} or a newer one"
        )
    return version


def store_format_version(data_dir: Path, version: int) -> None:
    """Store a format version durably, and repair its files if they are damaged. Raises OSError."""
    if version >= FeatureLevel.EXPLICIT_UPGRADE:
        _store(data_dir, BARRIER_FILE, _BARRIER.pack(b"LBSNAPSH", version))
    _store(data_dir, FORMAT_FILE, f"{version}\n{first_release_with(version)}\n".encode())


def _store(data_dir: Path, name: str, content: bytes) -> None:
    path = data_dir / name
    with suppress(FileNotFoundError):
        if path.read_bytes() == content:
            return
    write_with_reserve(data_dir, partial(replace_file, path, content))
