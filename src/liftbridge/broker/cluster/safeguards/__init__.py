"""Keeps a server with the wrong identity, or with outdated or damaged files, from harming its cluster.

- `duplicate_ids.py` refuses a second server with the same id, and `namespace_conflicts.py` a second cluster.
- `former_members.py` stops the servers of a cluster that `liftbridge recover` has replaced.
- `revision_exchange.py` lets the others recognize an outdated copy of the data directory, which `old_copy.py`
  then updates. `metadata_replacement.py` replaces damaged metadata.
- `minimum_level.py` refuses to run beside releases that are too old, which `level_survey.py` finds, and
  upgrades their cluster once it is stopped.
- `own_certificate.py` refuses a certificate with which a transition to TLS would split the cluster.
- `loopback.py` keeps a server that listens on loopback out of a cluster with other machines.
- `lost_replicas.py` finds the replicas whose loss the registration has to report.
"""
