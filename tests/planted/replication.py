"""Bugs in the rules by which leaders commit and ack, and by which followers copy their logs.

An id such as W-R01 names a failure of the original server that the bug brings back.
"""

from planted_bug import Bug, Edit

_LEADER = "core/replication/leader.py"
_FOLLOWER = "core/replication/follower.py"
_ISR = "core/replication/isr.py"


def _override(path: str, before: str, method: str) -> list[Edit]:
    """Add a method to a state machine. It replaces one of the compiled base class, without a new build."""
    return [Edit(path, f"    def {before}(", f"    {method}\n\n    def {before}(")]


def _override_progress(method: str) -> list[Edit]:
    """Make leaders use a subclass of the compiled `FollowerProgress` that has this method."""
    machine = "class LeaderStateMachine("
    return [Edit(_LEADER, machine, f"class FollowerProgress(FollowerProgress):\n    {method}\n\n\n{machine}")]


REPLICATION = (
    # Commits.
    Bug(
        "commits-alone",
        _override_progress("def position(self, durable): return 1 << 60"),
        run="test_virtual_durability.py::test_leader_ack_waits_for_the_commit how=publish",
    ),
    Bug(
        "commits-below-min-isr",  # W-R18
        [Edit(_LEADER, " or len(self.isr.committed) < self.isr.required(self._guarantees)", "")],
        run="test_virtual_delays.py::test_uncommitted_message_is_neither_acked_nor_delivered",
    ),
    Bug(
        "written-counts-as-synced",
        _override_progress("def position(self, durable): return self.next_offset"),
        run="test_virtual_commits.py::test_ack_waits_for_the_sync_of_each_replica role=follower",
    ),
    Bug(
        "own-disk-ignored",
        _override(_LEADER, "_count_isr", "def _end(self): return self._log.next_offset"),
        run="test_virtual_commits.py::test_ack_waits_for_the_sync_of_each_replica role=leader",
    ),
    Bug(
        "everything-is-committed",
        [Edit(_LEADER, "min(high_watermark, log.next_offset - 1)", "log.next_offset - 1")],
        run="test_virtual_commits.py::test_new_leader_does_not_take_its_whole_log_for_committed",
    ),
    Bug(
        "commits-of-earlier-leaders-unknown",
        [Edit(_LEADER, "return self.high_watermark + 1 >= self.epoch_start", "return True")],
        run="test_virtual_unknown_high_watermark.py::"
        "test_new_leader_that_cannot_commit_reports_no_old_high_watermark",
    ),
    # The in-sync replicas.
    Bug(
        "joins-the-isr-behind",  # W-R09
        [Edit(_ISR, "needed = max(basis.high_watermark + 1, basis.epoch_start)", "needed = 0")],
        run="test_virtual_commits.py::test_replica_joins_the_isr_only_with_all_acked_messages",
    ),
    Bug(
        "candidates-for-the-isr-ignored",  # W-R09
        [Edit(_ISR, "{*self.committed, *proposed, *self._possible}", "self.committed")],
        run="test_virtual_commits.py::test_acks_wait_for_a_replica_that_may_have_joined_the_isr",
    ),
    Bug(
        "unanswered-proposal-ignored",
        [Edit(_ISR, "self._possible.update(broker for broker, _ in change.isr)", "pass")],
        run="test_virtual_commits.py::test_acks_wait_for_a_replica_that_may_have_joined_the_isr",
    ),
    # Leases.
    Bug(
        "acks-without-lease",  # W-R19
        _override(_LEADER, "_count_isr", "def has_lease(self, lease, now): return True"),
        run="test_virtual_sessions.py::test_leader_with_followers_acks_without_a_controller",
    ),
    Bug(
        "eligible-replicas-not-asked",
        [Edit(_ISR, "self.maximal.union(self._partition.elr)", "self.maximal")],
        run="test_virtual_leases.py::test_followers_do_not_extend_the_lease_beside_an_eligible_replica",
    ),
    # The positions of followers.
    Bug(
        "logs-not-compared",  # W-R01
        [
            Edit(
                _LEADER,
                "refused = self._compare(fetch)",
                "refused = self._compare(fetch) if fetch.next_offset > self._log.next_offset else None",
            )
        ],
        run="test_virtual_leader_epochs.py::"
        "test_returning_leader_replaces_a_tail_that_is_shorter_than_that_of_its_successor",
    ),
    Bug(
        "lost-positions-count",  # W-R04
        _override_progress(
            "def record_fetch(self, *arguments):\n"
            "        end, synced = self.next_offset, self.synced_offset\n"
            "        super().record_fetch(*arguments)\n"
            "        self.next_offset = max(end, self.next_offset)\n"
            "        self.synced_offset = max(synced, self.synced_offset)"
        ),
        run="test_virtual_lost_data.py::test_replica_claims_only_what_it_has_while_it_is_refilled",
    ),
    # A real server cannot show the next two bugs, because its links are a second safeguard. A link delivers
    # in order, and ends together with the sessions on it. So these name tests of the state machines.
    Bug(
        "old-positions-count",
        _override_progress("def outdated(self, fetch): return False"),
        [
            "tests/core/replication/test_replication_leader.py::"
            "test_fenced_fetch_position_is_answered_and_changes_nothing"
        ],
    ),
    Bug(
        "sessions-numbered-anew",
        [Edit(_FOLLOWER, "count(broker_epoch << 24)", "count(1)")],
        [
            "tests/core/replication/test_replication_follower.py::"
            "test_data_for_the_previous_run_of_a_broker_changes_nothing"
        ],
    ),
    # Followers.
    Bug(
        "truncates-to-the-high-watermark",  # W-R02
        [Edit(_FOLLOWER, "min(own_end, message.end_offset)", "min(own_end, self._high_watermark + 1)")],
        run="test_virtual_truncations.py::test_fenced_leader_reports_its_tail fault=killed",
    ),
    Bug(
        "shows-what-it-lacks",  # W-R06
        _override(
            _FOLLOWER,
            "end_session",
            "def advance_high_watermark(self): self._high_watermark = self._leader_committed",
        ),
        run="test_virtual_lost_data.py::test_replica_claims_only_what_it_has_while_it_is_refilled",
    ),
)
