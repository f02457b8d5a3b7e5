"""How the console shows the work that nobody does."""

from types import SimpleNamespace

from liftbridge.admin.health import HealthFinding, findings_of
from liftbridge.client import ClusterStatus, PlacementRisk
from liftbridge.console.overview import health_document


def health(*notes):
    risks = tuple(PlacementRisk(cause, "why", "", ()) for cause in ("no_member", "no_worker"))
    status = ClusterStatus("id", "a", (), 1, 1, 0, 0, 0, 0, (), 1, risks=risks)
    snapshot = SimpleNamespace(status=status, time=0)
    poller = SimpleNamespace(late=None, snapshot=snapshot, findings=tuple(findings_of(status)), interval=1)
    return health_document(poller, (), notes)


def test_undone_work_is_shown_without_changing_the_level():
    found = health()
    assert (found["level"], found["undone_work"], len(found["findings"])) == ("good", True, 2)


def test_note_on_queues_replaces_the_finding_that_it_repeats():
    found = health(HealthFinding("no-workers", "note", "1 queue without workers"))
    assert [each["key"] for each in found["findings"]] == ["unattended:no_member:why", "no-workers"]
