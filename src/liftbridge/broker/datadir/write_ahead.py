"""The write-ahead log (`log/write_ahead.py`), for commands that use a data directory without its server.

After a power failure, acked messages may be only in that file until it is replayed. After a mere crash of the
process, the page cache still has them in the segments.

The calls block, and raise OSError.
"""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import NamedTuple

from liftbridge.broker.datadir.boot_marker import power_may_be_lost
from liftbridge.broker.datadir.manifest import load_manifest
from liftbridge.log import WriteAheadLog
from liftbridge.log.files import log_directory
from liftbridge.log.manifest import Manifest
from liftbridge.log.write_ahead_file import WRITE_AHEAD_FILE, key_of_identity, read_content
from liftbridge.log.write_ahead_replay import needs_replay, replay


class WriteAheadStatus(NamedTuple):
    """What the write-ahead log means for the segments.

    Attributes:
        damage: why a replay cannot complete them and what to do about it, or "".
        needs_replay: whether they may lack acked messages until a replay. It is true if there is damage.
    """

    damage: str = ""
    needs_replay: bool = False


def check_write_ahead(data_dir: Path) -> WriteAheadStatus:
    """Compare the file with the segments, without changing either."""
    if not power_may_be_lost(data_dir):
        return WriteAheadStatus()
    path = data_dir / WRITE_AHEAD_FILE
    content = read_content(path, load_manifest(data_dir).write_ahead_id)
    if content.damage:
        damage = (
            f"the logs may lack their last messages: {path} cannot be replayed completely, because "
            f"{content.damage}; unless you can restore that file, go on without them by starting the server, "
            f"or with `{_repair_command(data_dir)} --accept-loss`"
        )
        return WriteAheadStatus(damage, needs_replay=True)
    logs = {key_of_identity(identity): content.pieces(identity) for identity in content.logs}
    is_behind = any(needs_replay(log_directory(data_dir, key), key, pieces) for key, pieces in logs.items())
    return WriteAheadStatus(needs_replay=is_behind)


def why_incomplete(data_dir: Path) -> str:
    """Return why the segments may lack acked messages and what to do about it, or ""."""
    status = check_write_ahead(data_dir)
    if status.damage or not status.needs_replay:
        return status.damage
    return (
        f"the machine has stopped before the last messages were written from {data_dir / WRITE_AHEAD_FILE} "
        f"into their logs; start the server, or run `{_repair_command(data_dir)}`"
    )


def _repair_command(data_dir: Path) -> str:
    return f"liftbridge log repair {shlex.quote(str(data_dir))}"


def replay_and_keep(data_dir: Path, manifest: Manifest) -> str:
    """Replay the file without deleting it, and return its damage or "". The caller holds the lock."""
    content = read_content(data_dir / WRITE_AHEAD_FILE, manifest.write_ahead_id)
    for identity in content.logs:
        key = key_of_identity(identity)
        replay(log_directory(data_dir, key), key, content.pieces(identity))
    return content.damage


def replay_and_delete(data_dir: Path, manifest: Manifest) -> None:
    """Replay and delete the file, if there is one. The caller holds the lock of the directory."""
    # A damaged manifest has to stay as it is until a server has added the logs that it lacks.
    WriteAheadLog(data_dir, manifest if manifest.is_intact else Manifest(is_intact=False)).clear()
