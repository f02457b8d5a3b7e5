"""`liftbridge log repair`: discards the damaged parts of the logs in a directory.

Without `--accept-loss`, the command only lists what would be lost.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Sequence
from pathlib import Path

from liftbridge.admin.logs.files import repair_partition
from liftbridge.cli.common.output import note
from liftbridge.cli.logs.dump import finding_as_text
from liftbridge.log import DamagedLogRange
from liftbridge.log.accept_loss import RepairedSegment
from liftbridge.log.inspect import InspectionFinding, LogInspector

_OTHER_REPLICAS = (
    "another replica may still have the damaged messages, and may discard them when it follows the repaired "
    "log; to save them, run `liftbridge log restore` on its files before both servers run again"
)


def repair_all(options: argparse.Namespace, partitions: Sequence[Path]) -> int:
    """Repair the logs or list their damage, and return the exit status. Raises CommandError or OSError."""
    left = discards = False
    for partition in partitions:
        inspector = LogInspector(partition)
        damage = [item for item in inspector.items() if isinstance(item, InspectionFinding) and item.damage]
        # The end of an incomplete log is gone without a trace, so only the cluster can give it up.
        if any(each.kind != "incomplete" for each in damage):
            discards = True
            if options.accept_loss:
                _print_repaired(partition, repair_partition(partition, inspector), options.json)
                damage = [each for each in damage if each.kind == "incomplete"]
        if damage:
            _print_damage(partition, damage, options.json)
            left = True
    if discards and not options.accept_loss and not options.json:
        print("nothing was changed; --accept-loss discards the damaged messages and keeps all others")
    if discards:
        sys.stdout.flush()
        note(_OTHER_REPLICAS)
    return int(left)


def _print_damage(partition: Path, damage: Sequence[InspectionFinding], as_json: bool) -> None:
    if as_json:
        texts = [finding_as_text(each, partition) for each in damage]
        print(json.dumps({"type": "damaged", "directory": str(partition), "damage": texts}))
        return
    print(f"{partition}: DAMAGED")
    for each in damage:
        print(f"  {finding_as_text(each, partition)}")
        if each.kind == "incomplete":
            print(f"    -> {each.advice}")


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
