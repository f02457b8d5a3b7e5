"""`liftbridge-bench`: the load generator, and the checks that make its results reliable.

A workload is a module such as `ingest` and `subscribe`. Its `add_arguments` adds the options. Its `run`
returns a result for each sync policy and target, or raises BenchError. Other modules provide the server under
test (`server`), prepare streams (`streams`), measure the environment (`cpu`, `disk`, `machine`) and report
results (`output`, `report`). The inner loops of the load generator are in C (`_load`) or work on batches, so
that they do not limit the result.
"""
