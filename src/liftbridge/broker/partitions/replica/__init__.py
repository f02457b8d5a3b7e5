"""One replica of a partition.

`partition.py` has its state and `replica_log.py` its log. At any time it has one role (`role.py`), which
works on the log, and one intake (`intake/nats_intake.py`), which receives its messages from NATS.
`role_switcher.py` decides on the role, from the metadata.
"""
