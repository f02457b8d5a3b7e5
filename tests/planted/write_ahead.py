"""Bugs in the use of the write-ahead log. Those of the file itself are in tests/log/disk/write_ahead.py."""

from planted_bug import Bug, Edit

DAMAGE = ("tests/virtual/test_virtual_damage.py::test_write_ahead",)

WRITE_AHEAD = (
    Bug(
        "damaged-write-ahead-log-is-trusted",
        [Edit("log/write_ahead.py", "if content.damage:", "if False:")],
        DAMAGE,
    ),
    Bug(
        "stop-keeps-the-write-ahead-log",
        [Edit("broker/datadir/service.py", "await self._clear_write_ahead(self.write_ahead.close)", "pass")],
        run="test_virtual_write_ahead.py::"
        "test_acked_messages_survive_a_power_failure_and_a_clean_stop_leaves_no_file",
    ),
    Bug(
        "deleted-stream-stays-in-the-write-ahead-log",
        [Edit("broker/datadir/replica_files.py", "self._write_ahead.forget(*keys)", "pass")],
        run="test_virtual_write_ahead.py::test_removed_bytes_leave_the_file removal=deletion",
    ),
    Bug(
        "replay-needs-free-space",
        [
            Edit(
                "log/write_ahead.py",
                "        identity = identity_of(key)\n",
                "        identity = identity_of(key)\n"
                "        if not shutil.disk_usage(self._data_dir).free:\n"
                "            raise OSError('the disk is full')\n",
            )
        ],
        run="test_virtual_write_ahead.py::test_full_disk_does_not_block_the_replay",
    ),
    Bug(
        "commands-ignore-the-write-ahead-log",
        [Edit("broker/offline/directory.py", "    if write_ahead.needs_replay:", "    if False:")],
        run="test_virtual_write_ahead.py::test_commands_say_what_to_do_after_a_power_failure",
    ),
)
