"""`liftbridge cheat`: prints examples of the commands that are used most."""

from __future__ import annotations

import argparse

from liftbridge.cli.common.output import Output
from liftbridge.cli.common.session import Parser, ending

EXAMPLES = """\
liftbridge dev                                        a server on this machine; --nodes 3 makes a cluster
liftbridge stream create orders --subject 'shop.>'    record what is published on shop.eu, shop.eu.paris ...
liftbridge ls                                         list the streams
liftbridge stream info orders                         leaders, offsets and problems of the partitions
liftbridge pub shop.eu 'one message'                  publish on a subject
liftbridge pub --stream orders --file orders.txt      publish the lines of a file to a stream
liftbridge pub --stream orders --key ann 'a value'    with a key
liftbridge sub orders                                 print all messages, then new ones until Ctrl-C
liftbridge sub orders --last 10 -v                    the newest ten, with times, keys and headers
liftbridge sub orders --from '1h ago' --until-end -a  the last hour of all partitions, in the order of time
liftbridge sub orders --subject 'shop.*.paris'        only some messages; also --key and --header
liftbridge get orders ann                             the newest value of a key
liftbridge group describe billing                     positions and lag of a consumer group
liftbridge queue list                                 waiting, running and dead jobs of the work queues
liftbridge cluster status                             what is wrong with the cluster, if anything
liftbridge context save prod --server logs-1:9292     keep a connection under a name; --context prod uses it
liftbridge rm orders                                  delete a stream and its messages
"""


def parser() -> argparse.ArgumentParser:
    top = Parser(prog="liftbridge cheat", description="Print examples of the commands that are used most.")
    top.set_defaults(run=_run, json=False)
    return top


def _run(options: argparse.Namespace) -> int:
    return ending(options, lambda: Output(as_json=False).write(EXAMPLES.encode()))
