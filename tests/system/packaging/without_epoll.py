"""`liftbridge` with another `_wire`, the first argument: run as the prefix of a server's command line."""

from __future__ import annotations

import importlib.util
import sys

if __name__ == "__main__":
    spec = importlib.util.spec_from_file_location("liftbridge.native._wire", sys.argv[1])
    wire = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(wire)

    from liftbridge.cli.main import main
    from liftbridge.net import poller

    assert not wire.POLLER_POSSIBLE
    assert not poller.POSSIBLE
    sys.argv = ["liftbridge", *sys.argv[sys.argv.index("liftbridge.cli.main") + 1 :]]
    sys.exit(main())
