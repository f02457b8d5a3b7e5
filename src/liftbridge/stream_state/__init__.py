"""Defines what a stream consists of, and how it is transferred to another stream.

Backups, restores, `liftbridge stream copy`, `liftbridge log restore` and mirrors all use this definition. A
stream consists of:

- its description: subjects, partitions and the settings in effect (`description.py`);
- its messages, with offsets, timestamps, keys, headers and ids (`messages.py`);
- its state: cursors, work queues and erasures (`state.py`, `kinds.py` and `cursor_positions.py`);
- its dead letters, which are the separate stream `<name>.dead` (`description.py`).

To transfer a new kind of state, add it to `State` in proto/backup.proto and to `KINDS` in `kinds.py`.

`liftbridge.backup` writes these contents to files and object storage. A mirror (`broker/mirrors`) polls the
same export, and follows the messages with a subscription.
"""
