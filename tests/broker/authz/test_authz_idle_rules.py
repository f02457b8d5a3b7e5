"""Lines of a policy that can never apply."""

import tempfile
import unicodedata
from pathlib import Path

import pytest
from authz_models import EFFECTS, EXPRESSIONS, MODEL, matcher, with_effect
from hypothesis import given, settings
from hypothesis import strategies as st

from liftbridge.broker.authz import load_policy

MATCHER = EXPRESSIONS[0]
BOTH = "some(where (p.eft == allow)) && !some(where (p.eft == deny))"
PATTERNS = "keyMatch(r.sub, p.sub) && keyMatch(r.obj, p.obj) && keyMatch(r.act, p.act)"


@pytest.fixture(name="idle")
def _idle(tmp_path):
    def idle(model, *rules):
        (tmp_path / "model.conf").write_text(model)
        (tmp_path / "policy.csv").write_text("".join(f"{rule}\n" for rule in rules))
        name = tmp_path / "policy.csv"
        return [text.removeprefix(f"{name} ") for text in load_policy(tmp_path / "model.conf", name).idle]

    return idle


@pytest.mark.parametrize(
    ("rule", "reason"),
    [
        ("ann, orders, publish", "there is no action 'publish'; did you mean Publish?"),
        ("ann, orders, Subscibe", "did you mean Subscribe?"),
        ("ann, orders, fly", "there is no action 'fly'"),
        ("ann, orders, *", "there is no action '*'"),
        ("ann, orders, FetchMetadata", "the resource of FetchMetadata is always *, not 'orders'"),
        ("ann, *, Publish", "'*' cannot be a resource of Publish"),
        ("ann, or ders, Publish", "'or ders' cannot be a resource of Publish"),
        (", orders, Publish", "it has an empty field"),
        ("an\u200bn, orders, Publish", "contains an invisible character"),
        ("an\tn, orders, Publish", "contains an invisible character"),
        ("ann, , JoinConsumerGroup", "it has an empty field"),
    ],
)
def test_rule_for_requests_that_do_not_exist_is_reported_with_its_line(idle, rule, reason):
    (said,) = idle(MODEL, "p, ann, orders, Publish", f"p, {rule}")
    assert said.startswith("line 2 can never apply: ")
    assert reason in said


@pytest.mark.parametrize(
    "rule",
    ["ann, orders, Publish", "ann, *, Status", "ann, orders.>, RecordSubject", "ann, __cursors, Subscribe"],
)
def test_rule_that_can_apply_is_not_reported(idle, rule):
    assert idle(MODEL, f"p, {rule}") == []


def test_expression_of_the_model_decides_what_can_apply(idle):
    assert idle(matcher(PATTERNS), "p, *, *, *", "p, ann, orders*, Fetch*", "p, ann, orders, Sub*") == []
    assert len(idle(matcher(PATTERNS), "p, *, *, Pub", "p, ann, orders, publish*")) == 2
    assert idle(matcher("r.sub == p.sub"), "p, ann, anything, at all") == []
    assert idle(matcher("r.sub == 'root'"), "p, ann, x, none") == []
    assert len(idle(matcher(PATTERNS), "p, ann, or ders, Publish")) == 1
    assert idle(matcher("r.act != p.act"), "p, ann, x, none") == []
    assert idle(matcher("!(r.act in ('Publish', p.act))"), "p, ann, x, none") == []
    assert len(idle(matcher("r.act in ('publish', p.act)"), "p, ann, x, none")) == 1


@pytest.mark.parametrize(
    "expression",
    [
        f'r.sub == "admin" || ({MATCHER})',
        f'({MATCHER}) || r.act == "FetchMetadata"',
        f'r.sub != "" && (r.sub in ("admin", "root") || {MATCHER})',
        f'g(r.sub, "admins") || {PATTERNS}',
        '(r.sub == "admin" || r.sub == p.sub) && (r.sub == "admin" || r.obj == p.obj && r.act == p.act)',
    ],
)
def test_clients_that_need_no_rule_do_not_hide_a_wrong_one(idle, expression):
    model = matcher(expression) + "[role_definition]\ng = _, _\n"
    (said,) = idle(model, "p, ann, orders, Publish", "p, ann, orders, Subscibe", "p, ann, *, Status")
    assert said == "line 2 can never apply: there is no action 'Subscibe'; did you mean Subscribe?"


def test_rule_that_applies_through_an_alternative_is_not_reported(idle):
    model = matcher('r.sub == p.sub && (r.obj == p.obj || r.obj == "*") && r.act == p.act')
    assert idle(model, "p, ann, orders, FetchMetadata") == []
    assert idle(MODEL, "p, ann, logs.example.org:9292, CreateMirror") == []


def test_rule_that_the_effect_ignores_is_reported(idle):
    (said,) = idle(with_effect("some(where (p.eft == allow))"), "p, ann, orders, Publish, deny")
    assert "ignores rules that deny" in said
    assert idle(with_effect(BOTH), "p, ann, orders, Publish, deny") == []
    (said,) = idle(with_effect("!some(where (p.eft == deny))"), "p, ann, orders, Publish, allow")
    assert "ignores rules that allow" in said


def test_role_that_a_request_can_name_is_not_reported(idle):
    model = matcher("g(r.sub, r.obj) && r.act == p.act") + "[role_definition]\ng = _, _\n"
    assert idle(model, "p, x, x, Publish", "g, ann, orders") == []


@pytest.mark.parametrize(("effect", "rule"), [(BOTH, "deny"), ("some(where (p.eft == allow))", "allow")])
def test_unknown_role_is_reported(idle, effect, rule):
    model = with_effect(effect).replace("r.sub == p.sub", "g(r.sub, p.sub)") + "[role_definition]\ng = _, _\n"
    rules = f"p, guests, wages, Subscribe, {rule}", "g, joe, visitors", "g, visitors, guests", "g, ann, guest"
    (said,) = idle(model, *rules)
    assert said == "line 4 can never apply: no rule names the role 'guest'"


def test_names_with_decomposed_accents_are_the_same_names(tmp_path):
    (tmp_path / "model.conf").write_text(MODEL)
    rule = unicodedata.normalize("NFD", "p, Jörg, Küche, Publish\n")
    (tmp_path / "policy.csv").write_text(rule)
    policy = load_policy(tmp_path / "model.conf", tmp_path / "policy.csv")
    assert policy.allows("Jörg", "Küche", "Publish")
    assert policy.allows(unicodedata.normalize("NFD", "Jörg"), "Küche", "Publish")
    assert not policy.allows("Jorg", "Küche", "Publish")


_WORDS = st.sampled_from(["ann", "orders", "*", "or*", "Publish", "publish", "Fetch*", "FetchMetadata", ""])
_REQUESTS = [
    (client, resource, action)
    for client in ("ann", "*", "orders")
    for resource, action in (
        ("orders", "Publish"),
        ("or.>", "RecordSubject"),
        ("*", "FetchMetadata"),
        ("*", "Status"),
    )
]


@settings(deadline=None, max_examples=60)
@given(
    expression=st.sampled_from([*EXPRESSIONS, PATTERNS]),
    effect=st.sampled_from(EFFECTS),
    rules=st.lists(st.tuples(_WORDS, _WORDS, _WORDS, st.sampled_from(["allow", "deny"])), max_size=5),
    links=st.lists(st.tuples(st.sampled_from(["g", "g2"]), _WORDS, _WORDS), max_size=4),
)
def test_policy_without_its_idle_lines_makes_the_same_decisions(expression, effect, rules, links):
    roles = "[role_definition]\ng = _, _\ng2 = _, _\n"
    lines = [f"p, {', '.join(rule)}" for rule in rules] + [", ".join(link) for link in links]
    with tempfile.TemporaryDirectory() as directory:
        model, path = Path(directory, "model.conf"), Path(directory, "policy.csv")
        model.write_text(with_effect(effect).replace(MATCHER, expression) + roles)
        path.write_text("\n".join(lines))
        policy = load_policy(model, path)
        idle = {int(text.removeprefix(f"{path} line ").split()[0]) for text in policy.idle}
        path.write_text("\n".join(line for number, line in enumerate(lines, 1) if number not in idle))
        shorter = load_policy(model, path)
    for request in _REQUESTS:
        assert policy.allows(*request) == shorter.allows(*request), (request, idle)
