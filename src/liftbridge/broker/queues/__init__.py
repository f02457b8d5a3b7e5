"""Work queues in the server: connects `liftbridge.queues` with logs, workers and other servers.

`queues.py` has the queues that this server leads, each a `RunningQueue` (`running.py`) with its calls
(`calls.py`). Their state goes to the leader of the cursors (`store.py`), and their dead letters to the leader
of the dead-letter stream (`dead_letters.py`). `leaders.py` reaches these leaders. `admin.py` answers
operators.
"""
