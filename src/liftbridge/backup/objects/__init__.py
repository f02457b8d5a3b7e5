"""Incremental backups in object storage: S3, Google Cloud Storage, Azure. docs/operations/backup.md is the
manual.

store.py        requests to the storage, and their errors
manifest.py     the names and the contents of objects
leases.py       tell others that a backup or a restore runs
incremental.py  decides which messages are sent
upload.py       a whole backup, up to its manifest
pruning.py      deletes what no backup needs
reading.py      chooses a backup and reads it, for restores and tables
"""
