"""`liftbridge backup --keep`: deletes old backups, and all objects that no other backup needs.

Manifests are deleted first, so every listed backup still has its objects if pruning is interrupted.

A concurrent backup is safe without a lock. The objects that it uploads have a higher number than any
manifest, so they are not deleted, unless another backup has already finished first. The older objects that it
reuses are listed in the newest manifest, which is never deleted.

A restore takes its lease and then reads the manifest. Pruning deletes the manifest and then checks the leases
again. Either the restore finds no manifest, or its objects are kept.

Invariant: an object is deleted only if its name matches a pattern defined in `manifest.py` or `leases.py`.

Tests: tests/cli/transfer/test_object_backups.py.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

from liftbridge.backup.file_format import BackupFileError
from liftbridge.backup.objects.leases import ConcurrentBackupLease, StorageLease
from liftbridge.backup.objects.manifest import (
    DATA,
    BackupManifest,
    backup_of,
    manifest_name,
    numbers,
    summary,
)
from liftbridge.backup.objects.store import ObjectMissingError, ObjectStore


def prune(store: ObjectStore, lease: StorageLease, keep: int, note: Callable[[str], None]) -> list[int]:
    """Delete all but `keep` complete backups, and return the deleted numbers. Raises BackupError."""
    existing = numbers(store)
    try:
        kept = _newest(store, existing, keep)
        for number in sorted(_in_use(lease.others()).intersection(existing) - kept):
            note(f"backup {number} stays, because a restore reads it")
            kept.add(number)
        needed = {each.name for number in kept for each in BackupManifest.load(store, number).objects()}
    except ObjectMissingError:
        # A concurrent backup has pruned this manifest. That backup is newer, and may need objects that the
        # manifests we can still read do not list.
        note(f"another backup deletes old ones in {store}, so this one does not")
        return []
    deleted = [number for number in existing if number not in kept]
    store.delete(list(map(manifest_name, deleted)))
    leases = lease.others()
    if late := [number for number in _in_use(leases) - kept if number <= existing[-1]]:
        note(f"a restore still reads backup {min(late)}; a later backup with --keep deletes its objects")
        return deleted
    unused = [
        name
        for name in store.list(DATA)
        if name not in needed and (sender := backup_of(name)) is not None and sender <= existing[-1]
    ]
    store.delete(unused + [name for name, each in leases.items() if each.expired])
    return deleted


def _newest(store: ObjectStore, existing: Sequence[int], keep: int) -> set[int]:
    """Return the numbers of the backups to keep: the newest `keep`, plus the newest `keep` complete ones."""
    complete: list[int] = []
    for number in reversed(existing):
        # Skip a damaged manifest. If that backup is kept, `prune` reports the damage when it loads it.
        with suppress(BackupFileError):
            complete += [number] if summary(store, number).complete else []
        if len(complete) == keep:
            break
    return {*existing[-keep:], *complete}


def _in_use(leases: Mapping[str, ConcurrentBackupLease]) -> set[int]:
    return {each.number for each in leases.values() if each.kind == "restore" and not each.expired}
