"""The requests that change a stream: `creation.py`, `editing.py` and `purging.py`."""
