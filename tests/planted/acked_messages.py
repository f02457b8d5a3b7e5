"""Bugs with which a leader that is alive loses messages that it has acked with the policy LEADER."""

from planted_bug import Bug, Edit

_TEST = "test_virtual_acked.py::test_live_leader_hands_over_what_it_has_acked"

ACKED_MESSAGES = (
    Bug(
        "impaired-leader-keeps-its-tail",
        [
            Edit(
                "broker/partitions/leadership/leadership_transfer.py",
                "not followers.machine.lacking_acked(change.leader)",
                "True",
            )
        ],
        run=f"{_TEST} cause=nats-refused",
    ),
    Bug(
        "registration-replaces-leader",
        [Edit("core/metadata/replicas.py", " and not self._impaired_transfer:", ":")],
        run=f"{_TEST} cause=nats-refused",
    ),
    Bug(
        "stuck-leader-keeps-its-tail",
        [Edit("broker/failover/service.py", "await self._replicator.hand_over_all()", "pass")],
        run=f"{_TEST} cause=journal-syncs-fail",
    ),
    Bug(
        "failed-log-keeps-its-tail",
        [
            Edit(
                "broker/partitions/replica/partition.py",
                "self.leader_role.hand_over_followers()",
                "None",
            )
        ],
        run=f"{_TEST} cause=log-syncs-fail",
    ),
)
