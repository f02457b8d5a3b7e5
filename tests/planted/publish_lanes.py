"""Bugs in the forwarding of published messages, and in the ranges by which they are stored."""

from planted_bug import Bug, Edit

STUBS = "tests/virtual/test_virtual_stub_producers.py"
RUNS = "tests/native/test_wire_runs.py"
RANGES = f"{RUNS}::test_ranges_give_the_log_and_the_acks_of_single_messages"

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
    Bug(
        "run-continues-across-a-gap",
        [Edit("native/wire/runs.pxi", "or allows_gaps or", "or allows_gaps or PLANTED or")],
        [RANGES],
    ),
    Bug(
        "ids-inside-a-run-are-not-checked",
        [
            Edit(
                "native/wire/runs.pxi",
                "message.headers.are_special or",
                "message.headers.are_special and not PLANTED or",
            )
        ],
        [RANGES],
    ),
    Bug(
        "range-acks-one-message-of-a-failed-append",
        [
            Edit(
                "native/wire/pending_parts.pxi",
                "max(offset - outcome.offset, 0)",
                "max(offset - outcome.offset + PLANTED, 0)",
            )
        ],
        [f"{RUNS}::test_failed_append_refuses_exactly_the_rest_of_a_run"],
    ),
)
