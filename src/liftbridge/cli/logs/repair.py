"""`liftbridge log repair`: gives up the damaged parts of the logs in a directory.

Without `--accept-loss` it only lists what would be lost. With it, the command holds the lock of the data
directory as a server does, so no server can start meanwhile. `log/accept_loss.py` does the work.

Exit status: 0 if no damage remains, 1 if there is damage and it was not changed, 2 if the command line is
wrong, a server runs, or a log could not be repaired.

Tests: tests/log/test_log_repair.py.
"""

from __future__ import annotations

import argparse
import fcntl
import json
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from liftbridge.broker.datadir.identity import LOCK_FILE
from liftbridge.cli.common.exits import CommandError
from liftbridge.cli.logs.dump import finding_as_text
from liftbridge.log import Damage, LogError
from liftbridge.log.accept_loss import Repaired, repair
from liftbridge.log.inspect import Finding, LogInspector
from liftbridge.log.segments import PlainBodies


def repair_all(options: argparse.Namespace, partitions: Sequence[Path]) -> int:
    """Repair logs, or tell what would be given up; returns the exit status. Raises CommandError, OSError."""
    left = False
    for partition in partitions:
        inspector = LogInspector(partition)
        damage = [item for item in inspector.items() if isinstance(item, Finding) and item.damage]
        if not damage:
            continue
        if not options.accept_loss:
            _tell_damage(partition, damage, options.json)
            left = True
            continue
        if inspector.stream_id is None or inspector.partition is None:
            raise CommandError(
                f"{partition}: no file tells whose log this is; restore one segment file from a copy"
            )
        with _locked(partition):
            try:
                done = repair(partition, inspector.stream_id, inspector.partition, PlainBodies())
            except LogError as error:
                raise CommandError(str(error)) from error
        _tell_repaired(partition, done, options.json)
    if left and not options.json:
        print("nothing was changed; --accept-loss gives up what is damaged, and keeps everything else")
    return int(left)


@contextmanager
def _locked(partition: Path) -> Iterator[None]:
    """Hold the lock of the data directory that the partition is in, where there is one."""
    lock = partition.absolute().parent.parent.parent / LOCK_FILE
    if not lock.exists():
        yield
        return
    descriptor = os.open(lock, os.O_RDWR | os.O_CLOEXEC)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise CommandError(f"a server runs on {lock.parent}; stop it, then repair") from error
        yield
    finally:
        os.close(descriptor)


def _tell_damage(partition: Path, damage: Sequence[Finding], as_json: bool) -> None:
    if as_json:
        texts = [finding_as_text(each, partition) for each in damage]
        print(json.dumps({"type": "damaged", "directory": str(partition), "damage": texts}))
        return
    print(f"{partition}: DAMAGED")
    for each in damage:
        print(f"  {finding_as_text(each, partition)}")


def _tell_repaired(partition: Path, repaired: Sequence[Repaired], as_json: bool) -> None:
    if as_json:
        document = {
            "type": "repaired",
            "directory": str(partition),
            "segments": [
                {
                    "file": str(each.path),
                    "damaged_file": str(each.kept),
                    "lost": [[damage.first_offset, damage.next_offset] for damage in each.damage],
                }
                for each in repaired
            ],
        }
        print(json.dumps(document))
        return
    print(f"{partition}: repaired")
    for each in repaired:
        print(f"  {each.path.name} was written anew; the damaged file is kept as {each.kept.name}")
        for damage in each.damage:
            print(f"    {_lost(damage)}: {damage.reason}")


def _lost(damage: Damage) -> str:
    if damage.next_offset == damage.first_offset:
        return "no message was lost"
    return f"the offsets {damage.first_offset} to {damage.next_offset - 1} are given up"
