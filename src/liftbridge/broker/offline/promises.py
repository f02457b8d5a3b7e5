"""Tells commands what the logs of any data directory must contain, according to its manifest.

A server may be running on the directory. The calls block, and change nothing.
"""

from __future__ import annotations

from contextlib import suppress
from functools import lru_cache
from pathlib import Path

from liftbridge.broker.datadir.manifest import OLD_INVENTORY_FILE, load_manifest
from liftbridge.log.files import log_directory, log_key
from liftbridge.log.manifest import MANIFEST_FILE, Manifest, ManifestEntry


def promise_of(directory: Path) -> ManifestEntry | None:
    """Return the entry of the log in a directory, or None if it has none."""
    directory = directory.absolute()
    key = log_key(directory)
    return None if key is None else _current_manifest(directory.parent.parent.parent).get(key)


def promised_logs(data_dir: Path) -> list[Path]:
    """Return the directories of all logs in the manifest, whether they exist or not."""
    return [log_directory(data_dir, key) for key in _current_manifest(data_dir).logs()]


def newest_timestamp(data_dir: Path) -> int:
    """Return the time of the newest message that the manifest knows of in any log, or 0."""
    manifest = _current_manifest(data_dir)
    return max([0, *(manifest.promise_of(key).timestamp for key in manifest.logs())])


def _current_manifest(data_dir: Path) -> Manifest:
    """Return the manifest, which is read again only if a file has changed."""
    versions = []
    for name in (MANIFEST_FILE, OLD_INVENTORY_FILE):
        with suppress(OSError):
            status = (data_dir / name).stat()
            versions.append((status.st_ino, status.st_mtime_ns, status.st_size))
    return _cached_manifest(data_dir, tuple(versions))


@lru_cache(maxsize=1)
def _cached_manifest(data_dir: Path, versions: object) -> Manifest:
    return load_manifest(data_dir)
