"""Runs real servers and clients in one process, in deterministic virtual time.

docs/internals/testing.md explains how to write and repeat a scenario.

    scenarios.py  the decorator that makes a scenario a test
    steps.py      what most scenarios do: prepare a stream, publish, read, wait
    workload.py   clients that run during faults, and the checks of their history
    faults.py     the faults of the matrix
    cluster.py    starts, kills and pauses servers
    network.py    connections and their faults
    disk.py       syncs and their faults
    nats.py       a model of a NATS server
    raw_rpc.py    gRPC calls without the client's retries and routing
    threads.py    worker threads that run one at a time
    world.py      the clock, the randomness and the log of a run
    patches.py    replaces the outside world with the above
    runs.py       what identifies a run, and its result
    runner.py     runs a scenario in a child process, and reports its result

Invariant: importing a module of this package patches nothing, so pytest can collect the scenarios in a
process that also runs other tests.
"""
