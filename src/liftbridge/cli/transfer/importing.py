"""`liftbridge import`: imports the data of the original Liftbridge server (see `liftbridge.importing`)."""

from __future__ import annotations

import argparse
import os
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

from liftbridge.admin.errors import ExitStatus
from liftbridge.cli.common.output import CommandOutput, note
from liftbridge.cli.common.parsing import CommandParser
from liftbridge.cli.common.session import add_json, completes, fail
from liftbridge.util.progress import ProgressBar

if TYPE_CHECKING:
    from liftbridge.importing.importer import ImportTotals

_HELP = """Copy the streams, messages, cursors and consumer group positions of stopped servers of the original
Liftbridge into a new data directory. The original directories are not modified. To continue an interrupted
import, run the same command again. Encrypted streams need LIFTBRIDGE_ENCRYPTION_KEY."""


def parser() -> argparse.ArgumentParser:
    parser = CommandParser(
        prog="liftbridge import",
        description=_HELP,
        epilog="docs/migrating.md describes the whole migration.",
    )
    text = "data directory of an original server; for a cluster, give several"
    completes(
        parser.add_argument("directories", metavar="DIRECTORY", nargs="+", type=Path, help=text), "file"
    )
    text = "the new data directory"
    completes(
        parser.add_argument("--data-dir", "-d", metavar="NEW", type=Path, required=True, help=text), "file"
    )
    text = "server configuration file whose stream settings apply to the imported streams"
    completes(parser.add_argument("--config", "-c", metavar="FILE", help=text), "file")
    parser.add_argument(
        "--skip-missing",
        action="store_true",
        help="import a partition as empty if no directory has a replica of it",
    )
    add_json(parser)
    parser.set_defaults(run=run)
    return parser


def run(options: argparse.Namespace) -> int:
    """Import the directories and return the exit status."""
    from liftbridge.broker.config import ConfigError, load
    from liftbridge.broker.datadir.identity import DataDirectoryError
    from liftbridge.importing.errors import DataImportError
    from liftbridge.importing.importer import DataDirectoryImporter, ImportReporter
    from liftbridge.log.errors import LogError

    try:
        config = load(options.config, {"data.dir": str(options.data_dir)}, os.environ)
        with ProgressBar(1, "importing", tell=_print_progress) as bar:
            importer = DataDirectoryImporter(
                config, ImportReporter(note, bar.update), skip_missing=options.skip_missing
            )
            imported = importer.run(options.directories)
    except ConfigError as error:
        return fail(options, ExitStatus.USAGE, str(error))
    except (DataImportError, DataDirectoryError, LogError) as error:
        return fail(options, ExitStatus.FAILED, str(error))
    except OSError as error:
        text = f"{error}; fix the cause and run the command again to continue"
        return fail(options, ExitStatus.FAILED, text)
    except KeyboardInterrupt:
        text = f"interrupted; run the command again to continue, or delete {options.data_dir}"
        return fail(options, ExitStatus.INTERRUPTED, text)
    _print_result(imported, options)
    return ExitStatus.FAILED if imported.damaged else ExitStatus.OK


def _print_result(imported: ImportTotals, options: argparse.Namespace) -> None:
    if imported.altered:
        note(f"{imported.altered} subjects and header names were not UTF-8; invalid bytes became U+FFFD")
    if imported.damaged:
        note(
            f"{imported.damaged} damaged places of the original are left out, see above; everything else is "
            "there"
        )
    CommandOutput(as_json=options.json).result(
        f"{imported.streams} streams with {imported.partitions} partitions and {imported.messages} messages "
        f"are in {options.data_dir}, read again and complete",
        {**asdict(imported), "data_dir": str(options.data_dir)},
    )


def _print_progress(done: int, total: int) -> None:
    note(f"{done >> 20} of {total >> 20} MiB are imported")
