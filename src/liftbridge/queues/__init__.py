"""Work queues, without I/O: time, messages and stored state are arguments, so simulations can run them.

`core.py` decides which worker gets a job and what becomes of it, `jobs.py` keeps the open jobs, and
`stored.py` encodes both. `table.py` holds the stored state and fences old leaders. `delays.py` reads the
headers that delay a job. docs/queue-protocol.md explains the rules.
"""
