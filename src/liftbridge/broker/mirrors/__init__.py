"""Mirrors: read-only streams that copy a stream of another cluster, the source.

The leader of each partition subscribes to the source like a client (`copier.py`), over connections that all
mirrors of that source share (`sources.py`). `follower.py` copies what a stream has besides messages.
`creation.py` and `promotion.py` answer operators, and `part.py`
runs a copier wherever the metadata asks for one.
"""
