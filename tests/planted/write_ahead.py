"""Bugs in the use of the write-ahead log. Those of the file itself are in tests/log/disk/write_ahead.py."""

from planted_bug import Bug, Edit

LIFE_CYCLE = ("tests/virtual/test_virtual_write_ahead.py",)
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
        LIFE_CYCLE,
    ),
    Bug(
        "deleted-stream-stays-in-the-write-ahead-log",
        [Edit("broker/datadir/replica_files.py", "self._write_ahead.forget(*keys)", "pass")],
        LIFE_CYCLE,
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
        LIFE_CYCLE,
    ),
    Bug(
        "commands-ignore-the-write-ahead-log",
        [Edit("broker/offline/directory.py", "    if write_ahead.needs_replay:", "    if False:")],
        LIFE_CYCLE,
    ),
)
