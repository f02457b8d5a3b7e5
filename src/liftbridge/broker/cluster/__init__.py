"""How servers find each other and form a cluster.

- `service.py` starts the service, and `cluster.py` connects the modules below.
- `bootstrap.py` decides whether a new server creates a cluster or joins one.
- `discovery.py` finds the other servers through NATS. `duplicate_ids.py` refuses a second server with the
  same id.
- `former_members.py` stops the servers of a cluster that `liftbridge recover` has replaced.
- `registration.py` writes this server's record to the metadata.
- `sessions.py` exchanges heartbeats with the controller, which fences brokers that are silent.
- `membership_rules.py` decides which brokers are Raft voters, and `membership.py` makes the changes.
- `reassignment.py` moves replicas between brokers.
"""
