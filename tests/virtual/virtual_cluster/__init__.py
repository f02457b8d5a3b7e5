"""Runs real servers and clients in one process, in deterministic virtual time.

docs/internals/testing.md explains how to write and repeat a scenario.

    scenarios.py  the decorator that makes a scenario a test
    steps.py      what most scenarios do: prepare a stream, publish, read, wait
    workload.py   clients that run during faults, and the checks of their history
    faults.py     the faults of the matrix
    cluster.py    starts, kills and pauses servers
    network.py    connections and their faults
    sockets.py    the sockets of that network
    disk.py       syncs, their faults, and power loss
    nats.py       a model of a NATS server
    raw_rpc.py    gRPC calls without the client's retries and routing
    threads.py    worker threads that run one at a time
    world.py      the clock, the randomness and the log of a run
    event_loop.py one event loop for all processes
    patches.py    replaces the outside world with the above
    runs.py       what identifies a run, and its result
    runner.py     runs a scenario in a child process, and reports its result

Invariant: importing a module of this package patches nothing, so pytest can collect the scenarios in a
process that also runs other tests.
"""

import sys
from pathlib import Path

# The programs in tests/virtual share code with other tests. pytest has these folders in its `pythonpath`.
sys.path += [str(Path(__file__).parents[2] / folder) for folder in ("support", "system", "log")]
