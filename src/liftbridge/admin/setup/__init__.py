"""Writes the files of a secure cluster, for `liftbridge cluster init`, `add-host` and `renew`.

- `plan.py` describes the cluster: its hosts, their ports, and the choices that later commands need.
- `authority.py` is the certificate authority.
- `host_files.py` has the texts of the configuration files.
- `folder.py` reads and writes the operator's folder.

Nothing here connects to a server.
"""
