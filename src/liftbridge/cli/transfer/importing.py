"""`liftbridge import`: take over the data of the original Liftbridge server (`liftbridge.importing`).

Tests: tests/importing/test_importer.py.
"""

from __future__ import annotations

import argparse
import os
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

from liftbridge.cli.common.exits import Exit
from liftbridge.cli.common.output import Output, note
from liftbridge.cli.common.session import Parser, add_json, completes, fail
from liftbridge.util.progress import ProgressBar

if TYPE_CHECKING:
    from liftbridge.importing.importer import Imported

_HELP = """Copy the data of stopped servers of the original Liftbridge into a new data directory: streams,
messages, cursors and positions of consumer groups. The original directories are only read. An interrupted
import continues when the same command runs again. LIFTBRIDGE_ENCRYPTION_KEY is needed for encrypted
streams."""


def parser() -> argparse.ArgumentParser:
    parser = Parser(
        prog="liftbridge import", description=_HELP, epilog="docs/guides/migrating.md has all steps."
    )
    completes(
        parser.add_argument(
            "directories",
            metavar="DIRECTORY",
            nargs="+",
            type=Path,
            help="data directory of an original server; for a cluster those of several",
        ),
        "file",
    )
    completes(
        parser.add_argument(
            "--data-dir", "-d", metavar="NEW", type=Path, required=True, help="the new data directory"
        ),
        "file",
    )
    completes(
        parser.add_argument(
            "--config", "-c", metavar="FILE", help="configuration of the server, whose settings streams have"
        ),
        "file",
    )
    parser.add_argument(
        "--skip-missing",
        action="store_true",
        help="import partitions as empty ones if no directory has a replica of them",
    )
    add_json(parser)
    parser.set_defaults(run=run)
    return parser


def run(options: argparse.Namespace) -> int:
    """Import the directories; returns the exit status."""
    from liftbridge.broker.config import ConfigError, load
    from liftbridge.broker.datadir.identity import DataDirectoryError
    from liftbridge.broker.metadata.journal import JournalError
    from liftbridge.importing.errors import ImportingError
    from liftbridge.importing.importer import Importer, Report
    from liftbridge.log.errors import LogError

    try:
        config = load(options.config, {"data.dir": str(options.data_dir)}, os.environ)
        with ProgressBar(1, "importing", tell=_tell_progress) as bar:
            importer = Importer(config, Report(note, bar.update), skip_missing=options.skip_missing)
            imported = importer.run(options.directories)
    except ConfigError as error:
        return fail(options, Exit.USAGE, str(error))
    except (ImportingError, DataDirectoryError, LogError, JournalError) as error:
        return fail(options, Exit.FAILED, str(error))
    except OSError as error:
        text = f"{error}; remove the cause and run the command again, and it continues"
        return fail(options, Exit.FAILED, text)
    except KeyboardInterrupt:
        text = f"interrupted; run the command again to continue, or delete {options.data_dir}"
        return fail(options, Exit.INTERRUPTED, text)
    _tell(imported, options)
    return Exit.FAILED if imported.damaged else Exit.OK


def _tell(imported: Imported, options: argparse.Namespace) -> None:
    if imported.altered:
        note(f"{imported.altered} subjects and header names were not UTF-8; wrong bytes are U+FFFD now")
    if imported.damaged:
        note(
            f"{imported.damaged} damaged places of the original are left out, see above; everything else is "
            "there"
        )
    Output(as_json=options.json).result(
        f"{imported.streams} streams with {imported.partitions} partitions and {imported.messages} messages "
        f"are in {options.data_dir}, read again and complete",
        {**asdict(imported), "data_dir": str(options.data_dir)},
    )


def _tell_progress(done: int, total: int) -> None:
    note(f"{done >> 20} of {total >> 20} MiB are imported")
