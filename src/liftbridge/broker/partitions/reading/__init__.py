"""Delivers committed messages: subscriptions (`subscriptions.py`) and reads of keys (`key_reads.py`)."""
