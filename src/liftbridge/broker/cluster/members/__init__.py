"""Changes which servers belong to the cluster, and what each of them holds.

- `membership_rules.py` decides which servers are Raft voters, and `membership.py` makes the changes.
- `reassignment.py` moves replicas between servers.
- `removal.py` notices that this server was removed, and `rejoining.py` lets it come back.
"""
