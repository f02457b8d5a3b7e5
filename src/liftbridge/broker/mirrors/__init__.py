"""Mirrors: read-only streams that copy a stream from another cluster, the source.

The leader of each partition subscribes to the source like a client (`copier.py`), over connections shared by
all mirrors of that source (`sources.py`), and appends the messages (`target.py`). `state_copier.py` copies
settings, consumer state and erasures, and `lag_monitor.py` reports a mirror that stays behind. `creation.py`
and `promotion.py` serve operators, and `service.py` starts and stops the copiers according to the metadata.
"""
