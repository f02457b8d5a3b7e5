"""`liftbridge log repair`: discards the damaged parts of the logs in a directory.

Without `--accept-loss`, the command only lists what would be lost, after it has completed what loses
nothing: a replay of the write-ahead log, and the shift of a segment.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Sequence
from pathlib import Path

from liftbridge.broker.offline.directory import Obstacle, OfflineDirectory
from liftbridge.broker.offline.promises import promise_of
from liftbridge.broker.offline.repair import repair_partition
from liftbridge.cli.common.output import note
from liftbridge.cli.logs.dump import finding_as_text
from liftbridge.log import DamagedLogRange
from liftbridge.log.accept_loss import RepairedSegment
from liftbridge.log.inspect import InspectionFinding, LogInspector

_OTHER_REPLICAS = (
    "when this server runs again, it copies the lost messages from any running replica that has them. The "
    "cluster gives up the rest on all replicas, so first start those that may have them"
)


def repair_all(options: argparse.Namespace, directory: OfflineDirectory, partitions: Sequence[Path]) -> int:
    """Repair the logs or list their damage, and return the exit status.

    Raises CommandError, OfflineDirectoryError and OSError.
    """
    left = is_pending = False
    if directory.write_ahead.damage and not options.accept_loss:
        note("; ".join(directory.describe(Obstacle.LOST)))
        return 1
    if directory.is_unfinished:
        with directory.locked():
            _note_completed(directory)
    for partition in partitions:
        inspector = LogInspector(partition, promised=promise_of(partition))
        damage = [item for item in inspector.items() if isinstance(item, InspectionFinding) and item.damage]
        if damage and options.accept_loss:
            repaired = repair_partition(directory, partition, inspector)
            _print_repaired(partition, repaired, options.json)
            is_pending |= not all(each.is_rewritten for each in repaired)
        elif damage:
            _print_damage(partition, damage, options.json)
            left = True
    if left and not options.json:
        print("nothing was changed; --accept-loss discards the damaged messages and keeps all others")
    if is_pending:
        sys.stdout.flush()
        note(_OTHER_REPLICAS)
    return int(left)


def _note_completed(directory: OfflineDirectory) -> None:
    if directory.write_ahead.damage:
        note("the write-ahead log is given up; any log of this server may lack its last messages")
    elif directory.write_ahead.needs_replay:
        note("the write-ahead log has been replayed into the logs")
    for log in directory.shifting:
        note(f"the first segment of {log} has been shortened, as retention had begun to do")


def _print_damage(partition: Path, damage: Sequence[InspectionFinding], as_json: bool) -> None:
    if as_json:
        texts = [finding_as_text(each, partition) for each in damage]
        print(json.dumps({"type": "damaged", "directory": str(partition), "damage": texts}))
        return
    print(f"{partition}: DAMAGED")
    for each in damage:
        print(f"  {finding_as_text(each, partition)}")


def _print_repaired(partition: Path, repaired: Sequence[RepairedSegment], as_json: bool) -> None:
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
        done = "was rewritten" if each.is_rewritten else "will be rewritten by the server"
        print(f"  {each.path.name} {done}; the damaged file is kept as {each.kept.name}")
        for damage in each.damage:
            print(f"    {_lost(damage)}: {damage.reason}")


def _lost(damage: DamagedLogRange) -> str:
    if damage.next_offset == damage.first_offset:
        return "no message was lost"
    return f"the offsets {damage.first_offset} to {damage.next_offset - 1} are given up"
