"""`backup --keep` and `--keep-for`: deletes old backups, and all objects that no other backup needs.

Manifests are deleted first, so every listed backup still has its objects if pruning is interrupted.

A concurrent backup is safe without a lock. The objects that it uploads have a higher number than any
manifest, so they are not deleted, unless another backup has already finished first. The older objects that it
reuses are listed in the newest manifest, which is never deleted.

A restore takes a lease on its oldest backup, which also protects the later ones, and then reads the
manifests. Pruning deletes manifests and then checks the leases again. Either the restore finds no manifest,
or its objects are kept.

Invariants:
- An object is deleted only if its name matches a pattern defined in `manifest.py` or `leases.py`.
- Ages are measured by the storage's clock alone, so a wrong clock on this machine deletes nothing.

Tests: tests/cli/transfer/test_object_backups.py.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta

from liftbridge.backup.file_format import BackupFileError
from liftbridge.backup.objects.leases import ConcurrentBackupLease, StorageLease
from liftbridge.backup.objects.manifest import (
    DATA,
    BackupManifest,
    backup_of,
    manifest_name,
    summary,
    write_times,
)
from liftbridge.backup.objects.prefetch import PREFETCHED_SUMMARIES, prefetched
from liftbridge.backup.objects.store import ObjectMissingError, ObjectStore


@dataclass(frozen=True)
class KeepPolicy:
    """Keep the newest `count` backups, the newest `count` complete ones, and all that are within `age`."""

    count: int
    age: timedelta | None = None


def prune(
    store: ObjectStore, lease: StorageLease, keep: KeepPolicy, note: Callable[[str], None]
) -> list[int]:
    """Delete the backups that `keep` does not keep, and return their numbers. Raises BackupError."""
    written = write_times(store)
    existing = sorted(written)
    try:
        kept = _newest(store, existing, keep.count)
        if keep.age is not None:
            oldest = written[existing[-1]] - keep.age.total_seconds()
            kept.update(number for number in existing if written[number] >= oldest)
        for leased in sorted(_in_use(lease.others())):
            if spared := {number for number in existing if number >= leased} - kept:
                note(f"backup {min(spared)} stays, because a restore reads it")
                kept |= spared
        is_needed = _needed_by(store, sorted(kept))
    except ObjectMissingError:
        # A concurrent backup has pruned this manifest. That backup is newer, and may need objects that the
        # manifests we can still read do not list.
        note(f"another backup deletes old ones in {store}, so this one does not")
        return []
    deleted = [number for number in existing if number not in kept]
    store.delete(list(map(manifest_name, deleted)))
    leases = lease.others()
    if late := [number for number in _in_use(leases) if not kept.issuperset(range(number, existing[-1]))]:
        note(f"a restore still reads backup {min(late)}; a later backup with --keep deletes its objects")
        return deleted
    unused = [
        name
        for name in store.list(DATA)
        if (sender := backup_of(name)) is not None and sender <= existing[-1] and not is_needed(name)
    ]
    store.delete(unused + [name for name, each in leases.items() if each.expired])
    return deleted


def _needed_by(store: ObjectStore, kept: Sequence[int]) -> Callable[[str], bool]:
    """Return a function that tells whether one of the kept backups may need an object.

    A manifest names only its own objects and those of its parent. If the parent is kept too, it is therefore
    enough to keep all objects with its number, and a year of manifests need not be loaded. The newest two are
    loaded anyway, to find what interrupted attempts have left.
    """
    names = set[str]()
    senders = set[int]()
    parent_run = None
    for each in prefetched(lambda number: summary(store, number), kept, PREFETCHED_SUMMARIES):
        if each.parent_run == parent_run and each.number not in kept[-2:]:
            senders.add(each.number)
        else:
            names.update(stored.name for stored in BackupManifest.load(store, each.number).objects())
        parent_run = each.run
    return lambda name: name in names or backup_of(name) in senders


def _newest(store: ObjectStore, existing: Sequence[int], count: int) -> set[int]:
    """Return the numbers of the newest `count` backups, and of the newest `count` complete ones."""
    complete: list[int] = []
    for number in reversed(existing):
        # Skip a damaged manifest. If that backup is kept, `_needed_by` reports the damage.
        with suppress(BackupFileError):
            complete += [number] if summary(store, number).complete else []
        if len(complete) == count:
            break
    return {*existing[-count:], *complete}


def _in_use(leases: Mapping[str, ConcurrentBackupLease]) -> set[int]:
    return {each.number for each in leases.values() if each.kind == "restore" and not each.expired}
