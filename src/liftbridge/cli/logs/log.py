"""`liftbridge log`: the command line of the tools for the files of logs.

`log_tools.py` has `verify` and `dump`, `log_repair.py` changes files, and `log_restore.py` needs a server.
They are imported when a command runs, because they load the code of the server.
"""

from __future__ import annotations

import argparse
from functools import partial
from pathlib import Path
from typing import Any

from liftbridge.cli.common.session import Parser, add_connection, add_connection_settings
from liftbridge.cli.common.values import LOG_DIRECTORIES, argument, check_text, whole

_VERIFY_HELP = """Read every file of the logs below DIR and tell what is wrong with them: where it is,
which offsets it concerns, what it means and what to do. Nothing is changed; a server may be running."""
_DUMP_HELP = """Print the segments, batches and messages of the logs below DIR, and between them whatever is
wrong. Nothing is changed; a server may be running."""
_EXITS = """exit status:
  0  all is well; a torn tail of an unclean stop, too, is told and is well
  1  damage was found, or messages that are not those of the cluster
  2  the command line is wrong, or DIR cannot be read
"""
_REPAIR_HELP = """Give up the messages that are damaged in the logs below DIR, so that subscribers pass
over them without an error. What is good is kept, byte for byte, and so is the damaged file, as
NAME.log.damaged. The server must be stopped. Restoring a file from a copy, or from another replica, is
better where there is one."""
_REPAIR_EXITS = """exit status:
  0  nothing is damaged, or not any more
  1  something is damaged, and --accept-loss was not given
  2  the command line is wrong, a server runs, or a log could not be repaired
"""
_RESTORE_HELP = """Publish all messages in the logs below DIR to STREAM, each to the partition that it was in.
The stream is made if there is none. Files are only read. LIFTBRIDGE_ENCRYPTION_KEY is needed for messages
that are encrypted."""


def parser() -> argparse.ArgumentParser:
    # Its flags could be abbreviated in the first release.
    top = Parser(
        prog="liftbridge log",
        description="Look at the files of logs, and bring back what they hold.",
        allow_abbrev=True,
    )
    actions = top.add_subparsers(metavar="verify | dump | repair | restore", required=True)
    verify = _add(actions, "verify", "check the files of logs", _VERIFY_HELP)
    verify.add_argument(
        "--quiet", "-q", action="store_true", help="print damage only, and nothing if there is none"
    )
    group = verify.add_argument_group("comparison with a running cluster")
    add_connection_settings(group, "--against", "compare the messages with those of the cluster there")
    verify.set_defaults(context=None)
    dump = _add(actions, "dump", "print what is in the files of logs", _DUMP_HELP)
    dump.add_argument("--offset", type=_natural, default=0, metavar="N", help="begin with this offset")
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
        help="print keys, values and headers, or leave them out (default: print)",
    )
    dump.add_argument("--batches-only", action="store_true", help="print batches without their messages")
    dump.add_argument("--index", action="store_true", help="print the entries of the index files, too")
    mend = _add(actions, "repair", "give up what is damaged", _REPAIR_HELP)
    mend.epilog = _REPAIR_EXITS
    mend.add_argument(
        "--accept-loss", action="store_true", help="do it; without this, only tell what is lost"
    )
    restore = actions.add_parser(
        "restore", help="publish what a log holds to a stream", description=_RESTORE_HELP, allow_abbrev=True
    )
    restore.add_argument("directory", metavar="DIR", type=Path, help=LOG_DIRECTORIES)
    restore.add_argument("stream", metavar="STREAM", type=argument(check_text), help="name of a stream")
    restore.add_argument(
        "--offset", type=whole(0), default=0, metavar="N", help="begin with this offset of each partition"
    )
    add_connection(restore)
    restore.set_defaults(run=partial(_run, "restore"))
    return top


def _add(actions: Any, name: str, summary: str, text: str) -> argparse.ArgumentParser:
    parser: argparse.ArgumentParser = actions.add_parser(
        name,
        help=summary,
        description=text,
        epilog=_EXITS,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=True,
    )
    parser.add_argument("directory", metavar="DIR", type=Path, help=LOG_DIRECTORIES)
    parser.add_argument(
        "--json", action="store_true", help="print one JSON document a line (docs/guides/cli.md)"
    )
    parser.set_defaults(run=partial(_run, name))
    return parser


def _natural(text: str) -> int:
    if not text.isdecimal() or not text.isascii():
        raise argparse.ArgumentTypeError(f"{text!r} is not a number of 0 or more")
    return int(text)


def _run(action: str, options: argparse.Namespace) -> int:
    from liftbridge.cli.logs.tools import log

    return log(action, options)
