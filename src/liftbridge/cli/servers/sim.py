"""`liftbridge sim`: runs the protocol cores under simulated faults, without a server, a network or a disk.

It shows whether they work, and repeats failures: a kind, a seed and a profile repeat a run exactly, on any
machine with the same version.

Exit status: 0 if no failure was found, 1 if one was, 2 if the command line is wrong.
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from typing import TYPE_CHECKING

from liftbridge.cli.common.exits import Exit
from liftbridge.cli.common.session import Parser, add_json
from liftbridge.cli.common.values import whole

if TYPE_CHECKING:
    from liftbridge.sim.results import Result

_DESCRIPTION = """Run clusters in virtual time while everything goes wrong: messages are lost, late and
doubled, processes are killed, power fails, disks are damaged, members change. `consensus` is the core that
the servers agree by, `cluster` is whole servers with replicas and clients. Prints what must not happen and
has, and how much was simulated: an event is a message that arrives, a disk that has synced, a clock that
rings, a client's call."""
# Those of `liftbridge.sim.seeds`, which would load the cores.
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
_SHOWN = 60  # events of the trace, unless all are wanted


def parser() -> argparse.ArgumentParser:
    sim = Parser(prog="liftbridge sim", description=_DESCRIPTION)
    sim.add_argument("kind", nargs="?", choices=tuple(KINDS), default="consensus", help="what to run")
    sim.add_argument(
        "--seed", type=whole(0, 2**53), default=0, metavar="N", help="the first seed (default: 0)"
    )
    sim.add_argument("--seeds", type=whole(1), default=1, metavar="M", help="how many (default: 1)")
    sim.add_argument(
        "--profile",
        choices=tuple(dict.fromkeys(name for names in KINDS.values() for name in names)),
        help="what goes wrong (default: the profiles of the kind take turns)",
    )
    sim.add_argument(
        "--trace", action="store_true", help="print the last events, also when nothing was found"
    )
    add_json(sim)
    sim.set_defaults(run=lambda options: _run(sim, options))
    return sim


def _run(parser: Parser, options: argparse.Namespace) -> int:
    from liftbridge.sim.seeds import Sum, runs

    if options.profile not in (None, *KINDS[options.kind]):
        parser.error(
            f"there is no profile {options.profile} of {options.kind}: {', '.join(KINDS[options.kind])}"
        )
    total = Sum()
    began = time.process_time()
    try:
        for result in runs(options.kind, options.seed, options.seeds, options.profile, trace=options.trace):
            total.add(result)
            if options.json:
                print(json.dumps(_as_json(result)), flush=True)
            elif result.problem:
                print(result.report(None if options.trace else _SHOWN), flush=True)
            elif options.trace:
                print(*result.trace, sep="\n", flush=True)
    except KeyboardInterrupt:
        print("liftbridge: interrupted", file=sys.stderr)
        return Exit.INTERRUPTED
    if not options.json:
        print(total.text())
    # Apart from the rest, which is the same each time.
    minutes = (time.process_time() - began) / 60
    rates = f"{total.events / minutes / 1e6:.2f} million events, {total.operations / minutes:,.0f} operations"
    print(f"{rates} in a minute of CPU time", file=sys.stderr)
    return Exit.FAILED if total.problems else Exit.OK


def _as_json(result: Result) -> dict[str, object]:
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
