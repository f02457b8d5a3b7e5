"""One replica of a partition.

`partition.py` has its state and `replica_log.py` its log. At any time it has one role (`role.py`), which
decides what it does with messages.
"""
