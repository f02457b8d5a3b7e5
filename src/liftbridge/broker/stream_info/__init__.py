"""What any server can tell about streams.

- `lookup.py` finds the partition that a call names. `metadata.py` tells clients about streams and servers.
- `offsets.py` and `inventories.py` ask the leaders what their logs contain, and `description.py` describes a
  local one.
- `settings.py` converts the settings of a stream, and `warnings.py` points out those that may surprise.
"""
