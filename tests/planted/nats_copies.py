"""Bugs in the copier for NATS."""

from planted_bug import Bug, Edit

COPIES = "tests/virtual/test_virtual_copies.py"
PACKAGE = "broker/partitions/copies"

NATS_COPIES = (
    Bug(
        "uncommitted-message-copied",
        [
            Edit(
                f"{PACKAGE}/reader.py",
                "if is_traced else self.end, epoch_end)",
                "if is_traced else epoch_end, epoch_end)",
            )
        ],
        [f"{COPIES}::test_message_is_copied_only_when_it_is_committed"],
    ),
    Bug(
        "followers-not-told-of-copies",
        [Edit(f"{PACKAGE}/reader.py", "self.role.followers.offer()", "pass")],
        [f"{COPIES}::test_failover_of_an_idle_partition_repeats_nothing"],
    ),
    Bug(
        "owed-copies-forgotten-at-a-restart",
        [Edit("broker/datadir/manifest.py", " | content.copied", "")],
        [f"{COPIES}::test_single_server_sends_what_it_owes_when_nats_is_back"],
    ),
    Bug(
        "copies-sent-without-a-lease",
        [Edit(f"{PACKAGE}/reader.py", "return now < lease.until or", "return True or")],
        [f"{COPIES}::test_leader_that_may_have_missed_an_erasure_copies_nothing"],
    ),
    Bug(
        "pong-taken-for-a-delivery",
        [Edit(f"{PACKAGE}/recorders.py", " or (size and recorders):", ":")],
        [f"{COPIES}::test_outage_of_nats_delays_only_the_copies"],
    ),
    Bug(
        "copies-skipped-beyond-the-trace",
        [Edit(f"{PACKAGE}/interest.py", "self._skip(reader, end)", "self._skip(reader, reader.end)")],
        [f"{COPIES}::test_subscriber_that_comes_during_a_trace_misses_nothing"],
    ),
)
