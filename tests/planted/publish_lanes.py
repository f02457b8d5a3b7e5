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
        "copies-dropped-after-the-previous-trace",
        [
            Edit(
                "broker/partitions/nats/interest.py",
                "        receivers = await self._tracer",
                "        for copier, _, held_end in questions:\n"
                "            copier.drop_held(held_end)\n"  # the previous trace has shown nobody
                "        receivers = await self._tracer",
            )
        ],
        ["tests/system/server/test_server_interest.py::test_subscribers_come_and_go"],
    ),
    Bug(
        "parts-never-time-out",
        [Edit("broker/publishing/supervisor.py", "self._lanes.expire(timeout,", "self._lanes.expire(1e9,")],
        [f"{STUBS}::test_majority_stays_away"],
    ),
)
