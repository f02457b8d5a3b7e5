"""`liftbridge cheat`: prints examples of the most common commands."""

from __future__ import annotations

import argparse

from liftbridge.cli.common.output import CommandOutput
from liftbridge.cli.common.parsing import CommandParser
from liftbridge.cli.common.session import run_local

EXAMPLES = """\
liftbridge dev                                        start a local server; --nodes 3 starts a cluster
liftbridge stream create orders --subject 'shop.>'    record what is published on shop.eu, shop.eu.paris ...
liftbridge ls                                         list the streams
liftbridge stream info orders                         leaders, offsets and problems of the partitions
liftbridge pub shop.eu 'one message'                  publish on a subject
liftbridge pub --stream orders --file orders.txt      publish the lines of a file to a stream
liftbridge pub --stream orders --key ann 'a value'    publish with a key
liftbridge sub orders                                 print all messages, then new ones until Ctrl-C
liftbridge sub orders --last 10 -v                    the newest ten, with times, keys and headers
liftbridge sub orders --from '1h ago' --until-end -a  the last hour of all partitions, merged by time
liftbridge sub orders --subject 'shop.*.paris'        only some messages; also --key and --header
liftbridge get orders ann                             the newest value of a key
liftbridge group describe billing                     positions and lag of a consumer group
liftbridge queue list                                 waiting, running and dead jobs of the work queues
liftbridge cluster status                             check the health of the cluster
liftbridge context save prod --server logs-1:9292     save a named connection; --context prod uses it
liftbridge rm orders                                  delete a stream and its messages
"""


def parser() -> argparse.ArgumentParser:
    top = CommandParser(prog="liftbridge cheat", description="Print examples of the most common commands.")
    top.set_defaults(run=_run, json=False)
    return top


def _run(options: argparse.Namespace) -> int:
    return run_local(options, lambda: CommandOutput(as_json=False).write(EXAMPLES.encode()))
