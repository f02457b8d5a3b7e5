"""Work queues, without I/O: time, messages and stored state are arguments, so simulations can run them.

`core.py` decides which worker gets a job and what becomes of it, and `isolation.py` finds the job that kills
its workers. `commands.py` has the changes that operators ask for. `jobs.py` and `spans.py` keep the open
jobs, and `stored.py` encodes the state. `table.py` holds the stored state and fences old leaders. `delays.py`
reads the headers that delay a job. docs/reference/queue-protocol.md explains the rules.
"""
