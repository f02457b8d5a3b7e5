"""What commands do with the files of a server, without that server. A running one uses nothing of this.

- `directory.py` opens the directory, and decides whether a command may use it.
- `promises.py` tells readers what the logs must contain.
- `repair.py` discards the damaged messages of a log.
- `recovery.py` turns the directory into that of a cluster of one.
- `imported.py` writes the metadata for logs that were imported from the original server.
- `policy_rules.py` finds the rules that an authorization policy lacks for existing streams and groups.
"""
