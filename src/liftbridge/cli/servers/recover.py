"""`liftbridge recover`: makes a cluster of one from a surviving data directory (`admin/recovery.py`)."""

from __future__ import annotations

import argparse
from pathlib import Path

from liftbridge.admin.errors import CommandError
from liftbridge.cli.common.output import CommandOutput
from liftbridge.cli.common.parsing import CommandParser
from liftbridge.cli.common.session import add_json, completes, run_local
from liftbridge.protocol.feature_levels import FeatureLevel
from liftbridge.util.formatting import counted

_HELP = """Turn the data directory of a stopped server into that of a new cluster with only this server, after
most servers of its cluster were lost for good. Offsets, settings, encryption, positions and queues are kept.
The command first lists the partitions that this server lacks or may have incompletely."""


def parser() -> argparse.ArgumentParser:
    top = CommandParser(
        prog="liftbridge recover",
        description=_HELP,
        epilog="docs/operations/disaster-recovery.md describes the whole procedure.",
    )
    completes(top.add_argument("directory", metavar="DIR", type=Path, help="the data directory"), "file")
    top.add_argument(
        "--accept-loss",
        action="store_true",
        help="perform the recovery; without this flag, only list what would be lost",
    )
    add_json(top)
    top.set_defaults(run=lambda options: run_local(options, lambda: _recover(options)))
    return top


def _recover(options: argparse.Namespace) -> None:
    from liftbridge.admin.recovery import planned_recovery

    output = CommandOutput(as_json=options.json)
    headings = ("stream", "partition", "state", "reason")
    with planned_recovery(options.directory, output.note) as recovery:
        state = recovery.state
        former = recovery.former_members
        names = {stream.stream_id: stream.name for stream in state.streams.values()}
        rows = [(names[stream_id], number, *loss) for (stream_id, number), loss in recovery.losses.items()]
        for row in rows:
            output.document(dict(zip(headings, row, strict=True)))
        output.table([each.upper() for each in headings], rows, "No partition is missing or incomplete.")
        output.note(
            f"{recovery.server_id} knows {counted(len(names), 'stream')} and the metadata up to operation "
            f"{state.applied_index}; whatever the cluster stored without this server is lost"
        )
        if old := [name for name, level in former.items() if level < FeatureLevel.REVISIONS]:
            output.note(
                f"never start {', '.join(old)} with the old data: version 0.1.0 would not stop itself"
            )
        if not options.accept_loss:
            raise CommandError("nothing was changed; --accept-loss makes this server a cluster of one")
        kept = recovery.apply()
    output.result(
        f"{recovery.server_id} is now the only server of cluster {recovery.cluster_id}; the old metadata is "
        f"in {kept}.\nStart it, and then other servers with empty data directories. Streams regain their "
        "replicas as these join.",
        {"cluster": str(recovery.cluster_id), "server": recovery.server_id, "former_members": list(former)},
    )
