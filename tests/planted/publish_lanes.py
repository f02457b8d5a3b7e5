"""Bugs in the forwarding of published messages, which the stub producers must notice."""

from planted_bug import Bug, Edit

STUBS = "tests/virtual/test_virtual_stub_producers.py"

PUBLISH_LANES = (
    Bug(
        "resend-ignores-earlier-partition-counts",
        [Edit("broker/publishing/producers.py", "return list(numbers.values())", "return []")],
        [f"{STUBS}::test_partitions_are_added"],
    ),
    Bug(
        "parts-never-time-out",
        [Edit("broker/publishing/supervisor.py", "self._lanes.expire(timeout,", "self._lanes.expire(1e9,")],
        [f"{STUBS}::test_majority_stays_away"],
    ),
)
