"""One part of the shop in docs/operations/disaster-recovery.md: `python shop.py sell|bill|ship SERVER`."""

import itertools
import sys
import time
from pathlib import Path

from liftbridge.client.sync import AckPolicy, connect


def record(order):
    print(order, time.time_ns(), file=journal, flush=True)


def sell():
    # After a start, send the recorded orders again. The stream stores each id once.
    recorded = len(Path("sell.log").read_text().splitlines())
    for order in itertools.count():
        if order >= recorded:
            time.sleep(0.03)
            record(order)
        headers = {"Nats-Msg-Id": b"%d" % order}
        client.publish(
            "orders", b"%d" % order, partition=order % 2, headers=headers, ack_policy=AckPolicy.ALL
        )


def bill():
    with client.consumer("billing", streams=["orders"], start="earliest") as messages:
        for message in messages:
            messages.checkpoint()  # confirms the messages before this one
            record(int(message.value))


def ship():
    with client.queue("orders", group="shipping") as jobs:
        for job in jobs:
            record(int(job.value))
            if int(job.value) % 20 == 7:
                job.reject("no address")
            else:
                job.done()


part, server = sys.argv[1:]
with connect(server) as client, Path(f"{part}.log").open("a") as journal:
    {"sell": sell, "bill": bill, "ship": ship}[part]()
