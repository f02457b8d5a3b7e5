"""How servers find each other and form a cluster.

- `service.py` starts the service, and `cluster.py` connects the modules below.
- `startup.py` opens the metadata. `bootstrap.py` decides whether a new server creates a cluster or joins one.
  `seeding.py` and `seed_election.py` choose the server that creates it.
- `discovery.py` finds the other servers through NATS, and `known_servers.py` has their addresses.
- `registration.py` writes this server's record to the metadata, and `upgrade.py` raises the feature level.
- `nats_spread.py` chooses a NATS server, and `stop_wait.py` delays a shutdown until the cluster tolerates it.
- `health` observes the servers, `members` adds and removes them, and `safeguards` refuses those that would
  do harm.
"""
