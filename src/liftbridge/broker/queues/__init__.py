"""Work queues in the server: connects `liftbridge.core.queues` to logs, workers and other servers.

- `queues.py` manages the queues that this server leads. Each is a `RunningQueue` (`running.py`), which gets
  the requests of its workers from `workers.py`, and sends to them through `calls.py`.
- `store.py` keeps the state of queues in `__cursors`. `dead_jobs.py` turns failed jobs into dead letters,
  which `dead_letters.py` stores in the dead-letter stream.
- `isolation_polls.py` coordinates crash isolation between partitions.
- `leaders.py` sends the requests of these modules to the responsible partition leaders.
- `admin.py` serves operators, using `commands.py` and `description.py`. `health.py` reports problems.
"""
