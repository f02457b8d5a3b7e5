"""`liftbridge sim`: tests consensus and replication under simulated faults, with no real network or disk.

The same kind, seed and profile reproduce a run exactly, on any machine with the same version. The exit status
is 0 if no failure was found, 1 if one was found, and 2 if the command line is invalid.
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from typing import TYPE_CHECKING

from liftbridge.admin.errors import ExitStatus
from liftbridge.cli.common.parsing import CommandParser, integer
from liftbridge.cli.common.session import add_json

if TYPE_CHECKING:
    from liftbridge.sim.results import SimulationResult

_DESCRIPTION = """Simulate clusters in virtual time under injected faults: lost, delayed and duplicated
messages, crashes, power failures, disk damage and membership changes. `consensus` runs the Raft core, and
`cluster` adds the cores of metadata, replication and queues, with models of servers and clients. The command
prints every invariant violation and the number of simulated events. An event is a message delivery, a disk
sync, a timer or a client call."""
# Repeated from `liftbridge.sim.seeds`, because importing that module would slow down --help.
KINDS = {
    "consensus": ("network", "crashes", "power", "members", "snapshots", "everything"),
    "cluster": (
        "network",
        "crashes",
        "power",
        "leaders",
        "disks",
        "metadata",
        "plots",
        "failover",
        "everything",
    ),
}
_TRACE_EVENTS_SHOWN = 60  # unless --trace is given


def parser() -> argparse.ArgumentParser:
    sim = CommandParser(prog="liftbridge sim", description=_DESCRIPTION)
    sim.add_argument(
        "kind",
        nargs="?",
        choices=tuple(KINDS),
        default="consensus",
        help="what to simulate (default: consensus)",
    )
    sim.add_argument(
        "--seed", type=integer(0, 2**53), default=0, metavar="N", help="the first seed (default: 0)"
    )
    sim.add_argument(
        "--seeds", type=integer(1), default=1, metavar="M", help="number of seeds to run (default: 1)"
    )
    sim.add_argument(
        "--profile",
        choices=tuple(dict.fromkeys(name for names in KINDS.values() for name in names)),
        help="which faults to inject (default: rotate through all profiles of the kind)",
    )
    sim.add_argument(
        "--trace", action="store_true", help="print the last events even if no failure was found"
    )
    add_json(sim)
    sim.set_defaults(run=lambda options: _run(sim, options))
    return sim


def _run(parser: CommandParser, options: argparse.Namespace) -> int:
    from liftbridge.sim.seeds import SimulationTotals, runs

    if options.profile not in (None, *KINDS[options.kind]):
        parser.error(
            f"there is no profile {options.profile} of {options.kind}: {', '.join(KINDS[options.kind])}"
        )
    total = SimulationTotals()
    began = time.process_time()
    try:
        for result in runs(options.kind, options.seed, options.seeds, options.profile, trace=options.trace):
            total.add(result)
            if options.json:
                print(json.dumps(_as_json(result)), flush=True)
            elif result.problem:
                print(result.report(None if options.trace else _TRACE_EVENTS_SHOWN), flush=True)
            elif options.trace:
                print(*result.trace, sep="\n", flush=True)
    except KeyboardInterrupt:
        print("liftbridge: interrupted", file=sys.stderr)
        return ExitStatus.INTERRUPTED
    if not options.json:
        print(total.text())
    # The rates go to standard error, so that standard output stays deterministic.
    minutes = (time.process_time() - began) / 60
    rates = f"{total.events / minutes / 1e6:.2f} million events, {total.operations / minutes:,.0f} operations"
    print(f"{rates} in a minute of CPU time", file=sys.stderr)
    return ExitStatus.FAILED if total.problems else ExitStatus.OK


def _as_json(result: SimulationResult) -> dict[str, object]:
    document: dict[str, object] = {
        "kind": result.kind,
        "seed": result.seed,
        "profile": result.profile,
        "problem": result.problem or None,
        "events": result.events,
        "operations": result.operations,
        "acked": result.acked,
        "terms": result.terms,
        **dict(result.counts),
    }
    if result.trace:
        document["trace"] = list(result.trace)
    return document
