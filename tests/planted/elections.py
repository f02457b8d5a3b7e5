"""Bugs in the comparison of logs before an election, and in the report of what is truncated after it."""

from planted_bug import Bug, Edit

_COMPARISON = "core/metadata/comparison.py"
_SEVERAL_SERVERS = ("tests/virtual/test_virtual_damage.py::test_several_servers",)

ELECTIONS = (
    Bug(
        "doubtful-majority-elects",
        [Edit(_COMPARISON, "2 * len(witnesses) >", "2 * len(reporting) >")],
        _SEVERAL_SERVERS,
    ),
    Bug(
        "doubtful-log-waits-only-for-seconds",
        [Edit(_COMPARISON, "if witnesses or facts.allows_unclean", "if reporting or facts.allows_unclean")],
        _SEVERAL_SERVERS,
    ),
    Bug(
        "tail-is-truncated-quietly",
        [Edit("broker/replication/truncations.py", "(action.loss.tail and not follows_transfer)", "False")],
        ("tests/virtual/test_virtual_truncations.py::test_fenced_leader_reports_its_tail",),
    ),
)
