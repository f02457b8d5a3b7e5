"""`liftbridge log repair`: discards the damaged parts of the logs in a directory.

Without `--accept-loss`, the command only lists what would be lost.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Sequence
from pathlib import Path

from liftbridge.admin.logs.files import repair_partition
from liftbridge.cli.logs.dump import finding_as_text
from liftbridge.log import DamagedLogRange
from liftbridge.log.accept_loss import RepairedSegment
from liftbridge.log.inspect import InspectionFinding, LogInspector


def repair_all(options: argparse.Namespace, partitions: Sequence[Path]) -> int:
    """Repair the logs or list their damage, and return the exit status. Raises CommandError or OSError."""
    left = False
    for partition in partitions:
        inspector = LogInspector(partition)
        damage = [item for item in inspector.items() if isinstance(item, InspectionFinding) and item.damage]
        if not damage:
            continue
        if not options.accept_loss:
            _print_damage(partition, damage, options.json)
            left = True
            continue
        _print_repaired(partition, repair_partition(partition, inspector), options.json)
    if left and not options.json:
        print("nothing was changed; --accept-loss discards the damaged messages and keeps all others")
    return int(left)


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
        print(f"  {each.path.name} was rewritten; the damaged file is kept as {each.kept.name}")
        for damage in each.damage:
            print(f"    {_lost(damage)}: {damage.reason}")


def _lost(damage: DamagedLogRange) -> str:
    if damage.next_offset == damage.first_offset:
        return "no message was lost"
    return f"the offsets {damage.first_offset} to {damage.next_offset - 1} are given up"
