"""The data directory of a server, without its logs and its metadata journal.

- `identity.py` locks the directory and stores the server id and the cluster. `identity_recovery.py` finds the
  identity in the metadata when that file is lost.
- `format_version.py` keeps out releases that would misread the directory.
- `service.py` starts the tasks that watch the disk and the clock.
- `boot_marker.py` detects whether the machine may have lost power since the last run. `write_ahead.py` finds
  out whether acked messages are only in the write-ahead log.
- `clock.py` detects jumps of the machine's clock.
- `free_space.py` refuses messages when the disk is almost full. `reserve.py` keeps room for the metadata.
  `space_trend.py` estimates how long the disk will last.
- `replica_files.py` finds and deletes the files of partition replicas.
- `manifest.py` opens the record of what those files must contain.
- `revision.py` detects a directory that was restored from an outdated copy.
- `foreign_data.py` refuses directories of the original Liftbridge server and unfinished imports.
- `former_default.py` refuses to start empty while there is data in the directory that used to be the default.
"""
