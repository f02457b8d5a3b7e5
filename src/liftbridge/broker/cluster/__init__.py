"""How servers find each other and form a cluster.

- `service.py` starts the service, and `cluster.py` connects the modules below.
- `startup.py` opens the metadata. `bootstrap.py` decides whether a new server creates a cluster or joins one.
- `discovery.py` finds the other servers through NATS. `duplicate_ids.py` refuses a second server with the
  same id, and `namespace_conflicts.py` a second cluster.
- `former_members.py` stops the servers of a cluster that `liftbridge recover` has replaced.
- `registration.py` writes this server's record to the metadata, with the losses from `lost_replicas.py`.
- `sessions.py` exchanges heartbeats with the controller, which fences brokers that are silent.
  `session_state.py` has the table of what they report.
- `fitness.py` finds out whether this server can do its work, and `failover.py` gives the work up if not.
- `membership_rules.py` decides which brokers are Raft voters, and `membership.py` makes the changes.
- `reassignment.py` moves replicas between brokers.
- `shutdown.py` hands over the work of a stopping server. `removal.py` notices that a server was removed.
"""
