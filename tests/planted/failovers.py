"""Bugs in the metadata and in the controller, with which the wrong replica leads, or two, or none.

An id such as W-R03 names a failure of the original server that the bug brings back.
"""

from planted_bug import Bug, Edit

_CONTROLLER = "core/metadata/controller_decisions.py"
_ELECTIONS = "core/metadata/elections.py"
_REPLICAS = "core/metadata/replicas.py"

FAILOVERS = (
    # Which replica may lead.
    Bug(
        "eligible-for-ever",
        [Edit(_ELECTIONS, "if len(isr) >= partition.min_isr(guarantees):", "if False:")],
        run="test_virtual_replicas.py::test_incomplete_replica_leads_after_unclean_election",
    ),
    Bug(
        "unclean-end-forgiven",  # W-R04
        [Edit(_REPLICAS, "UNCLEAN: ReplicaDataLoss.UNSYNCED", "UNCLEAN: ReplicaDataLoss.NONE")],
        run="test_virtual_lost_data.py::"
        "test_replica_that_may_have_lost_messages_waits_for_the_one_that_has_them loss=power",
    ),
    Bug(
        "lost-disk-forgiven",
        [Edit(_REPLICAS, "LOST: ReplicaDataLoss.ANYTHING", "LOST: ReplicaDataLoss.NONE")],
        run="test_virtual_lost_data.py::"
        "test_replica_that_may_have_lost_messages_waits_for_the_one_that_has_them loss=disk",
    ),
    Bug(
        "shortest-log-leads",
        [Edit("core/metadata/comparison.py", "max(map(content, positions))", "min(map(content, positions))")],
        run="test_virtual_lost_data.py::test_longest_log_leads_if_no_replica_knows_of_a_loss",
    ),
    Bug(
        "nobody-asked-for-the-rest",
        [Edit(_CONTROLLER, "return self._recovery_candidates(stream, partition)", "return ()")],
        run="test_virtual_replicas.py::test_incomplete_replica_leads_after_unclean_election",
    ),
    # Epochs.
    Bug(
        "same-leader-same-epoch",  # W-R03
        [
            Edit(_ELECTIONS, 'leader="", leader_epoch=index, ', 'leader="", '),
            Edit(
                _ELECTIONS,
                "        leader_epoch=index,\n",
                "        leader_epoch=partition.leader_epoch if leader in partition.last_known else index,\n",
            ),
        ],
        run="test_virtual_leader_epochs.py::test_replicas_agree_after_a_leader_has_returned_without_its_tail",
    ),
    Bug(
        "old-leader-changes-the-isr",  # W-R11
        [
            Edit(
                _REPLICAS,
                "refusal = self._refusal(change, stream, partition)",
                "refusal = None if type(change) is IsrChange else self._refusal(change, stream, partition)",
            )
        ],
        run="test_virtual_leader_epochs.py::test_deposed_leader_cannot_change_the_isr",
    ),
    # Sessions.
    Bug(
        "fenced-within-the-lease",
        [
            Edit(
                _CONTROLLER,
                "self._awake_since) + self._session_timeout",
                "self._awake_since) + self._session_timeout / 3",
            )
        ],
        run="test_virtual_leases.py::test_lease_ends_before_a_successor_leads",
    ),
    Bug(
        "heartbeat-confirmed-beside-a-fence",
        [Edit(_CONTROLLER, "if record.alive and not self._may_be_fenced(record):", "if record.alive:")],
        run="test_virtual_leases.py::test_heartbeat_during_a_fence_does_not_renew_the_lease",
    ),
    Bug(
        "dead-brokers-keep-their-sessions",
        [
            Edit(
                _CONTROLLER,
                "return max(deadline, min(session.postponed_until, deadline + self._session_timeout))",
                'return float("inf")',
            )
        ],
        run="test_virtual_failover.py::test_leader_is_killed leader=other",
    ),
)
