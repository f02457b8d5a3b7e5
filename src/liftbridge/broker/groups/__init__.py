"""Consumer groups on the server. Their members and assignments are metadata (`core/metadata/groups.py`).

- `consumer_groups.py` handles joins and leaves, and names the other parts of a coordinator. `heartbeats.py`
  tells members their assignments, once `starts.py` has stored where the group starts.
- `consume/` acts as the member for a client of `Consume`. Other members subscribe by themselves, and store
  their positions as cursors. `subscriptions/group_fencing.py` lets one of them read a partition at a time.
- `admin.py` serves operators, and `lag.py` the metrics and the status. Both count with `backlogs.py`.
"""
