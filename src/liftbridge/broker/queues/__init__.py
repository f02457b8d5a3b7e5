"""Work queues in the server: connects `liftbridge.core.queues` with logs, workers and other servers.

`queues.py` has the queues that this server leads, each a `RunningQueue` (`running.py`) with its calls
(`calls.py`). Their state goes to the leader of the cursors (`store.py`). The letters of their dead jobs
(`dead_jobs.py`) go to the leader of the dead-letter stream (`dead_letters.py`), and `isolation_polls.py` asks
the leaders of their other partitions. `leaders.py` reaches all of these. `admin.py` answers operators, with
`commands.py` and `description.py`, and `health.py` reports problems.
"""
