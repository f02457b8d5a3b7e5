"""A deterministic simulator for the protocol cores: one thread, virtual time, and one seed for everything.

Time, randomness, messages and disk results are arguments of the Raft and replication cores, so a whole
cluster runs in one loop over a queue of events. Faults that take years to occur in production happen here
within seconds, and a seed and a fault profile reproduce a run exactly. The command is `liftbridge sim`.

- `world` combines the protocol-independent environment: `scheduler`, `network`, `disk` and `clock`.
- `harness` is the run loop and `faults` the fault scheduler. `seeds` runs many seeds.
- `raft` and `cluster` are the two workloads: the Raft core alone, and whole clusters.

Invariant: nothing reads the real clock or any state outside the simulated world, and nothing depends on the
order of a set of strings. The same code therefore behaves identically for the same seed.
"""
