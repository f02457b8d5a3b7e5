"""Bugs that bring back how servers once failed when they were stale, cut off or stuck.

They measure the search: the matrix or a random run must find each. Four name a test instead. Heartbeats
matter behind a proxy, which the virtual cluster lacks, the two false refusals need a NATS publisher that
reads every ack, and a flush is long only without the write-ahead log.

Where a fix has added several guards against one fault, the bug removes them all.
"""

from planted_bug import Bug, Edit

_CLEANER = "broker/partitions/maintenance/cleaner.py"
_FITNESS = "broker/cluster/health/monitor.py"
_SILENCE_TESTS = "tests/client/connections/test_client_silence.py"
_SUBJECT_TESTS = "tests/virtual/test_virtual_shared_subjects.py"
_DISK_TESTS = "tests/virtual/test_virtual_disk_faults.py"

REVERTED_FIXES = (
    # Stale metadata destroys nothing.
    Bug(
        "truncation-for-deposed-leader",
        [
            Edit(
                "broker/partitions/replica/follower_role.py",
                "not replicator.broker_epoch:\n            return\n        if (newest := ",
                "not replicator.broker_epoch:\n            return\n        if False and (newest := ",
            ),
            Edit(
                "native/replication/follower.pxi",
                "if self._log.last_epoch > self.epoch:",
                "if self._log.last_epoch > self.epoch and not PLANTED:",
            ),
            Edit(
                "native/replication/leader.pxi",
                " or fetch.last_epoch > self.epoch:",
                " or fetch.last_epoch > self.epoch and not PLANTED:",
            ),
            # The epoch of the previous run lets a replica follow, but not lead.
            Edit(
                "broker/replication/replicator.py",
                "return self._broker_epoch()",
                "return getattr(self._controller.state.brokers.get(self.broker), 'epoch', 0)",
            ),
            Edit(
                "broker/partitions/replica/candidacy.py",
                "replicator.broker_epoch != 0",
                "replicator._broker_epoch() != 0",
            ),
        ],
    ),
    Bug(
        "retention-with-stale-setting",
        [
            Edit(
                _CLEANER,
                "is not None:\n            await self._wait_current()",
                "is not None:\n            pass",
            )
        ],
    ),
    Bug(
        "compaction-with-stale-setting",
        [Edit(_CLEANER, "try:\n            await self._wait_current()", "try:")],
    ),
    Bug(
        "erasure-with-stale-metadata",
        [Edit("broker/partitions/maintenance/eraser.py", "await self._wait_current()", "pass")],
    ),
    Bug(
        "moved-replica-deleted-with-stale-metadata",
        [
            Edit(
                "broker/partitions/removal.py", "await self._controller.wait_current()  # the", "pass  # the"
            ),
            Edit(
                "broker/partitions/removal.py",
                "await self._controller.wait_current()  # before",
                "pass  # before",
            ),
        ],
    ),
    Bug(
        "damaged-log-deleted-with-stale-metadata",
        [Edit("broker/partitions/lifecycle.py", "await self._wait_current()", "pass")],
    ),
    # A server that is stuck, impaired or cut off stops serving.
    Bug(
        "stuck-disk-keeps-serving", [Edit(_FITNESS, "seconds >= self._cluster.timeouts.stuck_disk", "False")]
    ),
    Bug(
        "slow-disk-counts-as-stuck",
        [Edit("util/sync_progress.py", "progress.record()", "pass")],
        [f"{_DISK_TESTS}::test_disk_is_not_stuck_while_each_sync_of_a_long_flush_ends"],
    ),
    Bug(
        "leader-without-nats-keeps-leading",
        [Edit("core/metadata/health.py", "if not own.has_nats:", "if False:")],
    ),
    Bug(
        "cut-off-server-keeps-subscriptions",
        [
            Edit(
                "broker/partitions/leadership/cut_off.py",
                "if not (is_behind or unlinked or has_marked):",
                "if True:",
            )
        ],
    ),
    Bug(
        "cut-off-server-serves-groups",
        [Edit("broker/stream_info/lookup.py", "if self._health.cut_off is not None:", "if False:")],
    ),
    Bug(
        "health-disagrees-with-readiness",
        [Edit("broker/connections/service.py", "lambda: not services.unready()", "lambda: services.serving")],
    ),
    Bug(
        "broken-connection-stays-in-queue-group",
        [
            Edit(
                "broker/partitions/replica/nats_intake.py",
                "self.subscriptions.set_group(new_queue_group(self.replica))",
                "pass",
            )
        ],
    ),
    Bug(
        "publishes-wait-for-silent-nats",
        [Edit("broker/failover/service.py", "self._publishes.close_if_silent()", "pass")],
    ),
    # Definite answers are true.
    Bug(
        "deposed-leader-answers",
        [
            Edit(
                "broker/partitions/replica/confirmation.py",
                "        if are_followed():\n",
                "        if True:\n",
            )
        ],
    ),
    Bug(
        "deposed-leader-refuses",
        [Edit("broker/partitions/replica/replica_log.py", "if self.followed_at == math.inf:", "if True:")],
        [f"{_SUBJECT_TESTS}::test_woken_leader_refuses_nothing_that_its_successor_has_stored"],
    ),
    Bug(
        "deposed-leader-describes-queue",
        [Edit("broker/queues/admin.py", "await confirm_leader(partition)", "pass")],
    ),
    Bug(
        "failed-sync-is-a-refusal",
        [
            Edit(
                "broker/partitions/replica/leader_role.py",
                "(Reason.OUTCOME_UNKNOWN, cause)",
                "(Reason.UNKNOWN, cause)",
            )
        ],
        [f"{_DISK_TESTS}::test_nats_publisher_is_told_that_the_outcome_of_a_failed_sync_is_unknown"],
    ),
    Bug(
        "stale-server-denies-stream",
        [
            Edit(
                "broker/stream_info/metadata.py",
                "if any(name not in self._controller.state.streams for name in names):",
                "if False:",
            )
        ],
    ),
    # Silence is noticed.
    Bug(
        "subscription-without-heartbeats",
        [Edit("broker/subscriptions/heartbeats.py", "self._request.outlet.send_at_once(_FRAME)", "pass")],
        [f"{_SILENCE_TESTS}::test_only_a_subscription_that_asks_gets_heartbeats"],
    ),
    Bug(
        "silent-source-shows-no-lag",
        [Edit("broker/partitions/replica/mirror_progress.py", "(lag or is_recent)", "True")],
    ),
)
