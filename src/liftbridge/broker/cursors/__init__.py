"""Cursors: named positions that clients and consumer groups store in the internal stream `__cursors`.

- `handler.py` serves clients. `store.py` stores and fetches them on the leader of their partition, in the
  format of `stream_state/cursor_positions.py`. `index.py` holds the newest value of each, in memory or on
  disk (`table.py`).
- Any server can set or fetch many cursors (`batches.py`), list them (`listing.py`) and store those that are
  missing (`initializer.py`), by asking these leaders.
"""
