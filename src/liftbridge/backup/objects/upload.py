"""`liftbridge backup -o s3://...`: runs one backup, from taking its lease to the cleanup afterwards.

A backup takes the next number after the newest backup, sends its objects under that number, and then creates
the manifest. Of two backups with the same number, the storage lets only one create it.

Invariants:
- Earlier backups stay unchanged until a newer one exists, even if this one fails.
- A backup succeeds only if the bytes of the erased messages are gone from the objects (`redaction.py`).
- A failed run leaves its uploaded objects in place, so that the next attempt can reuse them.

Tests: tests/cli/transfer/test_object_backups.py.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Sequence
from typing import TypeVar

import trio

from liftbridge import client as lc
from liftbridge.backup.file_format import BackupFileError
from liftbridge.backup.objects import manifest as manifests
from liftbridge.backup.objects.erasures import BucketErasures
from liftbridge.backup.objects.incremental import IncrementalBackup, ObjectUploader
from liftbridge.backup.objects.leases import StorageLease
from liftbridge.backup.objects.manifest import DATA, BackupManifest, backup_of, manifest_name
from liftbridge.backup.objects.pruning import KeepPolicy, prune
from liftbridge.backup.objects.redaction import RedactionResult, redact
from liftbridge.backup.objects.store import ObjectExistsError, ObjectMissingError, ObjectStore, StorageAddress
from liftbridge.backup.reporting import BackupError, BackupFailureKind, BackupReporter
from liftbridge.proto import backup_pb2
from liftbridge.protocol.names import DEAD_LETTER_SUFFIX
from liftbridge.util.formatting import counted

LEASE_POLL_INTERVAL = 1.0

_T = TypeVar("_T")


async def _blocking(call: Callable[..., _T], *arguments: object) -> _T:
    return await trio.to_thread.run_sync(call, *arguments, abandon_on_cancel=True)


async def back_up(
    url: str,
    client: lc.Client,
    names: Sequence[str],
    reporter: BackupReporter,
    *,
    full: bool,
    keep: KeepPolicy | None,
    deletions: bool,
    plain_text: bool = False,
    access: bytes = b"",
) -> BackupAttempt:
    """Make a backup in object storage.

    Raises LiftbridgeError, or BackupError if the backup fails or is stored with some of its data missing.

    Arguments:
        full: whether to send everything, and not only what is new.
        keep: which backups to keep afterwards. None keeps all.
        deletions: whether a stream that is deleted meanwhile makes the backup incomplete.
        plain_text: whether encrypted streams may be stored as plain text, instead of being refused.
        access: the encoded tokens and grants of the cluster.
    """
    address = StorageAddress.of(url)
    if address.number is not None:
        raise BackupError(f"backups are numbered automatically; write -o {address}", BackupFailureKind.USAGE)
    store = ObjectStore(address)
    lease = StorageLease(store, "backup", time.time_ns())
    try:
        await _blocking(lease.take)
        await _wait_for_others(store, lease, reporter)
        upload = BackupAttempt(store, client, reporter, full=full)
        fault = await upload.make(names, deletions=deletions, plain_text=plain_text, access=access)
        upload.deleted = await _blocking(upload.clean_up, lease, keep)
        await _blocking(upload.remove_erased)
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(lease.release)
    if fault is not None:
        raise BackupError(f"{fault}; everything else is in {store}#{upload.summary.number}", fault.failure)
    return upload


async def _wait_for_others(store: ObjectStore, lease: StorageLease, reporter: BackupReporter) -> None:
    """Wait for the leases of earlier backups to end. Raises BackupError if one is still running."""
    first: dict[str, float] = {}
    while True:
        earlier = {
            name: each.written
            for name, each in (await _blocking(lease.others)).items()
            if each.kind == "backup" and not each.expired and name < lease.name
        }
        if not earlier:
            return
        if not first:
            reporter.note(
                f"another backup to {store} is running or was killed; waiting a few seconds to find out which"
            )
        if any(first.setdefault(name, written) != written for name, written in earlier.items()):
            raise BackupError(
                f"another backup to {store} is running; try again when it has ended", BackupFailureKind.EXISTS
            )
        await trio.sleep(LEASE_POLL_INTERVAL)


class BackupAttempt:
    """One attempt to create the next backup in object storage.

    Attributes:
        messages: the number of uploaded messages.
        missed: the number of messages that were removed or had expired before any backup read them.
        saved: the streams that were backed up completely.
        deleted: the numbers of the older backups that it has deleted.
        redacted: what it has done about the bytes of erased messages.
    """

    def __init__(
        self, store: ObjectStore, client: lc.Client, reporter: BackupReporter, *, full: bool
    ) -> None:
        self.summary = backup_pb2.Summary(run=secrets.token_hex(8))
        self.messages = 0
        self.missed = 0
        self.saved: list[str] = []
        self.store = store
        self.deleted: list[int] = []
        self.redacted = RedactionResult()
        self._erasures = BucketErasures(store)
        self._manifest = BackupManifest()
        self._client = client
        self._reporter = reporter
        self._full = full
        self._left: list[str] = []
        """Objects that interrupted attempts have left."""

    async def make(
        self, names: Sequence[str], *, deletions: bool, plain_text: bool, access: bytes
    ) -> BackupError | None:
        """Upload the objects and the manifest. Return the error that describes any gaps, or None."""
        store = self.store
        summary = self.summary
        base = await _blocking(self._base)
        await self._check_base(base, names)
        self._erasures = await _blocking(BucketErasures.load, store, self._reporter.note, base)
        listed = await _blocking(store.list, DATA)
        lost = sum(each.name not in listed for each in base.objects())
        if lost:
            self._reporter.note(
                f"{store} has lost {counted(lost, 'object')} of backup {base.summary.number}; this backup "
                "uploads the messages again if the streams still have them. Check the lifecycle rules of "
                "the bucket"
            )
        async with trio.open_nursery() as tasks:
            uploads = ObjectUploader(store, summary.number, listed, tasks)
            backup = IncrementalBackup(
                self._client,
                names,
                base,
                {} if self._full else listed,
                uploads,
                self._reporter,
                plain_text=plain_text,
                access=access,
            )
            await backup.run()
        fault = backup.fault(deletions=deletions)
        self.messages = uploads.messages
        self.missed = backup.missed.total() + backup.expired.total()
        self._manifest = backup.manifest
        self.saved = backup.saved
        self._summarize(backup.manifest, complete=fault is None)
        await _blocking(self._erasures.record_in, backup.manifest)
        await _blocking(self._commit, backup.manifest)
        # Interrupted attempts may have left objects under this backup's number or the previous one. Both
        # numbers now have a manifest, so any such object that neither manifest lists is garbage.
        referenced = {each.name for manifest in (base, backup.manifest) for each in manifest.objects()}
        decided = base.summary.number, summary.number
        self._left = [name for name in listed if backup_of(name) in decided and name not in referenced]
        return fault

    def _base(self) -> BackupManifest:
        """Choose this backup's number, and return the manifest of the previous backup."""
        newest = max(manifests.numbers(self.store), default=0)
        self.summary.number = newest + 1
        try:
            base = BackupManifest.load(self.store, newest) if newest else BackupManifest()
        except ObjectMissingError:
            raise self._overtaken() from None
        except BackupFileError as error:
            if not self._full:
                raise BackupError(
                    f"the previous backup is unreadable: {error}. --full makes a backup that does not need it"
                ) from None
            base = BackupManifest()
        self.summary.parent_run = base.summary.run
        return base

    async def _check_base(self, base: BackupManifest, names: Sequence[str]) -> None:
        if not base.summary.number:
            return
        where = f"{self.store}#{base.summary.number}"
        # If the cluster was lost and recreated empty, scheduled backups with `--keep` would otherwise replace
        # the good backups with empty ones.
        if base.summary.cluster_id != (await self._client.cluster.status()).cluster_id and not self._full:
            raise BackupError(
                f"{where} is a backup of another cluster; choose another path, or give --full once to keep "
                "using this one",
                BackupFailureKind.EXISTS,
            )
        covered = {*names, *(name + DEAD_LETTER_SUFFIX for name in names)}
        left_out = sorted((base.streams.keys() - covered) & (await self._client.metadata()).streams.keys())
        if left_out:
            self._reporter.note(
                f"{where} has stream {left_out[0]}, and this backup does not. Restores take the newest "
                "backup, and --keep counts all: give each choice of streams a path of its own"
            )

    def _summarize(self, manifest: BackupManifest, *, complete: bool) -> None:
        summary = manifest.summary = self.summary
        summary.created = manifest.header.created
        summary.cluster_id = manifest.header.cluster_id
        summary.complete = complete
        summary.streams = len(self.saved)
        for partition in manifest.all_partitions():
            for each in partition.objects:
                summary.messages += min(each.messages, each.last_offset + 1 - partition.first_offset)
                summary.bytes += each.bytes
                summary.new_bytes += each.bytes if backup_of(each.name) == summary.number else 0

    def _commit(self, manifest: BackupManifest) -> None:
        """Create the manifest. Raises BackupError if another backup was faster."""
        store = self.store
        number = self.summary.number
        if max(manifests.numbers(store), default=0) >= number:
            raise self._overtaken()
        try:
            store.put(manifest_name(number), manifest.encoded(), new=True)
        except ObjectExistsError:
            # obstore retries a request whose response was lost, so the existing manifest may be our own.
            if manifests.summary(store, number).run != self.summary.run:
                raise self._overtaken() from None
        if max(manifests.numbers(store), default=0) > number and not self._has_successor():
            # Other backups overtook ours: one took our number, and a later one pruned it with `--keep`, which
            # made the number free again. That pruning also deleted our objects, so withdraw our manifest.
            store.delete([manifest_name(number)])
            raise self._overtaken()

    def _has_successor(self) -> bool:
        try:
            return manifests.summary(self.store, self.summary.number + 1).parent_run == self.summary.run
        except ObjectMissingError:
            return False

    def _overtaken(self) -> BackupError:
        text = f"another backup to {self.store} finished first, so this one is discarded; run it again"
        return BackupError(text, BackupFailureKind.EXISTS)

    def clean_up(self, lease: StorageLease, keep: KeepPolicy | None) -> list[int]:
        """Delete leftovers of interrupted attempts, and old backups. Return the deleted backups' numbers."""
        store = self.store
        number = self.summary.number
        try:
            if keep is not None:
                return prune(store, lease, keep, self._reporter.note)
            store.delete(self._left + [name for name, each in lease.others().items() if each.expired])
        except BackupError as error:
            if keep is not None:
                text = f"{store}#{number} was created, but --keep has failed: {error}"
                raise BackupError(text, error.failure) from None
            self._reporter.note(f"the leftovers of earlier backups could not be deleted: {error}")
        return []

    def remove_erased(self) -> None:
        """Remove the bytes of erased messages from the objects of all backups. Raises BackupError."""
        store = self.store
        try:
            self.redacted = redact(store, self._erasures, self._manifest)
        except BackupError as error:
            raise BackupError(
                f"{store}#{self.summary.number} was created, but older objects may still have erased "
                f"messages: {error}. The next backup removes them",
                error.failure,
            ) from None
        if self.redacted.in_versions is not False:
            premise = (
                f"the bucket of {store} is versioned, so"
                if self.redacted.in_versions
                else f"if the bucket of {store} is versioned,"
            )
            self._reporter.note(
                f"{premise} noncurrent versions of its objects keep the erased messages; delete those "
                "versions, or add a lifecycle rule that does"
            )
