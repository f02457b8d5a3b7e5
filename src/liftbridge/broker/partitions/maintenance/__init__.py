"""Background work on logs: retention and compaction (`cleaner.py`), expiry, erasure and the scrub."""
