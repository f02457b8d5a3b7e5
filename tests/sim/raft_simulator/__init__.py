"""A deterministic simulator for the Raft core: one thread, virtual time, and one seed for everything.

Time, randomness, messages and disk results are arguments of the core, so a whole cluster runs in one loop
over a queue of events. Faults that take years to occur in production happen here within seconds, and a seed
and a fault profile reproduce a run exactly.

- `world` combines the environment: `scheduler`, `network`, `disk` and `clock`.
- `host` runs one core with its `storage` and its state `machine`, and `cluster` adds clients and an operator.
- `faults` disturbs the cluster, and `checks` has the properties that must hold at every step.
- `simulation` is one run, and `seeds` runs many.

Invariant: nothing reads the real clock or any state outside the simulated world, and nothing depends on the
order of a set of strings. The same code therefore behaves identically for the same seed.
"""
