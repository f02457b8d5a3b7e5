"""Leases: empty objects with which a running backup or restore announces itself to other processes.

    leases/backup-<start in ns>-<random>     keeps later backups from starting
    leases/restore-<number>-<random>         keeps `backup --keep` from deleting backups from <number> on

The owner renews a lease by rewriting it periodically. A lease that is not renewed expires, so a killed
process blocks others only briefly. Expiry is measured by the storage's clock alone.

Invariant: leases only avoid wasted work; correctness does not depend on them. If a lease is lost, the slower
of two concurrent backups fails when it creates its manifest, and a restore whose backup was deleted fails
with the name of the missing object.

Tests: tests/cli/transfer/test_object_backups.py.
"""

from __future__ import annotations

import re
import secrets
import threading
from collections.abc import Mapping
from contextlib import suppress
from typing import Literal, NamedTuple

from liftbridge.backup.objects.store import ObjectStore, ObjectStoreError

FOLDER = "leases"
RENEW_SECONDS = 5.0
LEASE_SECONDS = {"backup": 20.0, "restore": 600.0}
"""The lifetime of each kind of lease. If a backup is killed, the next one waits until its lease expires."""
_NAME = re.compile(rf"{FOLDER}/(backup|restore)-([0-9]+)-[0-9a-f]{{16}}")


class ConcurrentBackupLease(NamedTuple):
    """A lease that another process holds."""

    kind: str
    number: int
    written: float
    expired: bool


class StorageLease:
    """A lease of this process, from `take` to `release`."""

    def __init__(self, store: ObjectStore, kind: Literal["backup", "restore"], number: int) -> None:
        self.name = f"{FOLDER}/{kind}-{number:010}-{secrets.token_hex(8)}"
        self._store = store
        self._released = threading.Event()
        self._renewing = threading.Thread(target=self._renew, name="lease", daemon=True)

    def take(self) -> None:
        """Write the lease, and start renewing it in a thread. Raises ObjectStoreError."""
        self._store.put(self.name, b"")
        self._renewing.start()

    def _renew(self) -> None:
        while not self._released.wait(RENEW_SECONDS):
            with suppress(ObjectStoreError):  # the backup or restore hits the same error, and reports it
                self._store.put(self.name, b"")

    def release(self) -> None:
        self._released.set()
        if self._renewing.is_alive():
            # Wait for a renewal in progress, which would recreate the lease after its deletion.
            self._renewing.join(1.0)
        if self._renewing.ident is not None:
            with suppress(ObjectStoreError):  # an undeleted lease expires by itself
                self._store.delete([self.name], hasty=True)

    def others(self) -> Mapping[str, ConcurrentBackupLease]:
        """Return all other leases by name. Raises ObjectStoreError."""
        listed = self._store.list(FOLDER)
        # Our own lease was just renewed, so the newest write time approximates the storage's clock.
        now = max((each.written for each in listed.values()), default=0.0)
        return {
            name: ConcurrentBackupLease(
                found[1], int(found[2]), each.written, now - each.written > LEASE_SECONDS[found[1]]
            )
            for name, each in listed.items()
            if name != self.name and (found := _NAME.fullmatch(name))
        }
