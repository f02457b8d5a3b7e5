"""Erasing single messages or whole keys, at the request of operators, restores, mirrors and work queues.

`handler.py` records an erasure in the metadata, and `answers.py` answers its questions to the replicas. Each
replica then rewrites its own files (`partitions/maintenance/eraser.py`). `letters.py` finds the dead letters
that are erased along with their jobs.
"""
