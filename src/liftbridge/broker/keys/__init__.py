"""Keyed streams: `fetching.py` reads the messages of a key, and `keying.py` makes a stream keyed."""
