"""The state machine of work queues. It does no I/O.

- `leases.py` tracks which worker holds which job and applies their results. `core.py` builds on it, and
  decides which messages to read (`reads.py`) and deliver.
- `isolation.py` finds the job that crashes its workers. `commands.py` has the changes that operators request.
- `order.py` lets only one job of each key run at a time, if the queue is ordered.
- `state.py`, `jobs.py` and `spans.py` hold the state, and `delays.py` parses the headers that delay a job.
- `stored.py` encodes the state, `table.py` stores it and fences old leaders, and `transfer.py` copies it
  to another stream.

docs/reference/queue-protocol.md explains the rules.
"""
