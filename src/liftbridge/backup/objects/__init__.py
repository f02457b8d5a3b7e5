"""Incremental backups in object storage: S3, Google Cloud Storage, Azure (docs/operations/backup.md).

store.py        requests to the storage, and their errors
manifest.py     the names and the contents of objects
leases.py       announces a running backup or restore to other processes
incremental.py  decides which messages are sent
expiry.py       finds the messages that expired before they were read
upload.py       a whole backup, up to its manifest
pruning.py      deletes what no backup needs
erasures.py     decides which messages are erased
redaction.py    removes their bytes
history.py      merges the manifests of successive backups
reading.py      chooses backups and reads them, for restores and tables
prefetch.py     runs requests concurrently
"""
