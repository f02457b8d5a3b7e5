"""Changes of a partition's leader, during which no plain NATS message may be lost.

Followers listen in advance (`standby_coordinator.py`), and a new leader first stores what it has heard
(`takeover.py`). `leadership_transfer.py` carries out the planned changes.
"""
