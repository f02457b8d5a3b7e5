"""The server's internal streams, `__cursors` and `__activity`.

- `creation.py` creates them, and `publisher.py` publishes to them.
- `cursors.py` stores and fetches cursors, in the format of `cursor_positions.py`. `cursor_index.py` holds the
  newest value of each, in memory or in the on-disk table of `cursor_table.py`.
- `cursor_listing.py` lists cursors and `missing_cursors.py` initializes them, across the whole cluster.
- `activity.py` publishes an event for each change of the metadata.
"""
