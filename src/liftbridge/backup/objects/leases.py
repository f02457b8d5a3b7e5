"""Empty objects by which a backup or a restore tells others that it runs.

    leases/backup-<start in ns>-<random>     later backups do not begin
    leases/restore-<number>-<random>         `--keep` spares that backup

Its owner writes a lease again and again. One that was not written for some time has expired, so a process
that was killed blocks nobody for long. Only the clock of the storage measures that time.

Invariant: leases save work, and no backup depends on them. If they fail, the second backup loses at its
manifest, or the restore fails with the name of the missing object.

Tests: tests/cli/test_object_backups.py.
"""

from __future__ import annotations

import re
import secrets
import threading
from collections.abc import Mapping
from contextlib import suppress
from typing import Literal, NamedTuple

from liftbridge.backup.objects.store import Store, StoreError

FOLDER = "leases"
RENEW_SECONDS = 5.0
SECONDS = {"backup": 20.0, "restore": 600.0}
"""When leases expire. The next backup waits so long for a killed one. Nobody waits for a restore."""
_NAME = re.compile(rf"{FOLDER}/(backup|restore)-([0-9]+)-[0-9a-f]{{16}}")


class Seen(NamedTuple):
    """The lease of somebody else."""

    kind: str
    number: int
    written: float
    expired: bool


class Lease:
    """A lease of this process, from `take` to `release`."""

    def __init__(self, store: Store, kind: Literal["backup", "restore"], number: int) -> None:
        self.name = f"{FOLDER}/{kind}-{number:010}-{secrets.token_hex(8)}"
        self._store = store
        self._released = threading.Event()
        self._renewing = threading.Thread(target=self._renew, name="lease", daemon=True)

    def take(self) -> None:
        """Raises StoreError."""
        self._store.put(self.name, b"")
        self._renewing.start()

    def _renew(self) -> None:
        while not self._released.wait(RENEW_SECONDS):
            with suppress(StoreError):  # the work itself meets the same fault, and reports it
                self._store.put(self.name, b"")

    def release(self) -> None:
        self._released.set()
        if self._renewing.is_alive():
            self._renewing.join(1.0)  # a late renewal would bring the lease back
        if self._renewing.ident is not None:
            with suppress(StoreError):  # it expires
                self._store.delete([self.name], hasty=True)

    def others(self) -> Mapping[str, Seen]:
        """All other leases, by name. Raises StoreError."""
        listed = self._store.list(FOLDER)
        # This lease is among them, so the newest one is hardly older than the present.
        now = max((each.written for each in listed.values()), default=0.0)
        return {
            name: Seen(found[1], int(found[2]), each.written, now - each.written > SECONDS[found[1]])
            for name, each in listed.items()
            if name != self.name and (found := _NAME.fullmatch(name))
        }
