"""Moves leaderships away from a leader that is alive.

`leadership_transfer.py` carries out a transfer, whatever its reason. The package `intake` keeps the messages
from NATS from being lost meanwhile.
"""
