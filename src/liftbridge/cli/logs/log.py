"""`liftbridge log`: the parser and the error handling of the tools for log files.

The actions are imported only when they run, because they load the server's code.
"""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from liftbridge.admin.deferred import lc
from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.admin.formatting import plain
from liftbridge.admin.logs import LOG_DIRECTORIES
from liftbridge.admin.values import MAX_OFFSET, check_text
from liftbridge.cli.common.output import CommandOutput, TerminalReporter
from liftbridge.cli.common.parsing import CommandParser, argument, integer
from liftbridge.cli.common.session import add_connection, add_connection_settings, add_json, completes, run
from liftbridge.cli.logs import INTACT, UNUSABLE
from liftbridge.cli.transfer.restore import add_overrides, restore_choices

if TYPE_CHECKING:
    from liftbridge.broker.offline.directory import OfflineDirectory

_VERIFY_HELP = """Check every file of the logs under DIR. For each problem, report its location, the affected
offsets, its meaning and the next step. Nothing is modified, and a server may be running."""
_DUMP_HELP = """Print the segments, batches and messages of the logs under DIR, together with any problems.
Nothing is modified, and a server may be running."""
_EXITS = """exit status:
  0  no damage; an incomplete write after an unclean stop is reported, but is not damage
  1  damage was found, or messages differ from those of the cluster
  2  the command line is invalid, or DIR cannot be read
"""
_REPAIR_HELP = """Discard the damaged messages in the logs under DIR, so that subscribers skip them without an
error. Intact messages are kept byte for byte, and the damaged file is kept as NAME.log.damaged. The
server must be stopped. If the partition has other replicas, the server first copies what a running one
has, and the cluster then gives up the rest on all of them. After a power failure, the command first
replays the write-ahead log, which needs no --accept-loss unless that file is damaged."""
_REPAIR_EXITS = """exit status:
  0  no damage remains
  1  damage was found, and --accept-loss was not given
  2  the command line is invalid, a server is running, or a log could not be repaired
"""
_RESTORE_HELP = """Create STREAM from the logs under DIR, with the same offsets and timestamps. If their data
directory has its metadata, the settings, cursors, groups, queues and dead letters are restored too. If
STREAM has had messages, the old ones are only appended, with new offsets. The files are not modified.
Encrypted messages need LIFTBRIDGE_ENCRYPTION_KEY, and stay encrypted."""


def parser() -> argparse.ArgumentParser:
    top = CommandParser(
        prog="liftbridge log",
        description="Verify, dump and repair log files, or restore a stream from them.",
    )
    actions = top.add_subparsers(metavar="verify | dump | repair | restore", required=True)
    verify = _add(actions, "verify", "check log files for damage", _VERIFY_HELP)
    verify.add_argument("--quiet", "-q", action="store_true", help="print only damage")
    group = verify.add_argument_group("comparison with a running cluster")
    add_connection_settings(group, "--against", "compare the messages with those of this running cluster")
    verify.set_defaults(context=None)
    dump = _add(actions, "dump", "print the contents of log files", _DUMP_HELP)
    dump.add_argument("--offset", type=_natural, default=0, metavar="N", help="start at this offset")
    dump.add_argument(
        "--count",
        type=_natural,
        metavar="N",
        help="stop after this many messages (batches, with --batches-only)",
    )
    dump.add_argument(
        "--values",
        action=argparse.BooleanOptionalAction,
        default=True,
        help="print keys, values and headers (default: yes)",
    )
    dump.add_argument("--batches-only", action="store_true", help="print batches without their messages")
    dump.add_argument("--index", action="store_true", help="also print the entries of the index files")
    mend = _add(actions, "repair", "discard damaged messages", _REPAIR_HELP)
    mend.epilog = _REPAIR_EXITS
    mend.add_argument(
        "--accept-loss",
        action="store_true",
        help="perform the repair; without this flag, only list what would be lost",
    )
    restore = actions.add_parser(
        "restore",
        help="restore a stream from its log files",
        description=_RESTORE_HELP,
    )
    completes(restore.add_argument("directory", metavar="DIR", type=Path, help=LOG_DIRECTORIES), "file")
    restore.add_argument("stream", metavar="STREAM", type=argument(check_text), help="the stream to create")
    restore.add_argument(
        "--offset",
        type=integer(0, MAX_OFFSET),
        default=0,
        metavar="N",
        help="start at this offset in each partition",
    )
    add_connection(restore)
    add_overrides(restore, "the original's, or STREAM if another stream records that")
    restore.set_defaults(run=partial(_run, "restore"))
    return top


def _add(actions: Any, name: str, summary: str, text: str) -> argparse.ArgumentParser:
    parser: argparse.ArgumentParser = actions.add_parser(
        name,
        help=summary,
        description=text,
        epilog=_EXITS,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    completes(parser.add_argument("directory", metavar="DIR", type=Path, help=LOG_DIRECTORIES), "file")
    add_json(parser)
    parser.set_defaults(run=partial(_run, name))
    return parser


def _natural(text: str) -> int:
    if not text.isdecimal() or not text.isascii():
        raise argparse.ArgumentTypeError(f"{text!r} is not a non-negative integer")
    return int(text)


def _run(action: str, options: argparse.Namespace) -> int:
    from liftbridge.admin.logs.files import find_partitions, open_directory_of
    from liftbridge.broker.offline.directory import OfflineDirectoryError, Purpose
    from liftbridge.cli.logs.dump import dump_all
    from liftbridge.cli.logs.repair import repair_all
    from liftbridge.cli.logs.verify import verify_all

    actions = {
        "verify": (verify_all, Purpose.VERIFY),
        "dump": (dump_all, Purpose.READ),
        "repair": (repair_all, Purpose.CHANGE),
        "restore": (_restore, Purpose.READ),
    }
    perform, purpose = actions[action]
    try:
        partitions = find_partitions(options.directory, with_missing=purpose is not Purpose.READ)
        status = perform(options, open_directory_of(partitions, purpose), partitions)
        sys.stdout.flush()
    except BrokenPipeError:
        # The reader of the output has exited. Keep Python's flush at exit from failing again.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return INTACT
    except (CommandError, OfflineDirectoryError) as error:
        text = str(error)
    except OSError as error:
        text = f"{error.filename}: {error.strerror}; run this as the user of the server, or check the path"
    except KeyboardInterrupt:
        text = "interrupted; not everything was read"
    else:
        return status
    print(f"liftbridge: {text}", file=sys.stderr)
    return UNUSABLE


def _restore(options: argparse.Namespace, directory: OfflineDirectory, partitions: Sequence[Path]) -> int:
    from liftbridge.admin.logs.restore import LogRestorer

    async def restore(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
        if len({path.absolute().parent for path in partitions}) > 1:
            text = f"{options.directory} has several streams; name the directory of one of them"
            raise CommandError(text, ExitStatus.USAGE)
        restorer = LogRestorer(directory, partitions, options.offset, TerminalReporter())
        choices = restore_choices(options, name=options.stream, what="copy")
        total = await restorer.run(client, choices, options.timeout)
        output.result(
            f"{total} messages of {options.directory} are in stream {plain(options.stream)}",
            {"stream": options.stream, "messages": total},
        )

    return run(options, restore)
