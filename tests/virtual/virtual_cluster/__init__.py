"""Runs real servers and clients in one process, in deterministic virtual time.

docs/internals/testing.md explains how to write and repeat a scenario.

For scenarios:
    scenarios.py     the decorator that makes a scenario a test
    cluster.py       starts, kills and pauses servers
    steps.py         what most scenarios do: prepare a stream, publish, read, wait
    calls.py         what scenarios ask of one particular server
    servers.py       adds and restarts servers, reads their logs and files, waits until they agree
    publishers.py    clients that must notice nothing but a delay
    plain_stream.py  a stream that gets plain NATS messages, which must not be lost
    workers.py       workers of a queue that use raw calls
    raw_rpc.py       gRPC calls without the client's retries and routing
    nats_client.py   a client of NATS that exchanges envelopes
    commands.py      runs a command line
    round_trips.py   compares the round trips of work on one partition and on a hundred

For the scenarios of one feature:
    compacted_stream.py  a key that is deleted, erased or expires
    small_group.py       members of a group with two partitions
    standby_steps.py     a transfer of leadership while plain messages arrive
    offline_commands.py  what an operator does to a stopped server

For the search:
    faults.py        its faults
    moments.py       operations during which they happen
    workload.py      its clients and checks, with probes.py, side_streams.py and truncations.py
    line_counts.py   which lines of the server it executes

For the search of slow and full servers:
    bystanders.py    producers that do not depend on such a server, and their checks

For the search of consumer groups:
    group_members.py the programs of members
    group_stream.py  their stream, its producer and its changes
    group_ledger.py  what they have handled, and its checks

For the search of damaged files:
    damage.py        the kinds of files and of damage, which faults.py also draws from
    covering.py      chooses the cases
    damage_setup.py  the starting states, with the messages of ledger.py
    damage_checks.py what must hold afterwards

The outside world:
    world.py         the clock, the randomness and the log of a run, and its machines and processes
    event_loop.py    one event loop for all processes
    threads.py       threads that run one at a time
    network.py       connections and their faults, with the sockets of sockets.py
    disk.py          syncs, their faults, and power loss
    nats.py          a model of one NATS server or a cluster of three, and their faults
    patches.py       puts all these in the place of the real ones; wall_clock.c does so for C code

Running:
    runs.py          what identifies a run, and its result
    runner.py        runs a scenario in a child process

Invariant: importing a module of this package patches nothing, so pytest can collect the scenarios in a
process that also runs other tests.
"""
