"""Waits for more orders of shop.py, and reports those that were skipped or repeated.

The optional argument is a file with the JSON result of a recovery.
"""

import json
import sys
import time
from collections import Counter
from pathlib import Path


def records(part):
    file = Path(f"{part}.log")
    lines = file.read_text().split("\n")[:-1] if file.exists() else []
    return [tuple(map(int, line.split())) for line in lines]


def skipped(part):
    return orders - {order for order, _ in records(part)}


point = json.loads(Path(sys.argv[1]).read_text())["consumer_state_time"] if sys.argv[1:] else 0
orders = set(range(len(records("sell")) + 100))
left, deadline = None, 0.0
while missing := len(skipped("bill")) + len(skipped("ship")):
    if missing != left:
        left, deadline = missing, time.monotonic() + 60
    elif time.monotonic() > deadline:  # a minute without progress
        break
    time.sleep(0.2)

for part in ("bill", "ship"):
    repeated = {order for order, count in Counter(order for order, _ in records(part)).items() if count > 1}
    # The last order before the point may not have been confirmed yet.
    confirmed = {order for order, _ in [each for each in records(part) if each[1] < point][:-1]}
    print(
        f"{part}: {len(skipped(part))} skipped, {len(repeated - confirmed)} repeated after the point,",
        end=" ",
    )
    print(f"{len(repeated & confirmed)} of {len(confirmed)} before it")
