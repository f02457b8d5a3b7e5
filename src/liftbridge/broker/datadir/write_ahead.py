"""The write-ahead log (`log/write_ahead.py`), for commands that use a data directory without its server.

After a power failure, acked messages may be only in that file until it is replayed. After a mere crash of the
process, the page cache still has them in the segments.

The calls block, and raise OSError.
"""

from __future__ import annotations

import shlex
from pathlib import Path

from liftbridge.broker.datadir.boot_marker import power_may_be_lost
from liftbridge.broker.datadir.manifest import load_manifest
from liftbridge.log import WriteAheadLog
from liftbridge.log.files import log_directory
from liftbridge.log.manifest import Manifest
from liftbridge.log.write_ahead_file import WRITE_AHEAD_FILE, key_of_identity, read_content
from liftbridge.log.write_ahead_replay import needs_replay, replay


def why_incomplete(data_dir: Path, *, only_damage: bool = False) -> str:
    """Return why the segments may lack acked messages and what to do about it, or ""."""
    if not power_may_be_lost(data_dir):
        return ""
    path = data_dir / WRITE_AHEAD_FILE
    content = read_content(path, load_manifest(data_dir).write_ahead_id)
    repair = f"liftbridge log repair {shlex.quote(str(data_dir))}"
    if content.damage:
        return (
            f"the logs may lack their last messages: {path} cannot be replayed completely, because "
            f"{content.damage}; unless you can restore that file, go on without them by starting the server, "
            f"or with `{repair} --accept-loss`"
        )
    logs = (
        {}
        if only_damage
        else {key_of_identity(identity): pieces for identity, pieces in content.logs.items()}
    )
    if any(needs_replay(log_directory(data_dir, key), key, pieces) for key, pieces in logs.items()):
        return (
            f"the machine has stopped before the last messages were written from {path} into their logs; "
            f"start the server, or run `{repair}`"
        )
    return ""


def replay_and_keep(data_dir: Path, manifest: Manifest) -> str:
    """Replay the file without deleting it, and return its damage or "". The caller holds the lock."""
    content = read_content(data_dir / WRITE_AHEAD_FILE, manifest.write_ahead_id)
    for identity, pieces in content.logs.items():
        replay(log_directory(data_dir, key_of_identity(identity)), key_of_identity(identity), pieces)
    return content.damage


def replay_and_delete(data_dir: Path, manifest: Manifest) -> None:
    """Replay and delete the file, if there is one. The caller holds the lock of the directory."""
    # A damaged manifest has to stay as it is until a server has added the logs that it lacks.
    WriteAheadLog(data_dir, manifest if manifest.is_intact else Manifest(is_intact=False)).clear()
