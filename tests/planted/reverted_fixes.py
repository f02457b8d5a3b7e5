"""Bugs that bring back how servers once failed when they were stale, cut off or stuck.

They also measure the search, whose matrix or random runs must find each bug that names a `run`. It cannot
find the others. Heartbeats matter behind a proxy, which the virtual cluster lacks, the two false refusals
need a NATS publisher that reads every ack, and a flush is long only without the write-ahead log.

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
        run="test_virtual_stale_metadata.py::test_restarted_server_does_not_follow_deposed_leader",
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
        run="test_virtual_stale_metadata.py::"
        "test_woken_server_does_not_apply_outdated_setting setting=retention role=leader",
    ),
    Bug(
        "compaction-with-stale-setting",
        [Edit(_CLEANER, "try:\n            await self._wait_current()", "try:")],
        run="test_virtual_stale_metadata.py::"
        "test_woken_server_does_not_apply_outdated_setting setting=compaction role=leader",
    ),
    Bug(
        "erasure-with-stale-metadata",
        [Edit("broker/partitions/maintenance/eraser.py", "await self._wait_current()", "pass")],
        run="test_virtual_stale_metadata.py::"
        "test_restarted_server_postpones_what_its_snapshot_asks_for 'step=erased messages are removed'",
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
        run="test_virtual_stale_metadata.py::test_lagging_server_keeps_replica_that_has_returned",
    ),
    Bug(
        "damaged-log-deleted-with-stale-metadata",
        [Edit("broker/partitions/lifecycle.py", "await self._wait_current()", "pass")],
        run="test_virtual_stale_metadata.py::"
        "test_restarted_server_postpones_what_its_snapshot_asks_for 'step=its log is deleted'",
    ),
    # A server that is stuck, impaired or cut off stops serving.
    Bug(
        "stuck-disk-keeps-serving",
        [Edit(_FITNESS, "seconds >= self._cluster.timeouts.stuck_disk", "False")],
        run="test_virtual_disk_faults.py::test_acks_resume_when_syncs_hang whose=controller leader=other",
    ),
    Bug(
        "slow-disk-counts-as-stuck",
        [Edit("util/sync_progress.py", "progress.record()", "pass")],
        [f"{_DISK_TESTS}::test_disk_is_not_stuck_while_each_sync_of_a_long_flush_ends"],
    ),
    Bug(
        "leader-without-nats-keeps-leading",
        [Edit("core/metadata/health.py", "if not own.has_nats and any(", "if False and any(")],
        run="test_virtual_nats_loss.py::test_leader_without_nats_hands_over leader=other how=refused",
    ),
    Bug(
        "calls-wait-for-held-nats-messages",
        [Edit("broker/partitions/intake/nats_intake.py", "may_pass and self.state in PASSABLE", "False")],
        run="test_virtual_nats_outage.py::test_acks_take_no_longer size=3 how=killed plain=flowing",
    ),
    Bug(
        "messages-of-calls-hide-a-gap",
        [Edit("broker/partitions/intake/nats_intake.py", "if self.gaps.is_hidden and", "if False and")],
        run="test_virtual_nats_outage.py::test_gap_covers_the_outage_although_the_log_has_grown size=1",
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
        run="test_virtual_cut_off.py::"
        "test_subscription_ends_with_unavailable reader=of-leader leader=controller nats=kept",
    ),
    Bug(
        "cut-off-server-serves-groups",
        [Edit("broker/stream_info/lookup.py", "if self._health.cut_off is not None:", "if False:")],
        run="test_virtual_cut_off.py::test_calls_of_group_member_end_with_unavailable",
    ),
    Bug(
        "health-disagrees-with-readiness",
        [Edit("broker/connections/service.py", "lambda: not services.unready()", "lambda: services.serving")],
        run="test_virtual_nats_loss.py::test_grpc_health_agrees_with_readiness lost=majority",
    ),
    Bug(
        "broken-connection-stays-in-queue-group",
        [
            Edit(
                "broker/partitions/intake/nats_intake.py",
                "self.subscriptions.set_group(new_queue_group(self.replica))",
                "pass",
            )
        ],
        run="test_virtual_shared_subjects.py::"
        "test_broken_connection_gets_no_share_of_the_messages how=forgotten",
    ),
    Bug(
        "publishes-wait-for-silent-nats",
        [Edit("broker/failover/service.py", "self._publishes.close_if_silent()", "pass")],
        run="test_virtual_nats_loss.py::"
        "test_publishers_to_subjects_get_an_error_at_a_server_whose_nats_is_silent lost=nats",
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
        run="test_virtual_cut_off.py::test_deposed_leader_gives_no_old_answer leader=other fault=pause",
    ),
    Bug(
        "deposed-leader-refuses",
        [Edit("broker/partitions/replica/replica_log.py", "if self.followed_at == math.inf:", "if True:")],
        [f"{_SUBJECT_TESTS}::test_woken_leader_refuses_nothing_that_its_successor_has_stored"],
    ),
    Bug(
        "deposed-leader-describes-queue",
        [Edit("broker/queues/admin.py", "await confirm_leader(partition)", "pass")],
        run="test_virtual_queue_failovers.py::test_deposed_leader_does_not_describe_its_old_state",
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
        run="test_virtual_stale_metadata.py::test_lagging_server_does_not_deny_that_a_new_stream_exists",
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
        run="test_virtual_mirrors.py::test_mirror_of_a_silent_source_does_not_show_a_lag_of_zero",
    ),
)
