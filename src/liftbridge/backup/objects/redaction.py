"""Removes the bytes of erased messages from the objects in a bucket, after each backup.

An object that has an erased message (`erasures.py`) is replaced, under its name, by one without it. Readers
leave that message out anyway, so they get the same result from either object. No manifest changes, and a
restore can therefore run at the same time.

The object `redacted` lists the erasures that have been carried out. Only further ones cause any download:
an offset that of the objects around it, and a key that of all objects that may have it.

Invariants:
- Every backup is restorable at every moment, because one request replaces an object.
- `redacted` is written last, so the next backup completes a run that was interrupted or has failed.
- A message is removed only if it is erased for every backup that needs its object.

Tests: tests/cli/transfer/test_bucket_redaction.py.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from liftbridge.backup.file_format import BackupFileError
from liftbridge.backup.objects.erasures import BucketErasures, ErasedMessageFilter
from liftbridge.backup.objects.manifest import (
    DATA,
    REDACTED,
    BackupManifest,
    backup_of,
    decode_redacted,
    encode_redacted,
    encode_remaining,
    numbers,
    read_messages,
)
from liftbridge.backup.objects.prefetch import started
from liftbridge.backup.objects.store import (
    MAX_CONCURRENT_REQUESTS,
    ListedObject,
    ObjectMissingError,
    ObjectStore,
)
from liftbridge.backup.reporting import BackupError
from liftbridge.proto import api_pb2, backup_pb2

_PREFETCHED_MANIFESTS = 3
_CONCURRENT_BYTES = 16 << 20
# Manifests do not say how large an object is once decompressed, so small ones count with a share of this.
_MAX_EXPANSION = 8


class RedactionResult(NamedTuple):
    """What a backup has done about new erasures.

    Attributes:
        objects: the number of objects that were replaced.
        in_versions: whether the bucket keeps former versions of objects, which may have erased messages.
            None if the storage does not tell.
    """

    objects: int = 0
    in_versions: bool | None = False


class _Suspect(NamedTuple):
    """An object that may have erased messages. It has no filter if no readable manifest names it."""

    name: str
    size: int
    erased: ErasedMessageFilter | None


def redact(store: ObjectStore, erasures: BucketErasures, newest: BackupManifest) -> RedactionResult:
    """Remove what the newest backup lists as erased, which `erasures` has recorded. Raises BackupError."""
    if not erasures.has_any:
        return RedactionResult()
    new = erasures.except_for(_redacted(store))
    if not new.has_any:
        return RedactionResult()

    damaged = list[str]()

    def replace(suspect: _Suspect) -> bool:
        try:
            return _replace(store, suspect, erasures)
        except ObjectMissingError:
            return False
        except BackupFileError:
            damaged.append(suspect.name)  # the other objects must not wait for the operator
            return False

    suspects = _suspects(store, erasures, new, newest)
    replaced = started(
        replace, suspects, MAX_CONCURRENT_REQUESTS, lambda each: _MAX_EXPANSION * each.size, _CONCURRENT_BYTES
    )
    count = sum(result.result() for _, result in replaced)
    if damaged:
        raise BackupError(f"{store}/{min(damaged)} is damaged and cannot be searched, so delete it")
    is_versioned = store.put(REDACTED, encode_redacted(newest.erased))
    # The versions also keep objects that `--keep` has deleted, so they matter even if none was replaced.
    return RedactionResult(count, (count > 0 or newest.summary.number > 1) and is_versioned)


def _redacted(store: ObjectStore) -> list[backup_pb2.ErasedInStream]:
    try:
        return decode_redacted(store, store.get(REDACTED))
    except (ObjectMissingError, BackupFileError):
        return []  # all erasures are carried out again, which does no harm


def _suspects(
    store: ObjectStore, erasures: BucketErasures, new: BucketErasures, newest: BackupManifest
) -> Iterator[_Suspect]:
    """Yield the objects that the `new` erasures may concern."""
    # The newest backup has read its own objects after these erasures.
    uploaded = {each.name for each in newest.objects() if backup_of(each.name) == newest.summary.number}
    left = {
        name: each
        for name, each in store.list(DATA).items()
        if name not in uploaded and backup_of(name) is not None
    }
    # After a truncation, an older backup hides more of an object than a newer one, so the newest decides.
    for manifest in _manifests(store, newest, left):
        for partition in manifest.all_partitions():
            objects = [each for each in partition.objects if left.pop(each.name, None) is not None]
            description = manifest.streams[partition.stream]
            if objects and (
                concerned := list(filter(new.filter(description, partition).may_concern, objects))
            ):
                erased = erasures.filter(description, partition)
                yield from (_Suspect(each.name, each.bytes, erased) for each in concerned)
    yield from (_Suspect(name, each.size, None) for name, each in left.items())


def _manifests(
    store: ObjectStore, newest: BackupManifest, left: Mapping[str, ListedObject]
) -> Iterator[BackupManifest]:
    """Yield the readable manifests from the newest back, until the caller has emptied `left`."""
    yield newest
    older = (each for each in reversed(numbers(store)) if each < newest.summary.number and left)
    for _, loaded in started(lambda each: BackupManifest.load(store, each), older, _PREFETCHED_MANIFESTS):
        if not isinstance(loaded.exception(), ObjectMissingError | BackupFileError):
            yield loaded.result()


def _replace(store: ObjectStore, suspect: _Suspect, erasures: BucketErasures) -> bool:
    """Replace an object if it has erased messages, and return whether it had."""
    blocks, checksum = read_messages(store, suspect.name, store.get(suspect.name))
    before = sum(len(block.messages.messages) for block in blocks)
    erased = suspect.erased
    for content in (block.messages for block in blocks):
        erased = erased or erasures.filter_of_upload(backup_of(suspect.name) or 0, content)
        parse = api_pb2.Message.FromString
        content.messages[:] = [raw for raw in content.messages if not erased.is_erased(parse(raw))]
    if sum(len(block.messages.messages) for block in blocks) == before:
        return False
    store.put(suspect.name, encode_remaining(blocks, checksum))
    return True
